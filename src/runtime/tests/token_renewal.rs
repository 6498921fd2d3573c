//! When a node renews the service account tokens of its pods.

use jiff::SignedDuration;

use super::*;
use crate::stdx::clock::{Clock, ManualClock};

const MINUTE: Duration = Duration::from_secs(60);

/// Starts a node with a pod that mounts the default token, and returns the client that counts tokens.
async fn start_pod_with_token(fixture: &Fixture) -> Arc<FlakyClient> {
    let client = FlakyClient::new(fixture.client.clone());
    fixture.start_node_with(&Tasks::new(), client.clone());

    let token = json!({"serviceAccountToken": {"path": "token", "expirationSeconds": 3607}});
    let mut spec = pod_spec("main");
    spec["volumes"] = json!([{"name": "token", "projected": {"sources": [token]}}]);
    spec["containers"][0]["volumeMounts"] = json!([{"name": "token", "mountPath": "/token"}]);

    fixture.create_pod("reader", spec).await;
    fixture.wait_for_pod("reader", |pod| pod_phase(pod) == "Running").await;
    tokio::time::sleep(MINUTE).await;
    client
}

#[tokio::test(start_paused = true)]
async fn a_token_is_renewed_at_four_fifths_of_its_requested_lifetime() {
    let fixture = Fixture::with_clock(TokioClock::from("2026-01-01T00:00:00Z".parse().unwrap()));
    let client = start_pod_with_token(&fixture).await;
    let at_start = client.issued_tokens();

    tokio::time::sleep(45 * MINUTE).await;
    assert_eq!(client.issued_tokens(), at_start);

    tokio::time::sleep(4 * MINUTE).await;
    assert_eq!(client.issued_tokens(), at_start + 1);
}

/// A clock that runs with tokio's time, and whose wall-clock time a test can step.
struct SteppedClock {
    running: SharedClock,
    /// The step is this clock's distance from the Unix epoch.
    step: Arc<ManualClock>,
}

impl Clock for SteppedClock {
    fn now(&self) -> jiff::Timestamp {
        self.running.now() + self.step.now().as_duration()
    }

    fn monotonic(&self) -> Duration {
        self.running.monotonic()
    }
}

#[tokio::test(start_paused = true)]
async fn a_token_is_renewed_once_after_the_clock_steps_in_either_direction() {
    let step = ManualClock::at(jiff::Timestamp::UNIX_EPOCH);
    let running = TokioClock::from("2026-01-01T00:00:00Z".parse().unwrap());
    let fixture = Fixture::with_clock(Arc::new(SteppedClock { running, step: step.clone() }));
    let client = start_pod_with_token(&fixture).await;

    for minutes in [-600, 30] {
        let before = client.issued_tokens();
        step.set(step.now() + SignedDuration::from_mins(minutes));

        tokio::time::sleep(MINUTE).await;
        assert_eq!(client.issued_tokens(), before + 1, "a step of {minutes} minutes");
    }
}
