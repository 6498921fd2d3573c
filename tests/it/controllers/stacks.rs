//! Stacks on a master without a node: whose rights they use, what they keep, and what viewers see.
//!
//! Their services have no replicas, so a deployment ends without a pod, in the state `Stopped`.

use std::io::Write;
use std::process::Stdio;

use clusterd::object::Value;
use serde_json::json;

use crate::extensions::{Master, assert_fails, eventually, read};
use crate::support::process::{CLUSTERD, test_command};
use crate::support::wait::text;

const STACKS: &str = "/apis/stack.clusterd.io/v1alpha1/namespaces/shop/stacks";
const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/shop/deployments";
const SECRETS: &str = "/api/v1/namespaces/shop/secrets";
const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1/namespaces/shop";

struct Shop(Master);

impl Shop {
    async fn start() -> Self {
        let master = Master::start().await;
        master.must("POST", "/api/v1/namespaces", json!({"metadata": {"name": "shop"}})).await;
        master.wait_for_code(STACKS, 200).await;
        Self(master)
    }

    /// Runs `ctl` in the master's directory, and returns its output as the value or the error.
    fn try_ctl(&self, line: &str, input: &str) -> Result<String, String> {
        let mut command = test_command(&*CLUSTERD);
        command
            .args(["ctl", "--kubeconfig", "kubeconfig"])
            .args(line.split(' '))
            .current_dir(self.0.path(""));
        let piped = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());

        let mut child = piped.spawn().unwrap();
        child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
        let output = child.wait_with_output().unwrap();
        if output.status.success() { Ok(text(&output)) } else { Err(text(&output)) }
    }

    #[track_caller]
    fn ctl(&self, line: &str) -> String {
        self.try_ctl(line, "").unwrap()
    }

    #[track_caller]
    fn assert_refused(&self, line: &str, cause: &str) {
        let output = self.try_ctl(line, "").unwrap_err();
        assert!(output.contains(cause), "{output}");
    }

    fn write(&self, name: &str, content: &str) {
        std::fs::write(self.0.path(name), content).unwrap();
    }

    fn write_project(&self, keys: &str) {
        self.write("compose.yaml", &format!("services: {{web: {{image: web, scale: 0, {keys}}}}}"));
    }

    async fn stack(&self) -> Value {
        self.0.must("GET", &format!("{STACKS}/shop"), Value::Null).await
    }

    /// Returns the status once the latest request has ended.
    async fn outcome(&self) -> Value {
        eventually("the deployment ends", async || {
            let stack = self.stack().await;
            stack["status"]["observedGeneration"] == stack["metadata"]["generation"]
                && stack["status"]["state"] != "Deploying"
        })
        .await;
        self.stack().await["status"].take()
    }

    /// Returns the value that the container of `web` gets for its only variable.
    async fn variable(&self) -> String {
        let web = self.0.must("GET", &format!("{DEPLOYMENTS}/web"), Value::Null).await;
        let variable = &web["spec"]["template"]["spec"]["containers"][0]["env"][0];
        let Some(secret) = variable["valueFrom"]["secretKeyRef"]["name"].as_str() else {
            return variable["value"].as_str().unwrap_or("").to_owned();
        };

        let secret = self.0.must("GET", &format!("{SECRETS}/{secret}"), Value::Null).await;
        let bytes: k8s_openapi::ByteString =
            serde_json::from_value(secret["data"]["PASSWORD"].clone()).unwrap();
        String::from_utf8(bytes.0).unwrap()
    }

    async fn grant(&self, user: &str, rules: Value) {
        self.0
            .must(
                "POST",
                &format!("{RBAC}/roles"),
                json!({"metadata": {"name": user}, "rules": rules}),
            )
            .await;
        let binding = json!({"metadata": {"name": user}, "subjects": [{"kind": "User", "name": user}],
            "roleRef": {"kind": "Role", "name": user}});
        self.0.must("POST", &format!("{RBAC}/rolebindings"), binding).await;
    }

    async fn send_as(
        &self,
        user: &str,
        line: &str,
        body: Value,
    ) -> crate::support::api::ApiResponse {
        read(self.0.open(line, &[("impersonate-user", user)], body).await).await
    }
}

