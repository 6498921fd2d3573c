//! A target, its status, and the loop that scrapes it.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::Shared;
use super::budgets::Account;
use super::duration::format_duration;
use super::fetch::{Fetcher, HttpSource};
use super::ingest::{Exposition, IngestRules, Ingester, ScrapeError};
use crate::observability::monitoring::deadline::Deadline;
use crate::observability::monitoring::storage::Labels;
use crate::stdx::budget::KIB;
use crate::stdx::tasks::blocking::spawn_blocking;
use crate::stdx::tasks::{RESTART, Tasks};

/// The first scrape of a target comes within this many milliseconds, whatever its interval.
const FIRST_SCRAPE_DELAYS: std::ops::Range<u64> = 1000..5000;
/// Phases are multiples of this many milliseconds, or of a tenth of a shorter interval. Targets with the
/// same phase share the cost of waking threads and of filling the CPU's caches.
const PHASE_STEP_MAX: u64 = 1000;
/// The node's own targets are scraped within this many milliseconds. Their writes then share one commit of
/// the file system's journal, which ext4 makes five seconds after a change.
const LOCAL_PHASES: u64 = 3000;
/// Storing a pod's response may take as long as its timeout, within these bounds. Others may wait that long.
const INGEST_TIME_MIN: Duration = Duration::from_secs(10);
const INGEST_TIME_MAX: Duration = Duration::from_secs(30);
/// Without rules, the time depends mostly on the size of the response and the speed of the node.
const PLAIN_INGEST_TIME_MAX: Duration = Duration::from_secs(60);
/// The series of this process are never refused for their number, so this only has to be generous.
const LOCAL_INGEST_TIME_MAX: Duration = Duration::from_secs(3600);
/// The memory of a target's task, connection and writer, and the number of copies of its labels and URL.
const TARGET_BYTES: usize = 6 * KIB;
const TEXT_COPIES: usize = 4;

/// Produces metrics in the text format, in this process.
pub(crate) type Collect =
    Arc<dyn Fn() -> BoxFuture<'static, anyhow::Result<Exposition>> + Send + Sync>;

#[derive(Clone)]
pub(super) enum Source {
    Local(Collect),
    Http(HttpSource),
    /// The target cannot be scraped, for this reason.
    Invalid(String),
}

impl PartialEq for Source {
    fn eq(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Local(a), Self::Local(b)) => Arc::ptr_eq(a, b),
            (Self::Http(a), Self::Http(b)) => a == b,
            (Self::Invalid(a), Self::Invalid(b)) => a == b,
            _ => false,
        }
    }
}

#[derive(Clone, PartialEq)]
pub(super) struct TargetSpec {
    pub(super) pool: String,
    pub(super) labels: Labels,
    pub(super) discovered_labels: Labels,
    pub(super) source: Source,
    pub(super) interval: Duration,
    pub(super) timeout: Duration,
    pub(super) rules: Arc<IngestRules>,
}

impl TargetSpec {
    pub(super) fn url(&self) -> &str {
        match &self.source {
            Source::Http(source) => source.url.as_str(),
            Source::Local(_) | Source::Invalid(_) => "",
        }
    }

    /// Estimates the memory of the running target, without its series.
    pub(super) fn running_bytes(&self) -> usize {
        let source = match &self.source {
            Source::Invalid(reason) => reason.len(),
            _ => self.url().len(),
        };
        let labels = self.labels.byte_len() + self.discovered_labels.byte_len();
        TARGET_BYTES + TEXT_COPIES * (self.pool.len() + labels + source)
    }

    fn phase(&self) -> u64 {
        let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(&self.labels);
        match self.source {
            Source::Local(_) => hash % LOCAL_PHASES,
            _ => hash,
        }
    }

    fn ingest_time_max(&self) -> Duration {
        match self.source {
            Source::Local(_) => LOCAL_INGEST_TIME_MAX,
            _ if self.rules.metric_relabelings.is_empty() => PLAIN_INGEST_TIME_MAX,
            _ => self.timeout.clamp(INGEST_TIME_MIN, INGEST_TIME_MAX),
        }
    }
}

