//! A node with an address in each IP family.

use serde_json::json;

use super::{Fixture, pod_phase, pod_spec};
use crate::stdx::tasks::Tasks;

#[tokio::test]
async fn running_pods_gain_the_second_address_of_their_node() {
    let fixture = Fixture::new();
    let node = fixture.start_node();
    let mut on_host = pod_spec("main");
    on_host["hostNetwork"] = json!(true);
    for (name, spec) in [("own", pod_spec("main")), ("host", on_host)] {
        fixture.create_pod(name, spec).await;
        fixture.wait_for_pod(name, |pod| pod_phase(pod) == "Running").await;
    }
    node.shutdown().await;
    let containers = fixture.engine.containers().len();

    let node = Tasks::new();
    let mut settings = fixture.settings();
    settings.config.ips = "192.0.2.1,2001:db8::1".parse().unwrap();
    fixture.build_node_with_settings(&node, fixture.client.clone(), settings).start();

    let both = json!([{"ip": "192.0.2.1"}, {"ip": "2001:db8::1"}]);
    let host = fixture.wait_for_pod("host", |pod| pod["status"]["hostIPs"] == both).await;
    let own = fixture.wait_for_pod("own", |pod| pod["status"]["hostIPs"] == both).await;
    assert_eq!(host["status"]["podIPs"], both);
    assert_eq!(own["status"]["podIPs"], json!([{"ip": "10.42.0.2"}]));
    assert_eq!(fixture.engine.containers().len(), containers);
    node.shutdown().await;
}