#[tokio::test]
async fn variables_belong_to_the_stack() {
    let shop = Shop::start().await;
    shop.write_project("environment: {PASSWORD: '${PASSWORD:-default}'}");
    shop.write(".env", "PASSWORD=walnut");
    shop.ctl("stack deploy shop");
    assert!(!shop.stack().await.to_string().contains("walnut"), "viewers can read the Stack");

    std::fs::remove_file(shop.0.path(".env")).unwrap();
    assert!(shop.ctl("stack deploy shop").contains("Keeping the stored value of PASSWORD"));
    assert_eq!(shop.variable().await, "walnut");

    shop.assert_refused("stack env shop PASSWORD=hazelnut", "--set-from -");
    assert!(
        shop.try_ctl("stack env shop --set-from -", "PASWORD=x")
            .unwrap_err()
            .contains("does not use")
    );
    shop.try_ctl("stack env shop --set-from -", "PASSWORD='hazel$nut'").unwrap();
    shop.ctl("stack deploy shop");
    assert_eq!(shop.variable().await, "hazel$nut");
    assert_eq!(shop.ctl("stack env shop PASSWORD").trim(), "hazel$nut");
    assert!(!shop.ctl("stack env shop").contains("hazel"));

    shop.ctl("stack env shop --unset PASSWORD");
    assert_eq!(shop.variable().await, "default");
    shop.ctl("stack rollback shop --to 1");
    assert_eq!(shop.variable().await, "walnut");

    shop.write_project("environment: {PASSWORD: '${PASSWORD}'}");
    shop.write(".env", "PASSWORD=");
    shop.ctl("stack deploy shop");
    assert_eq!(shop.variable().await, "");
    assert_eq!(shop.ctl("stack history shop").matches("variable PASSWORD").count(), 4);
}

#[tokio::test]
async fn an_unchanged_deployment_repairs_edits_and_makes_no_revision() {
    let shop = Shop::start().await;
    shop.write_project("environment: {LEVEL: info}");
    shop.ctl("stack deploy shop");
    let template =
        async || shop.0.get(&format!("{DEPLOYMENTS}/web")).await.value["spec"]["template"].take();

    shop.ctl("rollout restart -n shop deployment/web");
    let restarted = template().await;
    let edit = json!({"spec": {"template": {"spec": {"subdomain": "edited"}}}});
    shop.0.must("PATCH", &format!("{DEPLOYMENTS}/web"), edit).await;
    shop.ctl("delete -n shop service/web");

    shop.ctl("stack deploy shop");
    assert_eq!(template().await, restarted);
    shop.ctl("get -n shop service/web");
    assert_eq!(shop.outcome().await["history"].as_array().unwrap().len(), 1);
    shop.ctl("wait -n shop stack/shop --for=condition=Deployed --timeout=5s");
}

#[tokio::test]
async fn a_repeated_request_keeps_its_secrets_unless_it_has_a_flag_for_one_use() {
    let shop = Shop::start().await;
    shop.write_project("environment: {PASSWORD: walnut}");
    shop.ctl("stack deploy shop");
    let first = shop.outcome().await["history"].take();
    shop.ctl("stack deploy shop");
    assert_eq!(shop.outcome().await["history"], first);

    for _ in 0..2 {
        shop.ctl("stack deploy shop --force-recreate");
        assert_eq!(shop.stack().await["spec"]["forceRecreate"], true);
    }

    shop.ctl("stack deploy shop");
    shop.write_project("environment: {PASSWORD: hazel}");
    shop.ctl("stack deploy shop");
    assert_eq!(shop.variable().await, "hazel");
}

#[tokio::test]
async fn an_unchanged_deployment_needs_the_right_to_write_the_objects() {
    let shop = Shop::start().await;
    shop.write_project("command: one");
    shop.ctl("stack deploy shop");

    let rules = json!([{"apiGroups": ["*"], "resources": ["*"], "verbs": ["get", "list", "watch"]},
        {"apiGroups": ["stack.clusterd.io"], "resources": ["stacks"], "verbs": ["patch"]}]);
    shop.grant("ann", rules).await;
    eventually("the grant applies", async || {
        shop.send_as("ann", &format!("GET {STACKS}/shop"), Value::Null).await.code == 200
    })
    .await;
    shop.assert_refused("--as ann stack deploy shop", "cannot patch resource \"deployments\"");
}

