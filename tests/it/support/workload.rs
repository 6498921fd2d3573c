//! A workload that writes and watches through several masters during fault injection, and checks the
//! results.
//!
//! These invariants must hold:
//! - Every acknowledged object exists on every master at the end.
//! - A read of the counter is never lower than a value acknowledged before the read began, and each
//!   acknowledged increment counts exactly once.
//! - Every watch, resumed after each disconnect, sees each creation exactly once and in revision order,
//!   and all watches see the same events.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use clusterd::client::http::Http;
use clusterd::client::kubeconfig::Access;
use clusterd::client::{Client, ListOptions, Target, WatchEvent, WriteOptions};
use clusterd::object::{Gvr, Status, Value, meta};
use clusterd::stdx::tasks::Tasks;
use futures::StreamExt;
use parking_lot::Mutex;
use serde_json::json;
use tokio_util::sync::{CancellationToken, DropGuard};

const NAMESPACE: &str = "default";
const COUNTER: &str = "counter";
/// The delay before retrying a failed request.
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// The timeout of one request. After it, the outcome is unknown.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The delay between a client's writes, so that faults hit varied states instead of a saturated queue.
const WRITE_INTERVAL: Duration = Duration::from_millis(5);

fn config_maps() -> Gvr {
    Gvr::new("", "v1", "configmaps")
}

fn timed_out(_: tokio::time::error::Elapsed) -> Status {
    Status::timeout("client-side timeout")
}

/// State shared between the workload and the fault injector.
#[derive(Default)]
pub struct Shared {
    /// The number of objects acknowledged by each master.
    pub written: Vec<AtomicUsize>,
    /// The longest gap between acknowledged writes on each master, in milliseconds.
    pub longest_gap: Vec<AtomicU64>,
    finished: AtomicBool,
    aborted: CancellationToken,
    /// The highest acknowledged value of the counter.
    highest: AtomicU64,
    /// Counter increments that were acknowledged, and those with an unknown outcome.
    increments: (AtomicU64, AtomicU64),
    violations: Mutex<Vec<String>>,
}

impl Shared {
    /// Creates the state for this number of masters.
    pub fn new(masters: usize) -> Arc<Self> {
        let mut this = Self::default();
        this.written.resize_with(masters, AtomicUsize::default);
        this.longest_gap.resize_with(masters, AtomicU64::default);
        Arc::new(this)
    }

    /// Stops the writers. The watches continue until they have caught up.
    pub fn finish(&self) {
        self.finished.store(true, Ordering::SeqCst);
    }

    /// Returns a guard that ends the clients. After a panic they would otherwise wait for the stopped
    /// masters forever, and the test would hang instead of failing.
    pub fn abort_on_drop(&self) -> DropGuard {
        self.aborted.clone().drop_guard()
    }

    fn is_finished(&self) -> bool {
        self.finished.load(Ordering::SeqCst)
    }

    fn report_violation(&self, what: String) {
        println!("VIOLATION: {what}");
        self.violations.lock().push(what);
    }
}

/// Runs the clients until [`Shared::finish`] and returns the invariant violations.
pub fn run(accesses: &[Access], shared: &Arc<Shared>) -> Vec<String> {
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    let runtime = runtime.worker_threads(2).enable_all().build().unwrap();
    runtime.block_on(shared.aborted.run_until_cancelled(async {
        let tasks = Tasks::new();
        let clients: Vec<Http> = accesses
            .iter()
            .map(|access| Http::new(access, "workload", tasks.clone()).unwrap())
            .collect();
        let start = create_counter(&clients[0]).await;
        let write = clients.iter().enumerate().map(|(index, http)| write(index, http, shared));
        let count = clients.iter().map(|http| count(http, shared));
        let end = Arc::new(AtomicU64::new(u64::MAX));
        let watch = clients.iter().map(|http| watch(http, start, &end, shared));
        let work = async {
            futures::future::join(
                futures::future::join_all(write),
                futures::future::join_all(count),
            )
            .await;
            let last = until_ok(|| list(&clients[0])).await.0;
            end.store(last, Ordering::SeqCst);
        };
        let (observed, ()) = futures::future::join(futures::future::join_all(watch), work).await;
        let mut lists = Vec::new();
        for http in &clients {
            lists.push(until_ok(|| list(http)).await.1);
        }
        check_invariants(shared, &lists, &observed);
        // Close idle connections, which would delay the shutdown.
        drop(clients);
        tasks.shutdown().await;
    }));
    std::mem::take(&mut *shared.violations.lock())
}