/// An element of `activeTargets` in Prometheus' HTTP API.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct TargetStatus {
    pub(crate) discovered_labels: Labels,
    pub(crate) labels: Labels,
    pub(crate) scrape_pool: String,
    /// Empty for a target in the node's own process.
    pub(crate) scrape_url: String,
    pub(crate) global_url: String,
    pub(crate) last_error: String,
    pub(crate) last_scrape: String,
    pub(crate) last_scrape_duration: f64,
    /// "up", "down" or "unknown".
    pub(crate) health: String,
    pub(crate) scrape_interval: String,
    pub(crate) scrape_timeout: String,
}

#[derive(Clone)]
struct LastScrape {
    start: jiff::Timestamp,
    seconds: f64,
    result: Result<(), String>,
}

/// A target that is being scraped. Its labels never change.
pub(super) struct Target {
    spec: Mutex<Arc<TargetSpec>>,
    last_scrape: Mutex<Option<LastScrape>>,
    comments: Mutex<Arc<str>>,
    removed: CancellationToken,
    /// Ends the wait for the next scrape.
    requested: Notify,
}

impl Target {
    /// Starts scraping. The series are marked stale after [`Self::remove`], but not when `tasks` stop.
    pub(super) fn start(
        shared: &Arc<Shared>,
        account: &Account,
        spec: TargetSpec,
        tasks: &Tasks,
    ) -> Arc<Self> {
        let name = format!("scrape {}", spec.pool);
        let target = Arc::new(Self {
            spec: Mutex::new(Arc::new(spec)),
            last_scrape: Mutex::default(),
            comments: Mutex::new("".into()),
            removed: CancellationToken::new(),
            requested: Notify::new(),
        });

        let mut listed = shared.targets.lock();
        listed.retain(|other| other.strong_count() > 0);
        listed.push(Arc::downgrade(&target));

        let shared = shared.clone();
        let own = target.clone();
        let group = tasks.child();
        let account = account.clone();
        let stop = group.stop_token();
        group.spawn_loop(name, RESTART, move || {
            let shared = shared.clone();
            let target = own.clone();
            let stop = stop.clone();
            let account = account.clone();
            async move {
                target.run(&shared, &account).await?;
                stop.cancel();
                Ok(())
            }
        });

        target
    }

    pub(super) fn spec(&self) -> Arc<TargetSpec> {
        self.spec.lock().clone()
    }

    /// Replaces the settings from the next scrape on.
    pub(super) fn update(&self, spec: TargetSpec) {
        let mut current = self.spec.lock();
        if **current != spec {
            *current = Arc::new(spec);
        }
    }

    /// Adds one scrape to the regular ones, as soon as possible.
    pub(super) fn request_scrape(&self) {
        self.requested.notify_one();
    }

    async fn next_scrape(&self, delay: Duration) {
        tokio::select! {
            () = tokio::time::sleep(delay) => {}
            () = self.requested.notified() => {}
        }
    }

    pub(super) fn remove(&self) {
        self.removed.cancel();
    }

    /// The comment lines of a recent response.
    pub(super) fn comments(&self) -> Arc<str> {
        self.comments.lock().clone()
    }

    pub(super) fn status(&self) -> TargetStatus {
        let spec = self.spec();
        let last = self.last_scrape.lock().clone();
        let (health, last_error) = match last.as_ref().map(|last| &last.result) {
            None => ("unknown", String::new()),
            Some(Ok(())) => ("up", String::new()),
            Some(Err(error)) => ("down", error.clone()),
        };
        let start = last.as_ref().map(|last| last.start.to_string());

        TargetStatus {
            discovered_labels: spec.discovered_labels.clone(),
            labels: spec.labels.clone(),
            scrape_pool: spec.pool.clone(),
            scrape_url: spec.url().to_owned(),
            global_url: spec.url().to_owned(),
            last_error,
            last_scrape: start.unwrap_or_else(|| "0001-01-01T00:00:00Z".to_owned()),
            last_scrape_duration: last.map_or(0.0, |last| last.seconds),
            health: health.to_owned(),
            scrape_interval: format_duration(spec.interval),
            scrape_timeout: format_duration(spec.timeout),
        }
    }