#[tokio::test]
async fn a_deleted_route_secret_or_workload_is_noticed_and_returns_as_it_was() {
    let shop = Shop::start().await;
    shop.write_project("expose: [80], environment: {PASSWORD: walnut}");
    shop.ctl("stack deploy shop --host web=shop.test --detach");
    assert_eq!(shop.outcome().await["state"], "Stopped");

    shop.ctl("delete -n shop ingress,secret,deployment -l stack.clusterd.io/name=shop");
    eventually("the loss shows", async || shop.stack().await["status"]["state"] == "Degraded")
        .await;
    assert!(shop.ctl("stack ls").contains("0/1"));

    shop.ctl("stack deploy shop --detach");
    assert_eq!(shop.outcome().await["history"].as_array().unwrap().len(), 1);
    assert!(shop.ctl("get -n shop ingress").contains("shop.test"));
    assert_eq!(shop.variable().await, "walnut");
}

#[tokio::test]
async fn a_broken_version_stays_a_failure_without_pods_and_after_a_refusal() {
    let shop = Shop::start().await;
    shop.write("compose.yaml", "services: {web: {image: web}}");
    shop.ctl("stack deploy shop --detach");
    shop.assert_refused("stack rollback shop --to 9", "no revision 9");
    eventually("the deployment has seen its pod", async || {
        shop.stack().await["status"]["deployment"]["services"]["web"]["pod"].is_string()
    })
    .await;

    shop.ctl("scale -n shop deployment/web --replicas 0");
    assert_eq!(shop.outcome().await["state"], "Failed");
    shop.assert_refused("stack rollback shop", "no earlier successful deployment");
    assert_eq!(shop.outcome().await["state"], "Failed");
}

#[tokio::test]
async fn a_rollback_stops_the_task_of_the_version_that_it_undoes() {
    let shop = Shop::start().await;
    shop.write_project("command: one");
    shop.ctl("stack deploy shop");
    shop.write("compose.yaml", "services: {migrate: {image: a, deploy: {mode: replicated-job}}}");
    shop.ctl("stack deploy shop --detach");

    assert!(shop.ctl("stack rollback shop").contains("migrate: stopped"));
    shop.0.wait_for_code("/apis/batch/v1/namespaces/shop/jobs/migrate", 404).await;
}

#[tokio::test]
async fn a_patch_with_a_project_replaces_an_earlier_rollback() {
    let shop = Shop::start().await;
    shop.write_project("command: one");
    shop.ctl("stack deploy shop");
    shop.ctl("stack rollback shop --to 1 --prune");

    let project = json!({"services": {"other": {"image": "web", "scale": 0}}});
    shop.0.must("PATCH", &format!("{STACKS}/shop"), json!({"spec": {"project": project}})).await;
    assert_eq!(shop.outcome().await["state"], "Stopped");
    shop.ctl("get -n shop deployment/web deployment/other");
}

#[tokio::test]
async fn the_history_makes_way_under_a_quota_of_secrets() {
    let shop = Shop::start().await;
    shop.ctl("create -n shop quota tight --hard secrets=7");
    let is_calm = async || {
        let quota = shop.0.get("/api/v1/namespaces/shop/resourcequotas/tight").await.value;
        let deployment = shop.stack().await["status"]["deployment"].take();
        deployment["isCollected"] == true
            && quota["status"]["used"]["secrets"].as_str().is_some_and(|used| used <= "5")
    };
    shop.ctl("wait -n shop quota/tight --for=jsonpath={.status.used.secrets}=0");

    for version in 1..=5 {
        shop.write_project(&format!("command: v{version}"));
        shop.ctl("stack deploy shop");
        eventually("there is room again", &is_calm).await;
    }
    shop.ctl("stack rollback shop");
    assert!(shop.0.get(&format!("{DEPLOYMENTS}/web")).await.text.contains("\"v4\""));
}

