//! Node-pressure eviction and storage limits, with simulated signals.

use super::*;
use crate::runtime::eviction::{Observation, Signal};

fn set_available(host: &SharedKubelet, signal: Signal, available: i64) {
    let observed = Observation { available, capacity: 1000 };
    host.eviction.fake_signals.lock().insert(signal, observed);
}

#[tokio::test(start_paused = true)]
async fn disk_pressure_evicts_only_the_largest_pod_and_keeps_new_pods_out() {
    let fixture = Fixture::with_simulated_clock();
    let host = fixture.start_node_with_flags("--eviction-hard imagefs.available<5%");
    for (name, priority, bytes) in
        [("small", 0, 1), ("big", 0, 2048), ("vital", 2_000_000_000, 4096)]
    {
        fixture.start_pod(name, |spec| spec["priority"] = json!(priority)).await;
        fixture.engine.set_disk_usage(&fixture.container_of(name).unwrap(), bytes);
    }
    set_available(&host, Signal::ImageFs, 49);
    let pod = fixture.wait_for_pod("big", |pod| pod_phase(pod) == "Failed").await;
    set_available(&host, Signal::ImageFs, 50);
    let message = "The node was low on resource: ephemeral-storage. Threshold quantity: 50, available: \
                   49. Container big was using 2Ki, request is 0, has larger consumption of \
                   ephemeral-storage. ";
    assert_eq!(pod["status"]["message"], message);
    assert_eq!(condition(&pod["status"], "DisruptionTarget")["reason"], "TerminationByKubelet");
    sleep_seconds(60).await;
    assert!(fixture.container_of("small").is_some() && fixture.container_of("vital").is_some());
    assert_eq!(fixture.engine.containers().len(), 4, "the evicted pod's containers are removed");
    assert_eq!(condition(&fixture.node_status(), "DiskPressure")["status"], "True");
    let rejected = fixture.start_pod("late", |_| {}).await;
    assert_eq!(rejected["status"]["reason"], "Evicted");
    assert_eq!(
        rejected["status"]["message"],
        "Pod was rejected: The node had condition: [DiskPressure]. "
    );
    sleep_seconds(260).await;
    assert_eq!(condition(&fixture.node_status(), "DiskPressure")["status"], "False");
    assert_eq!(pod_phase(&fixture.start_pod("later", |_| {}).await), "Running");
    let events = fixture.event_messages();
    for expected in [
        format!("Evicted: {message}"),
        "EvictionThresholdMet: Attempting to reclaim ephemeral-storage".to_owned(),
        "NodeHasDiskPressure: Node n1 status is now: NodeHasDiskPressure".to_owned(),
    ] {
        assert!(events.contains(&expected), "{expected} is not in {events:#?}");
    }
    host.tasks.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_disk_that_no_pod_has_filled_evicts_none_and_recovers_with_its_space() {
    let fixture = Fixture::with_simulated_clock();
    let host = fixture.start_node_with_flags("--eviction-hard nodefs.available<5%");
    fixture.start_pod("bystander", |_| {}).await;

    set_available(&host, Signal::NodeFs, 0);
    sleep_seconds(120).await;
    assert_eq!(condition(&fixture.node_status(), "DiskPressure")["status"], "True");
    assert!(fixture.container_of("bystander").is_some());
    let events = fixture.event_messages();
    assert!(events.iter().any(|event| event.starts_with("FreeDiskSpaceFailed")), "{events:#?}");

    set_available(&host, Signal::NodeFs, 500);
    sleep_seconds(11).await;
    assert_eq!(condition(&fixture.node_status(), "DiskPressure")["status"], "False");
    host.tasks.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_soft_threshold_evicts_only_after_its_grace_period() {
    let fixture = Fixture::with_simulated_clock();
    let host = fixture.start_node_with_flags(
        "--eviction-soft pid.available<500 --eviction-soft-grace-period pid.available=1m",
    );
    fixture.start_pod("web", |_| {}).await;
    set_available(&host, Signal::Pids, 499);
    sleep_seconds(55).await;
    assert_eq!(condition(&fixture.node_status(), "PIDPressure")["status"], "True");
    assert!(fixture.container_of("web").is_some());
    sleep_seconds(20).await;
    let pod = fixture.wait_for_pod("web", |pod| pod_phase(pod) == "Failed").await;
    let message = "The node was low on resource: pids. Threshold quantity: 500, available: 499. ";
    assert_eq!(pod["status"]["message"], message);
    host.tasks.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn only_pods_over_their_storage_limits_are_evicted() {
    let fixture = Fixture::with_simulated_clock();
    let host = fixture.start_node_with_flags("");
    let limit = json!({"limits": {"ephemeral-storage": "1Mi"}});
    for (name, bytes) in [("within", 1 << 20), ("over", (1 << 20) + 1)] {
        fixture.start_pod(name, |spec| spec["containers"][0]["resources"] = limit.clone()).await;
        fixture.engine.set_disk_usage(&fixture.container_of(name).unwrap(), bytes);
    }
    let volumes = json!([{"name": "v", "emptyDir": {"sizeLimit": "64Ki"}}]);
    let pod = fixture.start_pod("volume", |spec| spec["volumes"] = volumes).await;
    let file = host.config.pod_dir(meta::uid(&pod)).join("volumes/kubernetes.io~empty-dir/v/data");
    let content: Vec<u8> = (0..128 << 10).map(|_| rand::random()).collect();
    std::fs::write(&file, content).unwrap();
    sleep_seconds(30).await;
    for (name, message) in [
        ("over", "Pod ephemeral local storage usage exceeds the total limit of containers 1Mi. "),
        ("volume", "Usage of EmptyDir volume \"v\" exceeds the limit \"64Ki\". "),
    ] {
        let pod = fixture.wait_for_pod(name, |pod| pod_phase(pod) == "Failed").await;
        assert_eq!(pod["status"]["message"], message);
        assert!(condition(&pod["status"], "DisruptionTarget").is_null());
    }
    assert!(fixture.container_of("within").is_some() && !file.exists());
    host.tasks.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_pod_is_not_evicted_until_it_has_a_worker() {
    let fixture = Fixture::with_simulated_clock();
    let flags = "--eviction-hard pid.available<500";
    let host = fixture.start_node_with_flags(flags);
    fixture.start_pod("web", |_| {}).await;
    host.tasks.shutdown().await;
    // A restarted kubelet starts pod workers only after it has listed the containers.
    fixture.engine.set_unreachable(true);
    let host = fixture.start_node_with_flags(flags);
    set_available(&host, Signal::Pids, 499);
    sleep_seconds(60).await;
    assert_eq!(host.workers.active_pods().len(), 1);
    let events = fixture.event_messages();
    assert!(!events.iter().any(|event| event.starts_with("Evict")), "{events:#?}");
    fixture.engine.set_unreachable(false);
    sleep_seconds(30).await;
    let pod = fixture.wait_for_pod("web", |pod| pod_phase(pod) == "Failed").await;
    assert_eq!(pod["status"]["reason"], "Evicted");
    host.tasks.shutdown().await;
}
