//! Snapshots by themselves, on the master that leads.
//!
//! Why the time of the last one stands in the store: whoever leads next goes on from it, so a change
//! of leaders or a restart neither doubles a snapshot nor skips one. Why the place stands beside it,
//! and the first one there is taken at once: a place that does not work is told when it is set, not
//! at night. Why the master stands there too, if the place is a directory: it is one on each machine,
//! and a new leader's may be empty. Why the place is looked at as well: that directory may be one
//! that all share; and a store whose disk is full takes no note, so that a snapshot at each restart
//! would push out all that are older.

use std::path::PathBuf;
use std::time::Duration;

use jiff::Timestamp;
use jiff::tz::TimeZone;

use super::format::passphrase;
use super::source::Source;
use super::storage::Place;
use crate::api::pki::member::id_text;
use crate::object::schedule::Schedule;
use crate::object::time;
use crate::stdx::backoff::Backoff;
use crate::stdx::tasks::{RESTART, Tasks};
use crate::store::{Keyspace, Op, Store, Txn};

/// Where it stands when the last snapshot was taken and, behind a blank, where it went.
const LAST: &str = "snapshots/last";
/// A last snapshot that lies further in the future was taken by a clock that was wrong.
const CLOCK_SLACK: Duration = Duration::from_secs(3600);
/// Longest sleep before the wall clock is looked at again: it may jump.
const SLEEP_MAX: Duration = Duration::from_secs(60);
/// Pauses after failures: each attempt may read the whole store.
const RETRY: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(15 * 60));

/// What the flags ask for.
#[derive(Clone)]
pub struct Plan {
    /// When.
    pub schedule: Schedule,
    /// How many are kept.
    pub keep: usize,
    /// Where.
    pub place: Place,
    /// The same as it was given: another text is another place.
    pub address: String,
    /// The passphrase's file, read for each snapshot.
    pub passphrase_file: Option<PathBuf>,
}

/// Takes snapshots for as long as this master leads in `term`; the tasks end with that.
pub fn start(source: Source, plan: Plan, term: u64, tasks: &Tasks) {
    tasks.spawn_loop("snapshots", RESTART, move || {
        let (source, plan) = (source.clone(), plan.clone());
        async move { follow(&source, &plan, term).await }
    });
}

async fn follow(source: &Source, plan: &Plan, term: u64) -> anyhow::Result<()> {
    let (mut seen, mut failures) = (None, 0);
    loop {
        let now = source.clock.now();
        let last = newest(noted(&source.store, plan).into_iter().chain(seen), now);
        match wait(last, &plan.schedule, now) {
            Some(Duration::ZERO) => match renew(source, plan, term).await {
                Ok(taken_at) => (seen, failures) = (Some(taken_at), 0),
                Err(error) => {
                    failures += 1;
                    let pause = RETRY.delay(failures);
                    tracing::warn!(place = %plan.place, ?pause, "no snapshot was taken: {error:#}");
                    tokio::time::sleep(pause).await;
                }
            },
            Some(left) => tokio::time::sleep(left.min(SLEEP_MAX)).await,
            // A date that never comes, as "30 February".
            None => std::future::pending().await,
        }
    }
}

/// The plan's place as a note names it. The cluster belongs to it: the note may have come with a
/// restore, and what the original has put there is not ours.
fn place_of(store: &Store, plan: &Plan) -> String {
    let shared = format!("{} {}", store.cluster_id(), plan.address);
    match plan.place {
        Place::Directory(_) => format!("{} {shared}", id_text(store.member_id())),
        Place::Bucket(_) => shared,
    }
}

/// When the last snapshot went to the plan's place, as far as the store knows.
fn noted(store: &Store, plan: &Plan) -> Option<Timestamp> {
    let entry = store.view(Keyspace::Internal).get(LAST.as_bytes())?;
    read_note(std::str::from_utf8(&entry.value).ok()?, &place_of(store, plan))
}

