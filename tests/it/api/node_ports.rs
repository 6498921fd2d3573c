//! `--service-node-port-range` on a real master.

use clusterd::object::Value;
use serde_json::json;

use crate::extensions::Master;

const SERVICES: &str = "/api/v1/namespaces/default/services";

fn service(node_port: u16) -> Value {
    json!({"metadata": {"name": format!("at-{node_port}")},
        "spec": {"type": "NodePort", "ports": [{"port": 80, "nodePort": node_port}]}})
}

#[tokio::test]
async fn the_range_follows_the_flag_and_services_keep_their_ports() {
    let mut master = Master::stopped("m", "127.0.0.1");
    master.flags.push("--service-node-port-range=1-9000".to_owned());
    master.restart().await;

    master.must("POST", SERVICES, service(8080)).await;
    for (port, cause) in [(22, "reserved"), (443, "reserved"), (30_000, "1-9000")] {
        let response = master.send("POST", SERVICES, service(port)).await;
        assert!(response.code == 422 && response.text.contains(cause), "{}", response.text);
    }

    master.flags.pop();
    master.restart().await;

    let updated = master.must("PUT", &format!("{SERVICES}/at-8080"), service(8080)).await;
    assert_eq!(updated["spec"]["ports"][0]["nodePort"], 8080);
    assert_eq!(master.send("POST", SERVICES, service(8081)).await.code, 422);
}
