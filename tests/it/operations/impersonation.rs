//! Constrained impersonation, with RBAC and a service account's token.

use clusterd::client::http::Http;
use clusterd::client::kubeconfig::Access;
use clusterd::object::Value;
use clusterd::stdx::tasks::Tasks;
use http_body_util::Full;
use serde_json::json;

use crate::extensions::{MAPS, Master, assert_fails, eventually, read};
use crate::support::api::ApiResponse;

const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1";
const PODS: &str = "/api/v1/namespaces/default/pods";
const ACCOUNT: &str = "/api/v1/namespaces/default/serviceaccounts/default";
const ROBOT: &str = "system:serviceaccount:default:default";

async fn bind(master: &Master, role: &str, user: &str) {
    let binding = json!({"metadata": {"generateName": "test-"},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": role},
        "subjects": [{"kind": "User", "name": user}]});
    master.must("POST", &format!("{RBAC}/clusterrolebindings"), binding).await;
}

/// A service account that sends its requests as another user.
struct Robot {
    client: Http,
    acts_as: &'static str,
}

impl Robot {
    /// `token_spec` is the spec of the TokenRequest, and `rules` are all that the account may do.
    async fn new(master: &Master, acts_as: &'static str, token_spec: Value, rules: Value) -> Self {
        let role = json!({"metadata": {"name": "robot"}, "rules": rules});
        master.must("POST", &format!("{RBAC}/clusterroles"), role).await;
        bind(master, "robot", ROBOT).await;

        let request = json!({"spec": token_spec});
        let issued = master.must("POST", &format!("{ACCOUNT}/token"), request).await;
        let token = issued["status"]["token"].as_str().map(str::to_owned);
        let access = Access { identity: None, token, ..master.access() };
        Self { client: Http::new(&access, "test", Tasks::new()).unwrap(), acts_as }
    }

    async fn send(&self, method: &str, path: &str) -> ApiResponse {
        let request = http::Request::builder().method(method).uri(path);
        let request = request.header("impersonate-user", self.acts_as).body(Full::from(""));
        read(self.client.send(request.unwrap()).await.unwrap()).await
    }

    async fn wait_for_code(&self, path: &str, code: u16) {
        let what = format!("{path} returns {code}");
        eventually(&what, async || self.send("GET", path).await.code == code).await;
    }
}

#[tokio::test]
async fn a_constrained_permission_allows_only_the_requests_that_it_names() {
    let master = Master::start().await;
    let rules = json!([
        {"apiGroups": ["authentication.k8s.io"], "resources": ["users"], "resourceNames": ["ada"],
            "verbs": ["impersonate:user-info"]},
        {"apiGroups": [""], "resources": ["pods"], "verbs": ["impersonate-on:user-info:list"]},
        {"apiGroups": ["federation.clusterd.io"], "resources": ["*"],
            "verbs": ["impersonate-on:user-info:get"]},
        {"nonResourceURLs": ["*"],
            "verbs": ["impersonate-on:user-info:get", "impersonate-on:user-info:post"]},
    ]);
    let mut robot = Robot::new(&master, "ada", json!({}), rules).await;

    // The impersonated user must have the permission too.
    robot.wait_for_code("/apis", 200).await;
    assert_fails(&robot.send("GET", PODS).await, 403, "User \"ada\" cannot list");
    bind(&master, "cluster-admin", "ada").await;
    robot.wait_for_code(PODS, 200).await;

    let watch = format!("{PODS}?watch=true");
    for (method, path) in [("GET", MAPS), ("GET", &watch), ("DELETE", PODS), ("POST", PODS)] {
        assert_fails(&robot.send(method, path).await, 403, "cannot impersonate-on:user-info:");
    }

    // These paths would give the robot Secrets, logs or a whole session of ada.
    for (method, path) in [
        ("GET", "/clusterd/v1/snapshot"),
        ("GET", "/clusterd/v1/logs/search"),
        ("POST", "/ui/auth/links"),
        ("GET", "/apis/federation.clusterd.io/v1alpha1/clusters/a/proxy/api/v1/secrets"),
    ] {
        assert_fails(&robot.send(method, path).await, 403, "cannot impersonate resource");
    }

    robot.acts_as = "kubernetes-admin";
    assert_fails(&robot.send("GET", PODS).await, 403, "cannot impersonate:user-info");
}

#[tokio::test]
async fn a_pod_can_act_as_its_own_node_only() {
    let master = Master::start().await;
    master.must("POST", "/api/v1/nodes", json!({"metadata": {"name": "attic"}})).await;
    let spec = json!({"nodeName": "attic", "containers": [{"name": "a", "image": "a"}]});
    master.must("POST", PODS, json!({"metadata": {"name": "agent"}, "spec": spec})).await;

    let rules = json!([
        {"apiGroups": ["authentication.k8s.io"], "resources": ["nodes"],
            "verbs": ["impersonate:associated-node"]},
        {"apiGroups": [""], "resources": ["pods"], "verbs": ["impersonate-on:associated-node:list"]},
    ]);
    let token = json!({"boundObjectRef": {"apiVersion": "v1", "kind": "Pod", "name": "agent"}});
    let mut robot = Robot::new(&master, "system:node:attic", token, rules).await;

    robot.wait_for_code("/api/v1/pods?fieldSelector=spec.nodeName%3Dattic", 200).await;
    assert_fails(&robot.send("GET", "/api/v1/pods").await, 403, "system:node:attic");

    robot.acts_as = "system:node:shed";
    let others = robot.send("GET", "/api/v1/pods?fieldSelector=spec.nodeName%3Dshed").await;
    assert_fails(&others, 403, ROBOT);
}
