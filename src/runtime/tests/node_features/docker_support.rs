//! Tests of the pod fields and warnings that depend on the node's Docker.

use super::*;
use crate::runtime::engine::{EngineFeatures, Limitation};

fn count_events(fixture: &Fixture, reason: &str) -> usize {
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
        match fixture.container_of("web").and_then(|id| fixture.engine.container_options(&id)) {
            Some(options) => {
                assert_eq!(status["volumeMounts"][0]["recursiveReadOnly"], expected);
                assert_eq!(options.recursive_read_only == ["/v"], expected == "Enabled");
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