async fn until_ok<T, F: Future<Output = Result<T, Status>>>(request: impl Fn() -> F) -> T {
    loop {
        match tokio::time::timeout(REQUEST_TIMEOUT, request()).await {
            Ok(Ok(response)) => return response,
            _ => tokio::time::sleep(RETRY_DELAY).await,
        }
    }
}

/// Creates the counter and returns its revision, from which the watches start.
async fn create_counter(http: &Http) -> u64 {
    let map = json!({"metadata": {"name": COUNTER, "namespace": NAMESPACE}, "data": {"n": "0"}});
    let target = Target::all(&config_maps(), NAMESPACE);
    let created = http.create(&target, map, &WriteOptions::default()).await.unwrap();
    meta::resource_version(&created).parse().unwrap()
}

/// Lists the workload's ConfigMaps. Returns the revision and their names.
async fn list(http: &Http) -> Result<(u64, Vec<String>), Status> {
    let list = http.list(&Target::all(&config_maps(), NAMESPACE), &ListOptions::default()).await?;
    let read = |item: &bytes::Bytes| -> Value { serde_json::from_slice(item).unwrap() };
    let names = list.items.iter().map(|item| meta::name(&read(item)).to_owned());
    Ok((list.resource_version, names.filter(|name| name.starts_with("w-")).collect()))
}

/// Creates objects sequentially, retrying each until it is known to exist.
async fn write(index: usize, http: &Http, shared: &Shared) {
    let target = Target::all(&config_maps(), NAMESPACE);
    let mut last = Instant::now();
    while !shared.is_finished() {
        let number = shared.written[index].load(Ordering::SeqCst);
        let map = json!({"metadata": {"name": format!("w-{index}-{number:06}"),
            "namespace": NAMESPACE}, "data": {"by": index.to_string()}});
        let options = WriteOptions::default();
        let created =
            tokio::time::timeout(REQUEST_TIMEOUT, http.create(&target, map, &options)).await;
        match created.map_err(timed_out).flatten() {
            Err(status) if !status.is_already_exists() => tokio::time::sleep(RETRY_DELAY).await,
            _ => {
                let gap = last.elapsed().as_millis() as u64;
                shared.longest_gap[index].fetch_max(gap, Ordering::SeqCst);
                last = Instant::now();
                shared.written[index].fetch_add(1, Ordering::SeqCst);
                tokio::time::sleep(WRITE_INTERVAL).await;
            }
        }
    }
}

/// Increments the counter with optimistic concurrency.
async fn count(http: &Http, shared: &Shared) {
    let target = Target::object(&config_maps(), NAMESPACE, COUNTER);
    let value = |map: &Value| -> u64 { map["data"]["n"].as_str().unwrap().parse().unwrap() };
    while !shared.is_finished() {
        let floor = shared.highest.load(Ordering::SeqCst);
        let read = tokio::time::timeout(REQUEST_TIMEOUT, http.get(&target)).await;
        let Ok(mut map) = read.map_err(timed_out).flatten() else {
            tokio::time::sleep(RETRY_DELAY).await;
            continue;
        };
        let current = value(&map);
        if current < floor {
            shared.report_violation(format!(
                "stale read: got {current} after {floor} was acknowledged"
            ));
        }
        map["data"]["n"] = json!((current + 1).to_string());
        let options = WriteOptions::default();
        let put = tokio::time::timeout(REQUEST_TIMEOUT, http.update(&target, map, &options)).await;
        match put.map_err(timed_out).flatten() {
            Ok(map) => {
                shared.highest.fetch_max(value(&map), Ordering::SeqCst);
                shared.increments.0.fetch_add(1, Ordering::SeqCst);
            }
            Err(status) if status.is_conflict() => {}
            Err(_) => {
                shared.increments.1.fetch_add(1, Ordering::SeqCst);
            }
        }
        tokio::time::sleep(WRITE_INTERVAL).await;
    }
}

