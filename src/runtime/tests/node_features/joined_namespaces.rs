//! Tests of the pods that run in the network of another service.

use super::*;
use crate::interfaces::node::SandboxNetwork;
use crate::object::annotations::{SERVICE_LABEL, STACK_LABEL};
use crate::object::container_settings::CONTAINER_SETTINGS;
use crate::runtime::engine::Namespace;

impl Fixture {
    async fn create_service_pod(&self, service: &str, settings: Value) {
        let pod = json!({"apiVersion": "v1", "kind": "Pod",
            "metadata": {"name": service, "namespace": "default",
                "labels": {STACK_LABEL: "media", SERVICE_LABEL: service},
                "annotations": {CONTAINER_SETTINGS: settings.to_string()}},
            "spec": {"nodeName": "n1", "containers": [{"name": service, "image": "app:1",
                "securityContext": {"capabilities": {"add": ["NET_ADMIN"]}}}]}});
        let target = Target::all(&core::Pod::gvr(), "default");
        self.client.create(&target, pod, &WriteOptions::default()).await.unwrap();
    }

    /// Returns the network namespace of a pod's running sandbox.
    fn network_of(&self, pod: &str) -> Option<Namespace> {
        let id = self.engine.running(&format!("k8s_POD_{pod}_"))?;
        let (spec, _) = self.engine.containers().into_values().find(|(_, one)| one.id == id)?;
        Some(spec.network)
    }
}

#[tokio::test(start_paused = true)]
async fn a_pod_runs_only_while_the_container_runs_whose_network_it_has() {
    let fixture = Fixture::with_simulated_clock();
    let host = fixture.start_node_with_flags("");
    fixture.create_service_pod("app", json!({"joins": {"network": {"service": "vpn"}}})).await;
    sleep_seconds(30).await;
    assert_eq!(fixture.network_of("app"), None);

    fixture.create_service_pod("vpn", json!({"shares": ["network"]})).await;
    let pod = fixture.wait_for_pod("app", |pod| pod_phase(pod) == "Running").await;
    let [vpn, app] = ["vpn", "app"].map(|name| fixture.container_of(name).unwrap());
    assert_eq!(fixture.network_of("app"), Some(Namespace::Of(vpn.clone())));
    assert!(pod["status"]["podIP"].is_null());
    assert_eq!(fixture.network.list().await.len(), 1);

    // The network stays connected without the VPN, so the container gets no time to send anything.
    fixture.engine.exit(&vpn, 1);
    fixture.wait_until(|fixture| fixture.container_of("app").is_some_and(|id| id != app)).await;
    assert!(fixture.engine.stop_seconds(&app).contains(&0));
    assert_eq!(fixture.network_of("app"), fixture.container_of("vpn").map(Namespace::Of));

    let app = fixture.container_of("app").unwrap();
    fixture.delete_pod("vpn", None).await;
    sleep_seconds(60).await;
    assert_eq!(fixture.engine.stop_seconds(&app), [30]);
    assert_eq!(fixture.network_of("app"), None);
    let pod = fixture.wait_for_pod("app", |pod| pod_phase(pod) == "Running").await;
    assert_eq!(first_container_status(&pod)["state"]["waiting"]["reason"], "WaitingForService");
    host.tasks.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_pod_with_unknown_settings_is_rejected() {
    let fixture = Fixture::with_simulated_clock();
    let host = fixture.start_node_with_flags("");
    fixture.create_service_pod("app", json!({"joins": {"time": {"service": "clock"}}})).await;

    let pod = fixture.wait_for_pod("app", |pod| pod_phase(pod) == "Failed").await;
    assert_eq!(pod["status"]["reason"], "UnsupportedField");
    host.tasks.shutdown().await;
}
