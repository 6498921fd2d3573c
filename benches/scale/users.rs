//! Two clients beside the nodes: a quiet one that measures latency, and one that floods.
//!
//! Both send on a fixed schedule, whether or not earlier requests were answered, so a stall of the server
//! counts for every request that it delays. Each has a thread, so that it does not wait for the nodes.

use std::fmt;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};
use serde_json::json;
use tokio::task::{JoinSet, LocalSet};
use tokio_util::sync::CancellationToken;

use crate::client::{Access, Client, Verb, next_chunk};
use crate::meter;

const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";
/// The number of ConfigMaps of each client. With several, its writes do not conflict.
const OBJECTS: usize = 256;
const QUIET_RATE: f64 = 50.0;
const FLOOD_CONNECTIONS: usize = 16;
const FLOOD_IN_FLIGHT_MAX: usize = FLOOD_CONNECTIONS * 200;
/// The requests in flight with which the server's capacity is measured.
const CAPACITY_IN_FLIGHT: usize = 64;
const TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, Debug)]
pub enum Load {
    /// Alternately reads and patches a ConfigMap of 1 KB.
    Quiet,
    /// Patches ConfigMaps of 1 KB.
    Writes,
    /// Lists 100 pods.
    Lists,
}

impl Load {
    fn request(self, number: usize) -> (Verb, String, String) {
        let patch = || format!(r#"{{"data":{{"changed":"{}"}}}}"#, rand::random::<u64>());
        let path = |owner: &str| format!("{CONFIG_MAPS}/{owner}-{}", number % OBJECTS);
        match self {
            Self::Quiet if number % 2 == 1 => (Verb::Get, path("quiet"), String::new()),
            Self::Quiet => (Verb::MergePatch, path("quiet"), patch()),
            Self::Writes => (Verb::MergePatch, path("flood"), patch()),
            Self::Lists => (Verb::Get, "/api/v1/pods?limit=100".to_owned(), String::new()),
        }
    }
}

/// Creates the ConfigMaps of the `quiet` or the `flood` client.
pub async fn prepare(admin: &Client, owner: &str) -> Result<()> {
    let create = |number| {
        let object = json!({"apiVersion": "v1", "kind": "ConfigMap",
            "metadata": {"name": format!("{owner}-{number}")}, "data": {"text": "x".repeat(1000)}});
        admin.create(CONFIG_MAPS, object)
    };
    futures::future::try_join_all((0..OBJECTS).map(create)).await.map(drop)
}

/// Whether the control plane completes a write now.
pub async fn can_write(client: &Client) -> bool {
    let (verb, path, body) = Load::Quiet.request(0);
    client.expect(verb, &path, &body).await.is_ok()
}

#[derive(Default)]
pub struct Outcome {
    /// Of all requests, whatever their result.
    pub latencies: Vec<Duration>,
    pub served: usize,
    /// The number of 429 responses.
    pub rejected: usize,
    pub failed: usize,
    pub seconds: f64,
}

impl Outcome {
    pub fn percentile(&self, quantile: f64) -> f64 {
        meter::percentile(&mut self.latencies.clone(), quantile)
    }

    fn add(&mut self, (code, latency): (Option<u16>, Duration)) {
        self.latencies.push(latency);
        match code {
            Some(200) => self.served += 1,
            Some(429) => self.rejected += 1,
            _ => self.failed += 1,
        }
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (median, tail) = (self.percentile(0.5), self.percentile(0.99));
        let (count, lost) = (self.latencies.len(), self.rejected + self.failed);
        write!(out, "p50 {median:.1} ms, p99 {tail:.1} ms ({count} calls, {lost} not served)")
    }
}

/// A client that sends until it is finished or dropped.
pub struct User {
    stop: tokio_util::sync::DropGuard,
    outcome: tokio::sync::oneshot::Receiver<Result<Outcome>>,
}

impl User {
    pub fn quiet(access: Access) -> Self {
        Self::start(access, Load::Quiet, 1, Some(QUIET_RATE))
    }

    /// Without a `rate`, it sends as fast as the server answers.
    pub fn flood(access: Access, load: Load, rate: Option<f64>) -> Self {
        Self::start(access, load, FLOOD_CONNECTIONS, rate)
    }

    fn start(access: Access, load: Load, connections: usize, rate: Option<f64>) -> Self {
        let (stop, (sender, outcome)) = (CancellationToken::new(), tokio::sync::oneshot::channel());
        let stopped = stop.clone();
        std::thread::spawn(move || {
            // The flood stands for another machine. On Linux, this lowers only the thread's priority.
            if !matches!(load, Load::Quiet) {
                let _ = rustix::process::setpriority_process(None, 19);
            }
            let sending = send(access, load, connections, rate, stopped);
            sender.send(run_on_this_thread(sending)).is_ok()
        });
        Self { stop: stop.drop_guard(), outcome }
    }

    /// Stops sending, and waits for the requests in flight.
    pub async fn finish(self) -> Result<Outcome> {
        drop(self.stop);
        self.outcome.await.map_err(|_| anyhow!("a client's thread has panicked"))?
    }
}

/// Runs `work` in a runtime of its own. The tasks that it spawns end with it.
pub fn run_on_this_thread<T>(work: impl Future<Output = Result<T>>) -> Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    LocalSet::new().block_on(&runtime, work)
}

async fn send(
    access: Access,
    load: Load,
    connections: usize,
    rate: Option<f64>,
    stop: CancellationToken,
) -> Result<Outcome> {
    let clients: Vec<_> = (0..connections).map(|_| Client::new(access.clone())).collect();
    for client in &clients {
        client.get("/version").await?;
    }
    let (mut outcome, mut calls, began) = (Outcome::default(), JoinSet::new(), Instant::now());
    let in_flight_max = if rate.is_some() { FLOOD_IN_FLIGHT_MAX } else { CAPACITY_IN_FLIGHT };
    let mut sent = 0;
    loop {
        let due = began + Duration::from_secs_f64(rate.map_or(0.0, |rate| sent as f64 / rate));
        let turn = async {
            if due > Instant::now() {
                tokio::time::sleep_until(due.into()).await;
            }
        };
        tokio::select! {
            biased;
            () = stop.cancelled() => break,
            Some(call) = calls.join_next() => outcome.add(call?),
            () = turn, if calls.len() < in_flight_max => {
                let client = clients[sent % connections].clone();
                calls.spawn_local(async move { timed_call(&client, load, sent).await });
                sent += 1;
            }
        }
    }
    while let Some(call) = calls.join_next().await {
        outcome.add(call?);
    }
    outcome.seconds = began.elapsed().as_secs_f64();
    Ok(outcome)
}

async fn timed_call(client: &Client, load: Load, number: usize) -> (Option<u16>, Duration) {
    let ((verb, path, body), began) = (load.request(number), Instant::now());
    let exchange = async {
        let mut response = client.open(verb, &path, &body).await?;
        while next_chunk(response.body_mut()).await?.is_some() {}
        anyhow::Ok(response.status().as_u16())
    };
    (tokio::time::timeout(TIMEOUT, exchange).await.ok().and_then(Result::ok), began.elapsed())
}