#[tokio::test]
async fn deleting_the_object_removes_all_but_the_volumes() {
    let shop = Shop::start().await;
    let web = json!({"image": "web", "scale": 0, "environment": {"TOKEN": "t"}, "volumes": ["data:/data"]});
    let spec = json!({"project": {"services": {"web": web}, "volumes": {"data": {}}}});
    shop.0.must("POST", STACKS, json!({"apiVersion": "stack.clusterd.io/v1alpha1", "kind": "Stack", "metadata": {"name": "shop"}, "spec": spec})).await;
    assert_eq!(shop.outcome().await["state"], "Stopped");

    shop.ctl("delete -n shop stack/shop");
    assert_eq!(
        shop.ctl("get -n shop stacks,deployments,services,secrets,pvc -o name").trim(),
        "persistentvolumeclaim/data"
    );
}

#[tokio::test]
async fn the_volumes_stay_if_the_result_of_a_stop_hook_cannot_be_read() {
    let shop = Shop::start().await;
    let project = "services: {web: {image: web, scale: 0, volumes: ['data:/data']}}";
    shop.write("compose.yaml", &format!("{project}\nvolumes: {{data: {{}}}}"));
    shop.ctl("stack deploy shop");

    let web = shop.0.must("GET", &format!("{DEPLOYMENTS}/web"), Value::Null).await;
    let uid = &web["metadata"]["uid"];
    let owner = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "web", "uid": uid});
    let labels = json!({"stack.clusterd.io/name": "shop", "stack.clusterd.io/service": "web"});
    let hook = json!({"preStop": {"exec": {"command": ["dump"]}}});
    let pod = json!({"metadata": {"name": "web", "labels": labels, "ownerReferences": [owner]},
        "spec": {"containers": [{"name": "web", "image": "web", "lifecycle": hook}]}});
    shop.0.must("POST", "/api/v1/namespaces/shop/pods", pod).await;

    let groups =
        ["apps", "batch", "networking.k8s.io", "gateway.networking.k8s.io", "stack.clusterd.io"];
    let without_events = ["pods", "services", "secrets", "configmaps", "persistentvolumeclaims"];
    let rules = json!([{"apiGroups": groups, "resources": ["*"], "verbs": ["*"]},
        {"apiGroups": [""], "resources": without_events, "verbs": ["*"]}]);
    shop.grant("dev", rules).await;

    shop.assert_refused("--as dev stack rm shop --volumes", "events is forbidden");
    assert_eq!(shop.ctl("get -n shop pvc -o name").trim(), "persistentvolumeclaim/data");
}

#[tokio::test]
async fn a_stack_gives_nobody_a_right() {
    let shop = Shop::start().await;
    shop.write_project("command: one");
    shop.ctl("stack deploy shop");
    shop.grant("ann", json!([{"apiGroups": ["stack.clusterd.io"], "resources": ["stacks", "stacks/status"], "verbs": ["*"]}])).await;
    eventually("the grant applies", async || {
        shop.send_as("ann", &format!("GET {STACKS}/shop"), Value::Null).await.code == 200
    })
    .await;

    let patch = &format!("PATCH {STACKS}/shop");
    let forged = json!({"status": {"submitted": {"user": "kubernetes-admin"}}});
    assert_fails(
        &shop.send_as("ann", &format!("{patch}/status"), forged).await,
        403,
        "administrator",
    );
    let label = json!({"metadata": {"labels": {"stack.clusterd.io/name": "other"}}});
    assert_fails(&shop.send_as("ann", patch, label).await, 403, "cannot be changed");
    let owner = json!({"metadata": {"ownerReferences": [{"apiVersion": "v1", "kind": "Secret", "name": "gone", "uid": "1"}]}});
    assert_fails(&shop.send_as("ann", patch, owner).await, 403, "owner");

    let two = json!({"spec": {"project": {"services": {"web": {"command": ["two"]}}}}});
    assert_eq!(shop.send_as("ann", patch, two).await.code, 200);
    assert_eq!(shop.outcome().await["state"], "Refused");
    let prune =
        shop.0.send("PATCH", &format!("{STACKS}/shop"), json!({"spec": {"prune": true}})).await;
    assert_fails(&prune, 403, "would now run with your rights");

    assert_eq!(shop.send_as("ann", &format!("DELETE {STACKS}/shop"), Value::Null).await.code, 200);
    eventually("the removal fails", async || {
        shop.stack().await["status"]["state"] == "RemovalFailed"
    })
    .await;
    assert!(shop.0.get(&format!("{DEPLOYMENTS}/web")).await.text.contains("\"one\""));
    shop.ctl("stack rm shop");
}