    /// Scrapes until the target is removed.
    async fn run(&self, shared: &Shared, account: &Account) -> anyhow::Result<()> {
        let context = &shared.context;
        let mut spec = self.spec();
        let mut fetcher = Fetcher::new(context.informers.client(), account);
        let mut ingester =
            Ingester::new(&context.storage, account, spec.labels.clone(), spec.rules.clone());

        let phase = spec.phase();
        let mut delay =
            Duration::from_millis(rand::random_range(FIRST_SCRAPE_DELAYS)).min(spec.interval);
        while self.removed.run_until_cancelled(self.next_scrape(delay)).await.is_some() {
            if std::mem::replace(&mut spec, self.spec()).source != spec.source {
                fetcher = Fetcher::new(context.informers.client(), account);
            }

            let start = context.clock.now();
            let started = Instant::now();
            let request = request_metrics(&spec, &mut fetcher);
            let Some(response) = self.removed.run_until_cancelled(request).await else { break };
            let seconds = started.elapsed().as_micros() as f64 / 1e6;
            if response.is_err() {
                fetcher.release_body();
            }

            let turn = self.removed.run_until_cancelled(account.ingest_turn()).await;
            let Some(turn) = turn else { break };
            let rules = spec.rules.clone();
            let deadline = Deadline::after(spec.ingest_time_max());
            let result;
            (result, ingester) = spawn_blocking(move || {
                let _turn = turn;
                ingester.set_rules(&rules);
                (ingester.ingest(start.as_millisecond(), seconds, response, deadline), ingester)
            })
            .await?;
            fetcher.release_body();

            if let Some(comments) = ingester.take_comments() {
                *self.comments.lock() = comments;
            }
            *self.last_scrape.lock() = Some(LastScrape { start, seconds, result });

            let now = context.clock.now().as_millisecond();
            delay = delay_until_next_scrape(now, started.elapsed(), spec.interval, phase);
        }

        let now = context.clock.now().as_millisecond();
        Ok(spawn_blocking(move || ingester.finish(now)).await?)
    }
}

async fn request_metrics(
    spec: &TargetSpec,
    fetcher: &mut Fetcher,
) -> Result<Exposition, ScrapeError> {
    let request = async {
        match &spec.source {
            Source::Http(source) => fetcher.fetch(source, spec.timeout).await,
            Source::Local(collect) => collect().await,
            Source::Invalid(reason) => Err(anyhow::anyhow!("{reason}")),
        }
    };

    match tokio::time::timeout(spec.timeout, request).await {
        Ok(result) => result.map_err(ScrapeError::Request),
        Err(_) => Err(ScrapeError::TimedOut(spec.timeout)),
    }
}

/// Each target is scraped at its own `phase` within the interval, which spreads the load and stays the
/// same across restarts. Scrapes are at least half an interval apart.
fn delay_until_next_scrape(
    now: i64,
    since_last: Duration,
    interval: Duration,
    phase: u64,
) -> Duration {
    let period = (interval.as_millis() as u64).max(1);
    let step = (period / 10).clamp(1, PHASE_STEP_MAX);
    let phase = phase % period / step * step;
    let delay = Duration::from_millis(period - (now as u64 % period + phase) % period);
    if since_last + delay < interval / 2 { delay + interval } else { delay }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scrapes_keep_their_phase_and_their_distance() {
        let delay = |now: i64, since_last: u64| {
            let since_last = Duration::from_millis(since_last);
            delay_until_next_scrape(now, since_last, Duration::from_secs(30), 20_345).as_millis()
        };
        assert_eq!(delay(10_050, 50), 29_950);
        assert_eq!(delay(39_990, 5), 30_010);
        assert_eq!(delay(35_000, 25_000), 5000);
    }
}
