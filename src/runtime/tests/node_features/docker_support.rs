//! Tests of the pod fields and warnings that depend on the node's Docker.

use super::*;
use crate::runtime::engine::{EngineFeatures, Limitation};

pub(super) fn count_events(fixture: &Fixture, reason: &str) -> usize {
    fixture.event_messages().iter().filter(|event| event.starts_with(reason)).count()
}

#[tokio::test(start_paused = true)]
async fn recursive_read_only_mounts_follow_the_support_of_the_runtime() {
    for (is_supported, mode, expected) in [
        (true, "Disabled", "Disabled"),
        (true, "IfPossible", "Enabled"),
        (true, "Enabled", "Enabled"),
        (false, "IfPossible", "Disabled"),
        (false, "Enabled", "CreateContainerConfigError"),
    ] {
        let fixture = Fixture::with_simulated_clock();
        let recursive_read_only_runtimes = Vec::from_iter(is_supported.then(String::new));
        fixture
            .engine
            .set_features(EngineFeatures { recursive_read_only_runtimes, ..Default::default() });
        let host = fixture.start_node_with_flags("");

        let mut spec = pod_spec("web");
        spec["volumes"] = json!([{"name": "v", "emptyDir": {}}]);
        spec["containers"][0]["volumeMounts"] =
            json!([{"name": "v", "mountPath": "/v", "readOnly": true, "recursiveReadOnly": mode}]);
        fixture.create_pod("web", spec).await;
        sleep_seconds(5).await;

        let pod = fixture.wait_for_pod("web", |_| true).await;
        let status = first_container_status(&pod);
        match fixture.container_of("web").and_then(|id| fixture.engine.container_spec(&id)) {
            Some(created) => {
                assert_eq!(status["volumeMounts"][0]["recursiveReadOnly"], expected);
                assert_eq!(created.recursive_read_only == ["/v"], expected == "Enabled");
            }
            None => assert_eq!(status["state"]["waiting"]["reason"], expected),
        }
        host.tasks.shutdown().await;
    }
}

#[tokio::test(start_paused = true)]
async fn the_node_reports_unsupported_settings_and_measures_the_image_directory() {
    let fixture = Fixture::with_simulated_clock();
    fixture.engine.set_features(EngineFeatures {
        limitations: vec![Limitation::RemappedUsers],
        image_directory: Some("/images".into()),
        ..Default::default()
    });
    let host = fixture.start_node_with_flags("");

    fixture.wait_until(|fixture| count_events(fixture, "UnsupportedDocker") == 1).await;
    assert_eq!(host.image_directory().to_str(), Some("/images"));
    host.tasks.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn the_groups_of_the_image_are_merged_unless_the_policy_is_strict() {
    let fixture = Fixture::with_simulated_clock();
    fixture.engine.set_image_file("/etc/passwd", "app:x:1000:100::/:\n");
    fixture.engine.set_image_file("/etc/group", "data:x:50:app\n");
    let host = fixture.start_node_with_flags("");

    for (name, policy, group, docker_user, added, reported) in [
        ("merge", "Merge", None, "1000", &["4321"][..], &[100, 50, 4321][..]),
        ("group", "Merge", Some(100), "1000:100", &["50", "4321"], &[100, 50, 4321]),
        ("strict", "Strict", None, "1000:100", &["4321"], &[100, 4321]),
    ] {
        let context = json!({"runAsUser": 1000, "runAsGroup": group, "supplementalGroups": [4321],
            "supplementalGroupsPolicy": policy});
        let pod = fixture.start_pod(name, |spec| spec["securityContext"] = context).await;

        let user = json!({"linux": {"uid": 1000, "gid": 100, "supplementalGroups": reported}});
        assert_eq!(first_container_status(&pod)["user"], user);
        let mut specs = fixture.engine.containers().into_values().map(|(spec, _)| spec);
        let spec = specs.find(|spec| spec.labels[labels::CONTAINER] == name).unwrap();
        assert_eq!(spec.user, docker_user);
        assert_eq!(spec.groups, added);
    }

    assert_eq!(fixture.node_status()["features"]["supplementalGroupsPolicy"], true);
    host.tasks.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn only_a_container_that_loses_its_file_capabilities_gets_an_event() {
    let fixture = Fixture::with_simulated_clock();
    let limitations = vec![Limitation::IgnoresFileCapabilities];
    fixture.engine.set_features(EngineFeatures { limitations, ..Default::default() });
    let host = fixture.start_node_with_flags("");

    for (name, uid, may_escalate, events) in
        [("root", 0, false, 0), ("free", 1, true, 0), ("confined", 1, false, 1)]
    {
        let context = json!({"runAsUser": uid, "allowPrivilegeEscalation": may_escalate,
            "capabilities": {"add": ["NET_ADMIN"]}});
        fixture.start_pod(name, |spec| spec["containers"][0]["securityContext"] = context).await;
        sleep_seconds(5).await;
        assert_eq!(count_events(&fixture, "FileCapabilitiesIgnored"), events, "{name}");
    }
    host.tasks.shutdown().await;
}
