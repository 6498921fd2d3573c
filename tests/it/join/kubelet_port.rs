//! An agent's kubelet port, as a metrics collector on another machine uses it.

use clusterd::client::http::Http;
use clusterd::client::kubeconfig::{self, Access};
use clusterd::stdx::tasks::Tasks;
use serde_json::json;

use super::*;

/// Sends a request from the master's network; an error is its status code.
fn call(master: &Machine, access: &Access, path: &str, body: Option<Value>) -> Result<String, u16> {
    let request = http::Request::builder()
        .method(if body.is_some() { "POST" } else { "GET" })
        .uri(path)
        .header("content-type", "application/json")
        .body(body.map(|body| body.to_string()).unwrap_or_default().into())
        .unwrap();
    let access = access.clone();
    master.space.run(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let http = Http::new(&access, "collector", Tasks::new()).unwrap();
            let response = http.call(request).await.map_err(|status| status.code)?;
            Ok(String::from_utf8_lossy(&response).into_owned())
        })
    })
}

#[test]
fn an_agent_runs_without_its_port_and_serves_it_to_authorized_clients() {
    let Some((mut master, mut agent)) = pair("port") else { return };
    master.start_server();
    let node = agent.node.clone();
    let port = || {
        let node: Value = master.try_ctl(&format!("get node {node} -o json")).ok()?.parse().ok()?;
        Some(node["status"]["daemonEndpoints"]["kubeletEndpoint"]["Port"].as_u64().unwrap_or(0))
    };
    let taken = agent.space.run(|| std::net::TcpListener::bind("0.0.0.0:10250").unwrap());
    let token = new_token(&master, &agent);
    agent.start_agent(&["--token-file", &token]);
    assert_eq!(eventually("the node registers", port), 0);
    master.ctl(&format!("wait node/{node} --for=condition=Ready --timeout=120s"));
    agent.end(Signal::TERM);
    agent.start_agent(&["--kubelet-port", "10251"]);
    eventually("the node publishes its port", || port().filter(|port| *port == 10251));
    drop(taken);

    let api = kubeconfig::load(&master.path("kubeconfig"), None).unwrap();
    let server = format!("https://{AGENT_IP}:10251");
    let admin = Access { server, others: Vec::new(), ..api.clone() };
    let get = |access: &Access, path: &str| call(&master, access, path, None);
    let page = eventually("the CA has signed its certificate", || get(&admin, "/metrics").ok());
    assert!(page.contains(&node) && page.contains("\nprocess_open_fds "), "{page}");
    let anonymous = Access { identity: None, ..admin };
    assert_eq!(get(&anonymous, "/metrics"), Err(401));

    let post = |path: &str, body| call(&master, &api, path, Some(body)).unwrap();
    let issued =
        post("/api/v1/namespaces/default/serviceaccounts/default/token", json!({"spec": {}}));
    let token = meta::text(&issued.parse().unwrap(), &["status", "token"]).to_owned();
    let collector = Access { token: Some(token), ..anonymous };
    assert_eq!(get(&collector, "/metrics"), Err(403));
    let role = json!({"metadata": {"name": "collector"},
        "rules": [{"apiGroups": [""], "resources": ["nodes/metrics"], "verbs": ["get"]}]});
    post("/apis/rbac.authorization.k8s.io/v1/clusterroles", role);
    let binding = json!({"metadata": {"name": "collector"},
        "roleRef": {"kind": "ClusterRole", "name": "collector"},
        "subjects": [{"kind": "ServiceAccount", "namespace": "default", "name": "default"}]});
    post("/apis/rbac.authorization.k8s.io/v1/clusterrolebindings", binding);
    for path in
        ["/metrics", "/metrics/cadvisor", "/metrics/resource", "/metrics/probes", "/metrics/slis"]
    {
        assert!(eventually(path, || get(&collector, path).ok()).starts_with("# HELP"));
    }
    for path in ["/stats/summary", "/pods", "/exec/default/pod/main"] {
        assert_eq!(get(&collector, path), Err(403), "{path}");
    }
}
