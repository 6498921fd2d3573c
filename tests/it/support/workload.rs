//! Clients that write, count and watch through several masters while these suffer, and a verdict on
//! what they were told.
//!
//! What is checked, whatever happened to the masters:
//! - each object whose creation was acknowledged is there in the end, on every master;
//! - a counter is never read lower than the highest value that was acknowledged before the read
//!   began, and counts each acknowledged step once;
//! - every watch, resumed wherever it broke, has seen each object come exactly once and in the order
//!   of revisions, and all watches have seen the same.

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

const NAMESPACE: &str = "default";
const COUNTER: &str = "counter";
/// Between two attempts at a master that does not answer.
const PAUSE: Duration = Duration::from_millis(20);
/// How long one request may take; its outcome is unknown then.
const REQUEST_MAX: Duration = Duration::from_secs(10);
/// Between two writes of a client: faults are to meet all sorts of moments, not a full queue.
const PACE: Duration = Duration::from_millis(5);

fn maps() -> Gvr {
    Gvr::new("", "v1", "configmaps")
}

fn late(_: tokio::time::error::Elapsed) -> Status {
    Status::timeout("the test's own")
}

/// What the clients share with who torments the masters.
#[derive(Default)]
pub struct Shared {
    /// Objects that each master has acknowledged.
    pub written: Vec<AtomicUsize>,
    /// The longest time for which each master acknowledged nothing, in milliseconds.
    pub longest: Vec<AtomicU64>,
    over: AtomicBool,
    /// The highest acknowledged value of the counter.
    highest: AtomicU64,
    /// Steps of the counter: acknowledged, and perhaps done.
    steps: (AtomicU64, AtomicU64),
    faults: Mutex<Vec<String>>,
}

impl Shared {
    /// For so many masters.
    pub fn new(masters: usize) -> Arc<Self> {
        let mut this = Self::default();
        this.written.resize_with(masters, AtomicUsize::default);
        this.longest.resize_with(masters, AtomicU64::default);
        Arc::new(this)
    }

    /// No more writes; the watches are read to their end.
    pub fn finish(&self) {
        self.over.store(true, Ordering::SeqCst);
    }

    fn is_over(&self) -> bool {
        self.over.load(Ordering::SeqCst)
    }

    fn fault(&self, what: String) {
        println!("FAULT: {what}");
        self.faults.lock().push(what);
    }
}

/// Runs the clients until [`Shared::finish`]; gives what they hold against the masters.
pub fn run(accesses: &[Access], shared: &Arc<Shared>) -> Vec<String> {
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    let runtime = runtime.worker_threads(2).enable_all().build().unwrap();
    runtime.block_on(async {
        let tasks = Tasks::new();
        let clients: Vec<Http> = accesses
            .iter()
            .map(|access| Http::new(access, "workload", tasks.clone()).unwrap())
            .collect();
        let start = begin(&clients[0]).await;
        let write = clients.iter().enumerate().map(|(at, http)| write(at, http, shared));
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
        let (seen, ()) = futures::future::join(futures::future::join_all(watch), work).await;
        let mut lists = Vec::new();
        for http in &clients {
            lists.push(until_ok(|| list(http)).await.1);
        }
        judge(shared, &lists, &seen);
        // Their idle connections would be waited for.
        drop(clients);
        tasks.shutdown().await;
    });
    std::mem::take(&mut *shared.faults.lock())
}

async fn until_ok<T, F: Future<Output = Result<T, Status>>>(ask: impl Fn() -> F) -> T {
    loop {
        match tokio::time::timeout(REQUEST_MAX, ask()).await {
            Ok(Ok(answer)) => return answer,
            _ => tokio::time::sleep(PAUSE).await,
        }
    }
}

/// Makes the counter; gives the revision behind which everything counts.
async fn begin(http: &Http) -> u64 {
    let map = json!({"metadata": {"name": COUNTER, "namespace": NAMESPACE}, "data": {"n": "0"}});
    let target = Target::all(&maps(), NAMESPACE);
    let made = http.create(&target, map, &WriteOptions::default()).await.unwrap();
    meta::resource_version(&made).parse().unwrap()
}

/// The revision and the names of all maps of the workload.
async fn list(http: &Http) -> Result<(u64, Vec<String>), Status> {
    let list = http.list(&Target::all(&maps(), NAMESPACE), &ListOptions::default()).await?;
    let read = |item: &bytes::Bytes| -> Value { serde_json::from_slice(item).unwrap() };
    let names = list.items.iter().map(|item| meta::name(&read(item)).to_owned());
    Ok((list.resource_version, names.filter(|name| name.starts_with("w-")).collect()))
}

/// Creates one object after the other; each is tried until it is known to be there.
async fn write(at: usize, http: &Http, shared: &Shared) {
    let target = Target::all(&maps(), NAMESPACE);
    let mut last = Instant::now();
    while !shared.is_over() {
        let number = shared.written[at].load(Ordering::SeqCst);
        let map = json!({"metadata": {"name": format!("w-{at}-{number:06}"),
            "namespace": NAMESPACE}, "data": {"by": at.to_string()}});
        let options = WriteOptions::default();
        let made = tokio::time::timeout(REQUEST_MAX, http.create(&target, map, &options)).await;
        match made.map_err(late).flatten() {
            Err(status) if !status.is_already_exists() => tokio::time::sleep(PAUSE).await,
            _ => {
                let gap = last.elapsed().as_millis() as u64;
                shared.longest[at].fetch_max(gap, Ordering::SeqCst);
                last = Instant::now();
                shared.written[at].fetch_add(1, Ordering::SeqCst);
                tokio::time::sleep(PACE).await;
            }
        }
    }
}