#[tokio::test]
async fn a_confined_user_gets_no_pod_that_admission_refuses() {
    let shop = Shop::start().await;
    let level = json!({"metadata": {"labels": {"pod-security.kubernetes.io/enforce": "baseline"}}});
    shop.0.must("PATCH", "/api/v1/namespaces/shop", level).await;
    // This role could deploy a stack before there were Stack objects.
    let resources = "deployments daemonsets jobs replicasets pods services secrets configmaps networkpolicies persistentvolumeclaims";
    shop.grant("ci", json!([{"apiGroups": ["", "apps", "batch", "networking.k8s.io"], "resources": Vec::from_iter(resources.split(' ')), "verbs": ["*"]}])).await;

    shop.write_project("privileged: true");
    shop.assert_refused("--as ci stack deploy shop", "violates PodSecurity");
    shop.write_project("x-clusterd: {hosts: [shop.test], port: 80}");
    shop.assert_refused("--as ci stack deploy shop", "User \"ci\" cannot");
    assert_eq!(shop.0.get(DEPLOYMENTS).await.value["items"], json!([]));

    shop.write_project("command: one");
    shop.ctl("--as ci stack deploy shop");
    assert_eq!(shop.outcome().await["history"][2]["author"], "ci");
    eventually("the change history names the author", async || {
        shop.ctl("changes -n shop deploy/web").contains("ci created deployment/web")
    })
    .await;
}

#[tokio::test]
async fn a_deployment_ends_with_the_access_of_its_author() {
    let shop = Shop::start().await;
    shop.ctl("access grant ci --role edit -n shop --unconfined --server https://192.0.2.1:6443");
    shop.write("compose.yaml", "services: {first: {image: a, restart: 'no'},
        web: {image: web, scale: 0, depends_on: {first: {condition: service_completed_successfully, required: false}}}}");
    shop.assert_refused(
        "--as system:serviceaccount:clusterd-access:shop.ci stack deploy shop --timeout 3s",
        "timed out",
    );

    shop.ctl("access revoke ci -n shop");
    shop.ctl("delete -n shop job/first");
    let status = shop.outcome().await;
    assert!(
        status["deployment"]["message"].as_str().unwrap().ends_with("shop.ci has ended"),
        "{status}"
    );
    assert_eq!(shop.0.get(DEPLOYMENTS).await.value["items"], json!([]));
}

#[tokio::test]
async fn deleting_the_definition_stops_no_stack() {
    let shop = Shop::start().await;
    shop.write_project("command: one");
    shop.ctl("stack deploy shop");

    shop.ctl("delete crd stacks.stack.clusterd.io");
    shop.0.wait_for_code(&format!("{STACKS}/shop"), 200).await;
    assert_eq!(shop.outcome().await["history"][0]["changes"], json!(["taken over"]));
    shop.ctl("get -n shop deployment/web service/web");
}

#[tokio::test]
async fn a_client_that_would_deploy_by_itself_is_refused() {
    let shop = Shop::start().await;
    let old = clusterd::client::http::Http::new(
        &shop.0.access(),
        "clusterd-ctl/0.4.0",
        Default::default(),
    )
    .unwrap();
    let list = http::Request::get(
        "/api/v1/namespaces/shop/services?labelSelector=stack.clusterd.io%2Fname%3Dshop",
    );
    let refusal = old.call(list.body(Default::default()).unwrap()).await.unwrap_err();
    assert!(refusal.message.starts_with("upgrade the client"), "{refusal}");
}