fn read_note(note: &str, place: &str) -> Option<Timestamp> {
    let (taken_at, at) = note.split_once(' ')?;
    time::parse(taken_at).filter(|_| at == place)
}

/// The last of these times. One that lies in the future is of a clock that was wrong.
fn newest(times: impl IntoIterator<Item = Timestamp>, now: Timestamp) -> Option<Timestamp> {
    times.into_iter().filter(|time| *time <= now + CLOCK_SLACK).max()
}

/// How long until the next one is due.
fn wait(last: Option<Timestamp>, schedule: &Schedule, now: Timestamp) -> Option<Duration> {
    let Some(last) = last else { return Some(Duration::ZERO) };
    let due = schedule.next(last, &TimeZone::UTC)?;
    Some(Duration::try_from(due.duration_since(now)).unwrap_or(Duration::ZERO))
}

/// Takes a snapshot, unless the place has one that the store does not know of and that will do. Says
/// when it was taken.
async fn renew(source: &Source, plan: &Plan, term: u64) -> anyhow::Result<Timestamp> {
    let (cluster, now) = (source.store.cluster_id(), source.clock.now());
    // Who may write there and not list still gets snapshots.
    let there = plan.place.list().await.unwrap_or_else(|error| {
        let place = &plan.place;
        tracing::warn!(%place, "a snapshot is taken without a look at those there: {error:#}");
        Vec::new()
    });
    let there = there.into_iter().map(|(name, _)| name);
    let there = there.filter(|name| name.is_of(cluster) && !name.manual);
    match newest(there.map(|name| name.taken_at), now) {
        Some(last) if wait(Some(last), &plan.schedule, now) != Some(Duration::ZERO) => {
            tracing::info!(place = %plan.place, "the snapshot of {last} will do for now");
            Ok(last)
        }
        _ => take(source, plan, term).await,
    }
}

