//! Counts events on their way to receivers that are healthy, down, slow or refusing, in simulated time.

use std::sync::atomic::AtomicU16;

use clap::{Args, FromArgMatches};
use http::StatusCode;
use jiff::Timestamp;

use super::*;
use crate::api::audit::event::{Details, RequestBody};
use crate::api::audit::policy::{Level, Stage};
use crate::object::Value;

#[derive(Default)]
struct Receiver {
    status: AtomicU16,
    requests: AtomicUsize,
    batches: Mutex<Vec<Vec<Value>>>,
}

struct Fixture {
    webhook: Arc<Webhook>,
    receiver: Arc<Receiver>,
    tasks: Tasks,
}

impl Fixture {
    /// `flags` lack their prefix `--audit-webhook-`.
    fn start(flags: &str, status: u16, latency_seconds: u64) -> Self {
        let flags = flags.split_whitespace().chain(["config-file=unused", "policy=unused"]);
        let command = AuditWebhookOptions::augment_args(clap::Command::new("test"));
        let matches = command
            .arg(clap::Arg::new("audit_policy_file").long("audit-webhook-policy"))
            .no_binary_name(true)
            .try_get_matches_from(flags.map(|flag| format!("--audit-webhook-{flag}")));
        let options = AuditWebhookOptions::from_arg_matches(&matches.unwrap()).unwrap();

        let receiver = Arc::new(Receiver { status: status.into(), ..Receiver::default() });
        let served = receiver.clone();
        let post: Post =
            Box::new(move |json| Box::pin(respond(served.clone(), json, latency_seconds)));

        let tasks = Tasks::new();
        Self { webhook: Webhook::start(WebhookConfig { options, post }, &tasks), receiver, tasks }
    }

    fn send(&self, count: usize) {
        for _ in 0..count {
            drop(self.webhook.enqueue(event(Details::default())));
        }
    }

    fn batch_sizes(&self) -> Vec<usize> {
        self.receiver.batches.lock().iter().map(Vec::len).collect()
    }

    /// Returns how many events are received, pending and dropped.
    fn counts(&self) -> [usize; 3] {
        let pending = self.webhook.counters.pending.load(Relaxed);
        [self.batch_sizes().iter().sum(), pending, self.webhook.dropped()]
    }
}

async fn respond(receiver: Arc<Receiver>, json: Bytes, latency: u64) -> Result<(), PostError> {
    receiver.requests.fetch_add(1, Relaxed);
    wait(latency).await;

    let status = StatusCode::from_u16(receiver.status.load(Relaxed)).unwrap();
    if !status.is_success() {
        return Err(PostError::Refused(status));
    }

    let list: Value = serde_json::from_slice(&json).unwrap();
    receiver.batches.lock().push(list["items"].as_array().unwrap().clone());
    Ok(())
}

fn event(details: Details) -> Box<Event> {
    Box::new(Event {
        request: Arc::default(),
        level: Level::Request,
        stage: Stage::ResponseComplete,
        omit_managed_fields: false,
        received_at: Timestamp::UNIX_EPOCH,
        stage_at: Timestamp::UNIX_EPOCH,
        details,
    })
}

async fn wait(seconds: u64) {
    tokio::time::sleep(Duration::from_secs(seconds)).await;
}

#[tokio::test(start_paused = true)]
async fn a_batch_is_sent_when_it_is_full_or_old_or_at_shutdown() {
    let fixture = Fixture::start("batch-max-size=10", 200, 0);
    fixture.send(23);
    wait(29).await;
    assert_eq!(fixture.batch_sizes(), [10, 10]);

    wait(2).await;
    fixture.send(4);
    fixture.tasks.shutdown().await;
    assert_eq!(fixture.batch_sizes(), [10, 10, 3, 4]);
}

#[tokio::test(start_paused = true)]
async fn batches_are_throttled_until_shutdown() {
    let flags = "batch-max-size=1 batch-throttle-qps=0.1 batch-throttle-burst=3";
    let fixture = Fixture::start(flags, 200, 0);
    fixture.send(20);
    wait(25).await;
    assert_eq!(fixture.counts(), [5, 15, 0]);

    fixture.tasks.shutdown().await;
    assert_eq!(fixture.counts(), [20, 0, 0]);
}

#[tokio::test(start_paused = true)]
async fn an_outage_loses_only_what_exceeds_the_buffer() {
    let fixture = Fixture::start("batch-max-size=10 batch-buffer-size=100", 503, 0);
    fixture.send(100);
    wait(3600).await;
    fixture.send(100);
    assert_eq!(fixture.counts(), [0, 140, 60]);
    assert!(fixture.receiver.requests.load(Relaxed) < 500);

    fixture.receiver.status.store(200, Relaxed);
    wait(60).await;
    assert_eq!(fixture.counts(), [140, 0, 60]);
}

#[tokio::test(start_paused = true)]
async fn a_batch_that_is_refused_or_waited_for_gets_five_attempts() {
    for (flags, status) in [("", 400), ("mode=blocking", 503)] {
        let fixture = Fixture::start(flags, status, 0);
        assert!(fixture.webhook.enqueue(event(Details::default())).await.is_err());
        assert_eq!(fixture.receiver.requests.load(Relaxed), 5);
        assert_eq!(fixture.counts(), [0, 0, 1]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_receiver_gets_a_limited_time_at_shutdown() {
    let fixture = Fixture::start("batch-max-size=10", 200, 2);
    fixture.send(200);
    fixture.tasks.shutdown().await;
    assert_eq!(fixture.counts(), [80, 120, 0]);
}

#[tokio::test(start_paused = true)]
async fn truncation_removes_bodies_and_splits_batches() {
    let flags = "truncate-enabled truncate-max-event-size=500 truncate-max-batch-size=500";
    let fixture = Fixture::start(flags, 200, 0);

    let large = format!("{:?}", "x".repeat(500));
    let request_body = Some(RequestBody::Options(large.clone().into_bytes()));
    let annotations = [("key".to_owned(), large)].into();
    drop(fixture.webhook.enqueue(event(Details { request_body, ..Details::default() })));
    drop(fixture.webhook.enqueue(event(Details { annotations, ..Details::default() })));
    fixture.send(1);
    fixture.tasks.shutdown().await;

    assert_eq!(fixture.batch_sizes(), [1, 1]);
    assert_eq!(fixture.counts(), [2, 0, 1]);
    let truncated = fixture.receiver.batches.lock()[0][0].clone();
    assert_eq!(truncated["annotations"]["audit.k8s.io/truncated"], "true");
}