/// The revision and object name of each watch event.
type WatchLog = Vec<(u64, String)>;

/// Watches all ConfigMaps from `start` until revision `end`, which is set when the writers finish.
async fn watch(http: &Http, start: u64, end: &AtomicU64, shared: &Shared) -> WatchLog {
    let mut observed: WatchLog = Vec::new();
    let mut reached = start;
    while reached < end.load(Ordering::SeqCst) {
        let options = ListOptions {
            resource_version: reached.to_string(),
            allow_bookmarks: true,
            // A short timeout exercises resumption and lets the loop notice `end`.
            timeout_seconds: 3,
            ..ListOptions::default()
        };
        let target = Target::all(&config_maps(), NAMESPACE);
        let opened = http.watch(&target, &options);
        let Ok(mut events) =
            tokio::time::timeout(REQUEST_TIMEOUT, opened).await.map_err(timed_out).flatten()
        else {
            tokio::time::sleep(RETRY_DELAY).await;
            continue;
        };
        while let Ok(Some(event)) = tokio::time::timeout(REQUEST_TIMEOUT, events.next()).await {
            let bytes = match event {
                Ok(WatchEvent::Bookmark { resource_version, .. }) => {
                    reached = reached.max(resource_version);
                    continue;
                }
                Ok(WatchEvent::Added(bytes) | WatchEvent::Modified(bytes)) => bytes,
                Ok(WatchEvent::Deleted(_)) => continue,
                Err(status) if status.is_expired() => {
                    shared.report_violation(format!("watch expired at {reached}: {status}"));
                    return observed;
                }
                Err(_) => break,
            };
            let map: Value = serde_json::from_slice(&bytes).unwrap();
            let revision = meta::resource_version(&map).parse().unwrap();
            if revision <= reached {
                shared.report_violation(format!(
                    "watch delivered revision {revision} after {reached}"
                ));
            }
            reached = revision;
            observed.push((revision, meta::name(&map).to_owned()));
        }
    }
    let end = end.load(Ordering::SeqCst);
    observed.retain(|(revision, _)| *revision <= end);
    observed
}

fn check_invariants(shared: &Shared, lists: &[Vec<String>], observed: &[WatchLog]) {
    let (acknowledged, unknown) = (&shared.increments.0, &shared.increments.1);
    let (acknowledged, unknown) =
        (acknowledged.load(Ordering::SeqCst), unknown.load(Ordering::SeqCst));
    let highest = shared.highest.load(Ordering::SeqCst);
    if highest < acknowledged || highest > acknowledged + unknown {
        shared.report_violation(format!("counter is {highest} after {acknowledged} acknowledged and {unknown} unknown increments"));
    }
    let mut written = Vec::new();
    for (index, count) in shared.written.iter().enumerate() {
        written.extend((0..count.load(Ordering::SeqCst)).map(|n| format!("w-{index}-{n:06}")));
    }
    written.sort();
    for (index, list) in lists.iter().enumerate() {
        let list: HashSet<&String> = list.iter().collect();
        let missing: Vec<_> = written.iter().filter(|name| !list.contains(name)).collect();
        if !missing.is_empty() {
            shared.report_violation(format!(
                "master {index} has lost {} objects: {missing:?}",
                missing.len()
            ));
        }
    }
    for (index, events) in observed.iter().enumerate() {
        if *events != observed[0] {
            shared.report_violation(format!("watch {index} differs from watch 0"));
        }
        let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
        for (_, name) in events {
            *counts.entry(name).or_default() += 1;
        }
        let wrong = written.iter().filter(|name| counts.get(name.as_str()) != Some(&1));
        let wrong: Vec<_> = wrong.collect();
        if !wrong.is_empty() {
            shared.report_violation(format!("watch {index} missed or repeated: {wrong:?}"));
        }
    }
    println!("{} objects, {acknowledged} increments ({unknown} unknown)", written.len());
}
