//! Two clients beside the nodes: a quiet one that measures latency, and one that floods.
//!
//! Both send on a fixed schedule, whether or not earlier requests were answered, so a stall of the server
//! counts for every request that it delays. Each has a thread, so that it does not wait for the nodes. The
//! quiet client's thread has the highest priority, so that its latencies do not include its own wait for a
//! core. The flood's has the lowest, because it stands for another machine.

use std::fmt;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};
use serde_json::{Map, json};
use tokio::task::{JoinSet, LocalSet};
use tokio_util::sync::CancellationToken;

use crate::client::{Access, Client, Verb, next_chunk};
use crate::meter;

const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";
/// The number of ConfigMaps of each load. With several, its writes do not conflict.
const OBJECTS: usize = 256;
/// The number of keys in a large ConfigMap.
const LARGE_KEYS: usize = 1000;
/// A little less than the servers allow.
const CONNECTION_REQUESTS_MAX: usize = 240;
const FLOOD_CONNECTIONS: std::ops::RangeInclusive<usize> = 16..=256;
/// A flood has enough connections for all requests of this time, because clusterd delays its 429s.
const FLOOD_SECONDS_IN_FLIGHT: f64 = 1.5;
/// A flood that is later than this leaves requests out, instead of sending them all at once.
const FLOOD_LATENESS_MAX: Duration = Duration::from_millis(100);
/// The requests in flight with which the server's capacity is measured.
const CAPACITY_IN_FLIGHT: usize = 64;
const TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, Debug, PartialEq, clap::ValueEnum)]
pub enum Load {
    /// Alternately reads and patches a ConfigMap of 1 KB
    #[value(skip)]
    Quiet,
    /// Patches ConfigMaps of 1 KB
    Writes,
    /// Patches ConfigMaps of 1,000 keys
    LargeWrites,
    /// Lists 500 pods, which is kubectl's page
    Lists,
}

impl Load {
    pub fn name(self) -> &'static str {
        match self {
            Self::Quiet => "quiet",
            Self::Writes => "writes",
            Self::LargeWrites => "large-writes",
            Self::Lists => "lists",
        }
    }

    fn request(self, number: usize) -> (Verb, String, String) {
        let path = || format!("{CONFIG_MAPS}/{}-{}", self.name(), number % OBJECTS);
        match self {
            Self::Lists => (Verb::Get, "/api/v1/pods?limit=500".to_owned(), String::new()),
            Self::Quiet if number % 2 == 1 => (Verb::Get, path(), String::new()),
            _ => {
                let patch = format!(r#"{{"data":{{"changed":"{}"}}}}"#, rand::random::<u64>());
                (Verb::MergePatch, path(), patch)
            }
        }
    }

    /// Creates the ConfigMaps that the load writes.
    pub async fn prepare(self, admin: &Client) -> Result<()> {
        let (keys, length) = match self {
            Self::Lists => return Ok(()),
            Self::LargeWrites => (LARGE_KEYS, 8),
            Self::Quiet | Self::Writes => (1, 1000),
        };
        let entry = |key| (format!("key-{key}"), "x".repeat(length).into());
        let data: Map<_, _> = (0..keys).map(entry).collect();
        let create = |number| {
            let object = json!({"apiVersion": "v1", "kind": "ConfigMap",
                "metadata": {"name": format!("{}-{number}", self.name())}, "data": data});
            admin.create(CONFIG_MAPS, object)
        };
        futures::future::try_join_all((0..OBJECTS).map(create)).await.map(drop)
    }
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
    /// How long after its time each request was sent. The timer's resolution is 1 ms.
    lateness: Vec<Duration>,
    /// The time to connect, before the first request.
    pub connecting: Duration,
    pub served: usize,
    /// The number of 429 responses.
    pub rejected: usize,
    pub failed: usize,
    /// The time of sending. Without a rate, it includes the wait for the last responses.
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
        let longest = self.percentile(1.0);
        let late = meter::percentile(&mut self.lateness.clone(), 0.99);
        write!(
            out,
            "p50 {median:.1} ms, p99 {tail:.1} ms, longest {longest:.0} ms ({count} calls, {lost} not \
             served, 99 % sent within {late:.1} ms)"
        )
    }
}

/// A client that sends until it is finished or dropped.
pub struct User {
    stop: tokio_util::sync::DropGuard,
    outcome: tokio::sync::oneshot::Receiver<Result<Outcome>>,
}

impl User {
    pub fn quiet(access: Access, rate: f64) -> Self {
        Self::start(access, Load::Quiet, 1, Some(rate))
    }

    /// Without a `rate`, it sends as fast as the server answers.
    pub fn flood(access: Access, load: Load, rate: Option<f64>) -> Self {
        let in_flight = (rate.unwrap_or(0.0) * FLOOD_SECONDS_IN_FLIGHT) as usize;
        let (fewest, most) = FLOOD_CONNECTIONS.into_inner();
        let connections = (fewest + in_flight / CONNECTION_REQUESTS_MAX).min(most);
        Self::start(access, load, connections, rate)
    }

    fn start(access: Access, load: Load, connections: usize, rate: Option<f64>) -> Self {
        let (stop, (sender, outcome)) = (CancellationToken::new(), tokio::sync::oneshot::channel());
        let stopped = stop.clone();
        std::thread::spawn(move || {
            // On Linux, this applies only to the thread.
            let niceness = if load == Load::Quiet { -20 } else { 19 };
            let _ = rustix::process::setpriority_process(None, niceness);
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
    let created = Instant::now();
    for client in &clients {
        client.get("/version").await?;
    }
    let (mut outcome, mut calls, began) = (Outcome::default(), JoinSet::new(), Instant::now());
    outcome.connecting = began - created;
    let in_flight_max = match rate {
        None => CAPACITY_IN_FLIGHT,
        Some(_) if load == Load::Quiet => usize::MAX,
        Some(_) => connections * CONNECTION_REQUESTS_MAX,
    };
    let interval = rate.map_or(Duration::ZERO, |rate| Duration::from_secs_f64(1.0 / rate));
    // The requests of one timer tick share a connection, and with it a packet.
    let batch = rate.map_or(1, |rate| (rate / 1000.0).ceil() as usize);
    let (mut sent, mut due) = (0, began);
    loop {
        let turn = async move {
            if due > Instant::now() {
                tokio::time::sleep_until(due.into()).await;
            }
        };
        tokio::select! {
            biased;
            () = stop.cancelled() => break,
            Some(call) = calls.join_next() => outcome.add(call?),
            () = turn, if calls.len() < in_flight_max => {
                let client = clients[sent / batch % connections].clone();
                calls.spawn_local(async move { timed_call(&client, load, sent).await });
                let lateness = due.elapsed();
                if load == Load::Quiet {
                    outcome.lateness.push(lateness);
                } else {
                    due += lateness.saturating_sub(FLOOD_LATENESS_MAX);
                }
                (sent, due) = (sent + 1, due + interval);
            }
        }
    }
    outcome.seconds = began.elapsed().as_secs_f64();
    while let Some(call) = calls.join_next().await {
        outcome.add(call?);
    }
    if rate.is_none() {
        outcome.seconds = began.elapsed().as_secs_f64();
    }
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