/// Counts on with what it has read, as long as nobody else did.
async fn count(http: &Http, shared: &Shared) {
    let target = Target::object(&maps(), NAMESPACE, COUNTER);
    let value = |map: &Value| -> u64 { map["data"]["n"].as_str().unwrap().parse().unwrap() };
    while !shared.is_over() {
        let floor = shared.highest.load(Ordering::SeqCst);
        let read = tokio::time::timeout(REQUEST_MAX, http.get(&target)).await;
        let Ok(mut map) = read.map_err(late).flatten() else {
            tokio::time::sleep(PAUSE).await;
            continue;
        };
        let now = value(&map);
        if now < floor {
            shared.fault(format!("a read gave {now} when {floor} was acknowledged before"));
        }
        map["data"]["n"] = json!((now + 1).to_string());
        let options = WriteOptions::default();
        let put = tokio::time::timeout(REQUEST_MAX, http.update(&target, map, &options)).await;
        match put.map_err(late).flatten() {
            Ok(map) => {
                shared.highest.fetch_max(value(&map), Ordering::SeqCst);
                shared.steps.0.fetch_add(1, Ordering::SeqCst);
            }
            Err(status) if status.is_conflict() => {}
            Err(_) => {
                shared.steps.1.fetch_add(1, Ordering::SeqCst);
            }
        }
        tokio::time::sleep(PACE).await;
    }
}

/// Each change as a watch told it: revision and name.
type Seen = Vec<(u64, String)>;

/// Follows all maps from `start` up to the revision `end`, once that is known.
async fn watch(http: &Http, start: u64, end: &AtomicU64, shared: &Shared) -> Seen {
    let mut seen: Seen = Vec::new();
    let mut reached = start;
    while reached < end.load(Ordering::SeqCst) {
        let options = ListOptions {
            resource_version: reached.to_string(),
            allow_bookmarks: true,
            // It ends often, so that the end is noticed and resuming is tried.
            timeout_seconds: 3,
            ..ListOptions::default()
        };
        let target = Target::all(&maps(), NAMESPACE);
        let opened = http.watch(&target, &options);
        let Ok(mut events) =
            tokio::time::timeout(REQUEST_MAX, opened).await.map_err(late).flatten()
        else {
            tokio::time::sleep(PAUSE).await;
            continue;
        };
        while let Ok(Some(event)) = tokio::time::timeout(REQUEST_MAX, events.next()).await {
            let bytes = match event {
                Ok(WatchEvent::Bookmark { resource_version, .. }) => {
                    reached = reached.max(resource_version);
                    continue;
                }
                Ok(WatchEvent::Added(bytes) | WatchEvent::Modified(bytes)) => bytes,
                Ok(WatchEvent::Deleted(_)) => continue,
                Err(status) if status.is_expired() => {
                    shared.fault(format!("a watch lost its place at {reached}: {status}"));
                    return seen;
                }
                Err(_) => break,
            };
            let map: Value = serde_json::from_slice(&bytes).unwrap();
            let revision = meta::resource_version(&map).parse().unwrap();
            if revision <= reached {
                shared.fault(format!("a watch behind {reached} was told of {revision}"));
            }
            reached = revision;
            seen.push((revision, meta::name(&map).to_owned()));
        }
    }
    let end = end.load(Ordering::SeqCst);
    seen.retain(|(revision, _)| *revision <= end);
    seen
}

fn judge(shared: &Shared, lists: &[Vec<String>], seen: &[Seen]) {
    let (done, unsure) = (&shared.steps.0, &shared.steps.1);
    let (done, unsure) = (done.load(Ordering::SeqCst), unsure.load(Ordering::SeqCst));
    let highest = shared.highest.load(Ordering::SeqCst);
    if highest < done || highest > done + unsure {
        shared.fault(format!("the counter says {highest} after {done} steps and {unsure} unsure"));
    }
    let mut written = Vec::new();
    for (at, count) in shared.written.iter().enumerate() {
        written.extend((0..count.load(Ordering::SeqCst)).map(|n| format!("w-{at}-{n:06}")));
    }
    written.sort();
    for (at, list) in lists.iter().enumerate() {
        let list: HashSet<&String> = list.iter().collect();
        let missing: Vec<_> = written.iter().filter(|name| !list.contains(name)).collect();
        if !missing.is_empty() {
            shared.fault(format!("master {at} has lost {} objects: {missing:?}", missing.len()));
        }
    }
    for (at, events) in seen.iter().enumerate() {
        if *events != seen[0] {
            shared.fault(format!("watch {at} has seen something else than watch 0"));
        }
        let mut times: BTreeMap<&str, usize> = BTreeMap::new();
        for (_, name) in events {
            *times.entry(name).or_default() += 1;
        }
        let wrong = written.iter().filter(|name| times.get(name.as_str()) != Some(&1));
        let wrong: Vec<_> = wrong.collect();
        if !wrong.is_empty() {
            shared.fault(format!("watch {at} has not seen once: {wrong:?}"));
        }
    }
    println!("{} objects, {done} steps ({unsure} unsure)", written.len());
}
