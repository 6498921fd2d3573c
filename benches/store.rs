//! Measures store writes per second for 1 to 1,000 clients, next to a plain fdatasync loop.
//!
//! The disk limits a single client, so the ratio is more meaningful than the absolute rate. Measurements
//! are interleaved, and each value is the median of the rounds. Run `cargo bench --bench store`.

use std::fs::File;
use std::io::Write;
use std::path::Path;
use std::time::{Duration, Instant};

use tikv_jemallocator::Jemalloc;

use clusterd::stdx::tasks::Tasks;
use clusterd::store::{Config, Keyspace, Op, Store, Txn};

/// The same allocator as the executable, so that memory use is comparable.
#[global_allocator]
static ALLOCATOR: Jemalloc = Jemalloc;

const VALUE_BYTES: usize = 1024;
const ROUND: Duration = Duration::from_secs(1);
const ROUNDS: usize = 3;
/// Long enough for the store to detect that it is idle.
const IDLE: Duration = Duration::from_secs(12);
const KEYS: usize = 10_000;
const CLIENTS: [usize; 4] = [1, 64, 256, 1000];

/// Operations per second, and the 50th and 99th percentile latency.
type Row = (f64, Duration, Duration);

fn row(mut times: Vec<Duration>, elapsed: Duration) -> Row {
    times.sort();
    let at = |share: f64| times[((times.len() - 1) as f64 * share) as usize];
    (times.len() as f64 / elapsed.as_secs_f64(), at(0.5), at(0.99))
}

fn fdatasync(dir: &Path) -> Row {
    let mut file = File::create(dir.join("bare")).expect("file");
    let value = vec![b'x'; VALUE_BYTES];
    let (start, mut times) = (Instant::now(), Vec::new());
    while start.elapsed() < ROUND {
        let started = Instant::now();
        file.write_all(&value).expect("write");
        file.sync_data().expect("sync");
        times.push(started.elapsed());
    }
    row(times, start.elapsed())
}

async fn writes(store: &Store, clients: usize) -> Row {
    let (start, tasks) = (Instant::now(), Tasks::new());
    let (done, mut all) = tokio::sync::mpsc::channel(clients);
    for client in 0..clients {
        let (store, done) = (store.clone(), done.clone());
        tasks.spawn_once("client", async move {
            let mut times = Vec::new();
            while start.elapsed() < ROUND {
                let key = format!("/registry/pods/{:06}", (client * 7919 + times.len()) % KEYS);
                let value = vec![b'x'; VALUE_BYTES];
                let op = Op::Put {
                    key: key.into(),
                    value: value.into(),
                    slot: Some(9),
                    expires_at_ms: None,
                };
                let started = Instant::now();
                store.txn(Txn::new(Keyspace::Kubernetes).then(op)).await.expect("write");
                times.push(started.elapsed());
            }
            let _ = done.send(times).await;
        });
    }
    drop(done);
    let mut times = Vec::new();
    while let Some(more) = all.recv().await {
        times.extend(more);
    }
    row(times, start.elapsed())
}

fn resident_mb() -> u64 {
    let pages = std::fs::read_to_string("/proc/self/statm").unwrap_or_default();
    let pages = pages.split(' ').nth(1).and_then(|pages| pages.parse::<u64>().ok());
    pages.unwrap_or(0) * 4096 / 1024 / 1024
}

/// Returns the CPU time of all threads so far.
fn cpu_time() -> Duration {
    let tasks = std::fs::read_dir("/proc/self/task").into_iter().flatten().flatten();
    let spent = tasks.filter_map(|task| {
        let text = std::fs::read_to_string(task.path().join("schedstat")).ok()?;
        text.split(' ').next()?.parse::<u64>().ok()
    });
    Duration::from_nanos(spent.sum())
}

/// Prints an idle store's resident memory and CPU use.
async fn idle(when: &str) {
    let (started, before) = (Instant::now(), cpu_time());
    tokio::time::sleep(IDLE).await;
    let share = (cpu_time() - before).as_secs_f64() / started.elapsed().as_secs_f64();
    println!("idle {when}: {} MB resident, {:.2} % of a core", resident_mb(), share * 100.0);
}

fn main() {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .expect("runtime");
    runtime.block_on(async {
        let dir = tempfile::tempdir().expect("dir");
        let tasks = Tasks::new();
        let started = Instant::now();
        let store = Store::open(Config::new(dir.path().join("store")), &tasks).await.expect("open");
        println!("open {:?}", started.elapsed());
        idle("and empty").await;
        let mut rows = vec![Vec::new(); CLIENTS.len() + 1];
        for _ in 0..ROUNDS {
            rows[0].push(fdatasync(dir.path()));
            for (at, clients) in CLIENTS.into_iter().enumerate() {
                rows[at + 1].push(writes(&store, clients).await);
            }
        }
        println!("{:>16} {:>12} {:>12} {:>12}", "", "per second", "p50", "p99");
        let names = ["fdatasync".to_owned()];
        let names = names.into_iter().chain(CLIENTS.map(|clients| format!("{clients} clients")));
        for (name, mut row) in names.zip(rows) {
            row.sort_by(|left, right| left.0.total_cmp(&right.0));
            let (rate, p50, p99) = row[row.len() / 2];
            println!("{name:>16} {rate:>12.0} {p50:>12.1?} {p99:>12.1?}");
        }
        println!("{} MB resident, {:?}", resident_mb(), store.stats());
        idle("after load").await;
        let started = Instant::now();
        tasks.shutdown().await;
        drop(store);
        println!("closed in {:?}", started.elapsed());
        let (started, tasks) = (Instant::now(), Tasks::new());
        let store = Store::open(Config::new(dir.path().join("store")), &tasks).await.expect("open");
        println!("open again {:?}, {} keys", started.elapsed(), store.stats().keys);
        idle("when open again").await;
        tasks.shutdown().await;
    });
}