async fn take(source: &Source, plan: &Plan, term: u64) -> anyhow::Result<Timestamp> {
    let taken = source.take(false).await?;
    let (name, passphrase) = (taken.name.clone(), passphrase(plan.passphrase_file.as_deref())?);
    let write = move |out: &mut dyn std::io::Write| taken.write(out, passphrase.as_ref());
    plan.place.save(&name, Box::new(write)).await?;
    let note = format!("{} {}", time::seconds(name.taken_at), place_of(&source.store, plan));
    let txn = Txn::new(Keyspace::Internal).then(Op::put(LAST, note)).in_term(term);
    // From here on there is a snapshot, and another attempt would only double it.
    if let Err(error) = source.store.txn(txn).await {
        tracing::warn!(%name, "the store takes no note of a snapshot: {error}");
    }
    match plan.place.prune(plan.keep, Some(&name)).await {
        Ok(gone) => {
            tracing::info!(%name, place = %plan.place, pruned = gone.len(), "snapshot taken");
        }
        Err(error) => {
            tracing::warn!(%name, place = %plan.place, "snapshot taken, older ones stay: {error:#}");
        }
    }
    Ok(name.taken_at)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::pki::{Pki, tests::temporary};
    use crate::stdx::clock::SharedClock;
    use crate::store;
    use bytes::Bytes;
    use http::{Method, Request, Response};
    use http_body_util::{BodyExt, Full};
    use hyper::body::Incoming;
    use hyper::server::conn::http1;
    use hyper::service::service_fn;
    use hyper_util::rt::TokioIo;
    use std::path::Path;
    use std::sync::Arc;
    use tokio::net::TcpListener;

    fn at(text: &str) -> Timestamp {
        text.parse().unwrap()
    }

    #[test]
    fn the_next_one_follows_the_last_whatever_happened_since() {
        let schedule = Schedule::parse("@every 12h").unwrap();
        let now = at("2026-01-02T00:00:00Z");
        let hours = |hours: u64| Some(Duration::from_secs(hours * 3600));
        assert_eq!(wait(None, &schedule, now), hours(0));
        assert_eq!(wait(Some(at("2026-01-01T14:00:00Z")), &schedule, now), hours(2));
        assert_eq!(wait(Some(at("2026-01-01T02:00:00Z")), &schedule, now), hours(0));
        let never = Schedule::parse("0 0 30 2 *").unwrap();
        assert_eq!(wait(Some(now), &never, now), None);
        let (before, wrong) = (at("2026-01-01T14:00:00Z"), at("2027-01-01T00:00:00Z"));
        assert_eq!(newest([before, wrong], now), Some(before));
        assert_eq!(newest([wrong], now), None);
    }

    #[test]
    fn a_snapshot_counts_only_where_it_went() {
        let time = "2026-01-01T14:00:00Z";
        let note = format!("{time} s3://backups/a b");
        assert_eq!(read_note(&note, "s3://backups/a b"), Some(at(time)));
        assert_eq!(read_note(&note, "s3://bakcups/a b"), None);
        assert_eq!(read_note(time, "s3://backups/a b"), None);
    }

    /// A master and its plan to keep one snapshot every 12 hours. Its store takes writes, or has no
    /// room for any.
    async fn master(
        dir: &Path,
        clock: SharedClock,
        pki: Pki,
        has_room: bool,
        tasks: &Tasks,
    ) -> (Source, Plan) {
        let config = store::Config {
            disk_free_bytes_min: if has_room { 0 } else { u64::MAX / 2 },
            ballast_bytes: 0,
            ..store::Config::new(dir.join("store"))
        };
        let store = Store::open(config, tasks).await.unwrap();
        let settings = serde_json::json!({});
        let (pki, tls_san) = (Arc::new(pki), Vec::new());
        let source = Source { store, pki, settings, tls_san, config: None, clock };
        let address = dir.join("kept").display().to_string();
        let plan = Plan {
            schedule: Schedule::parse("@every 12h").unwrap(),
            keep: 1,
            place: Place::parse(&address).unwrap(),
            address,
            passphrase_file: None,
        };
        (source, plan)
    }

    #[tokio::test]
    async fn a_store_without_room_does_not_make_a_restart_double_snapshots() {
        let ((dir, clock, pki), tasks) = (temporary(), Tasks::new());
        let (source, plan) = master(dir.path(), clock.clone(), pki, false, &tasks).await;
        let term = source.store.leadership().borrow().term;
        let first = renew(&source, &plan, term).await.unwrap();
        assert_eq!(noted(&source.store, &plan), None);
        clock.advance(Duration::from_secs(3600));
        assert_eq!(renew(&source, &plan, term).await.unwrap(), first);
        clock.advance(Duration::from_secs(12 * 3600));
        let second = renew(&source, &plan, term).await.unwrap();
        assert!(second > first);
        // What is old goes all the same.
        let left = plan.place.list().await.unwrap();
        let left: Vec<Timestamp> = left.into_iter().map(|(name, _)| name.taken_at).collect();
        assert_eq!(left, [second]);
        tasks.shutdown().await;
    }

    /// The address of a bucket that takes everything and shows nothing.
    async fn write_only_bucket(dir: &Path, tasks: &Tasks) -> String {
        let credentials = dir.join("credentials");
        let text = "[default]\naws_access_key_id=id\naws_secret_access_key=secret\n";
        std::fs::write(&credentials, text).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = listener.local_addr().unwrap();
        let stop = tasks.stop_token();
        tasks.spawn_once("bucket", async move {
            while let Some(Ok((tcp, _))) = stop.run_until_cancelled(listener.accept()).await {
                let answer = service_fn(|request: Request<Incoming>| async move {
                    let code = if request.method() == Method::PUT { 200 } else { 403 };
                    let _ = request.into_body().collect().await;
                    Response::builder().status(code).body(Full::<Bytes>::default())
                });
                let _ = http1::Builder::new().serve_connection(TokioIo::new(tcp), answer).await;
            }
        });
        format!("s3://keep?endpoint=http://{endpoint}&credentials={}", credentials.display())
    }

    #[tokio::test]
    async fn a_place_that_shows_nothing_gets_snapshots_all_the_same() {
        let ((dir, clock, pki), tasks) = (temporary(), Tasks::new());
        let (source, mut plan) = master(dir.path(), clock, pki, true, &tasks).await;
        plan.address = write_only_bucket(dir.path(), &tasks).await;
        plan.place = Place::parse(&plan.address).unwrap();
        assert!(plan.place.list().await.is_err());
        let term = source.store.leadership().borrow().term;
        let taken_at = renew(&source, &plan, term).await.unwrap();
        assert_eq!(noted(&source.store, &plan), Some(taken_at));
        tasks.shutdown().await;
    }

    #[tokio::test]
    async fn the_store_knows_when_and_where() {
        let ((dir, clock, pki), tasks) = (temporary(), Tasks::new());
        let (source, plan) = master(dir.path(), clock, pki, true, &tasks).await;
        let term = source.store.leadership().borrow().term;
        let taken_at = renew(&source, &plan, term).await.unwrap();
        assert_eq!(noted(&source.store, &plan), Some(taken_at));
        let elsewhere = Plan { address: "elsewhere".to_owned(), ..plan };
        assert_eq!(noted(&source.store, &elsewhere), None);
        tasks.shutdown().await;
    }

    /// The store of another master, with what the first one has noted.
    async fn another(dir: &Path, first: &Store, cluster: &str, tasks: &Tasks) -> Store {
        let config = store::Config {
            node_id: first.member_id() + 1,
            cluster_id: cluster.to_owned(),
            disk_free_bytes_min: 0,
            ballast_bytes: 0,
            ..store::Config::new(dir.join("another"))
        };
        let store = Store::open(config, tasks).await.unwrap();
        let note = first.view(Keyspace::Internal).get(LAST.as_bytes()).unwrap().value.clone();
        store.txn(Txn::new(Keyspace::Internal).then(Op::put(LAST, note))).await.unwrap();
        store
    }

    #[tokio::test]
    async fn a_directory_is_each_masters_own_and_a_bucket_is_everybodys() {
        let ((dir, clock, pki), tasks) = (temporary(), Tasks::new());
        let (source, mut plan) = master(dir.path(), clock, pki, true, &tasks).await;
        let (first, cluster) = (&source.store, source.store.cluster_id());
        let term = first.leadership().borrow().term;
        renew(&source, &plan, term).await.unwrap();
        let second = another(dir.path(), first, cluster, &tasks).await;
        assert!(noted(first, &plan).is_some());
        assert_eq!(noted(&second, &plan), None);
        plan.place = Place::parse("s3://keep").unwrap();
        assert_eq!(place_of(first, &plan), place_of(&second, &plan));
        tasks.shutdown().await;
    }

    #[tokio::test]
    async fn a_restored_copy_and_the_original_leave_each_others_snapshots_alone() {
        let ((dir, clock, pki), tasks) = (temporary(), Tasks::new());
        let (original, plan) = master(dir.path(), clock.clone(), pki, true, &tasks).await;
        let term = |source: &Source| source.store.leadership().borrow().term;
        let first = renew(&original, &plan, term(&original)).await.unwrap();
        // It has the keys, the settings and the place; its id is its own.
        let store = another(dir.path(), &original.store, "copy", &tasks).await;
        let copy = Source { store, ..original.clone() };
        assert_eq!(noted(&copy.store, &plan), None);
        clock.advance(Duration::from_secs(3600));
        let second = renew(&copy, &plan, term(&copy)).await.unwrap();
        assert!(second > first, "what the original has there is no snapshot of the copy");
        let left = plan.place.list().await.unwrap();
        assert_eq!(left.len(), 2, "{left:?}");
        tasks.shutdown().await;
    }
}
