//! Evaluates the rules of one group in order, at the group's interval.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Node;
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior};

use super::alerts::Alert;
use super::definition::{GroupDefinition, Rule};
use super::error::RuleError;
use super::isolation::Exclusion;
use super::status::{Evaluation, GroupReport, RuleReport};
use super::step::{Results, RuleStep, scope_of};
use super::{Lane, Querier, Shared};
use crate::model::health_checks::Check;
use crate::observability::monitoring::compiler::shorten;
use crate::observability::monitoring::scope::Scope;
use crate::observability::monitoring::storage::{Labels, METRIC_NAME, NAMESPACE, Storage, Writer};
use crate::stdx::budget::{Charge, Turn};
use crate::stdx::cluster_time::SKEW_MAX;
use crate::stdx::tasks::blocking::spawn_blocking;

/// Groups start at random times within this period, so that they do not all run at once.
const START_SPREAD: i64 = 5000;
/// For this many intervals after a leader change, no restored alert is resolved: the new leader first has to
/// collect the series that only the leader has.
pub(super) const RESTORE_INTERVALS: i64 = 4;
/// For this long after a node stops answering, no alert is resolved. By then its series would be stale.
const PARTIAL_GRACE: i64 = 5 * 60_000;
/// After a step of the clock, no alert is resolved until the queries' windows have filled again. After a step
/// back, old and new samples overlap for as long as the step was, so the wait grows up to the second limit.
const CLOCK_STEP_GRACE_MIN: i64 = 5 * 60_000;
const CLOCK_STEP_GRACE_MAX: i64 = 60 * 60_000;
/// For this long after a disk has hung, no firing alert is resolved. The node's series return only with
/// each target's next scrape, however short the group's own interval is.
const STALLED_DISK_GRACE: i64 = 5 * 60_000;
/// The number of rules whose samples are fetched with one request per node.
const PREFETCH_RULES_MAX: usize = 32;
/// An untrusted group waits this long for room to prefetch, and then lets each rule fetch its own samples.
const PREFETCH_WAIT_MAX: Duration = Duration::from_secs(2);
/// A group keeps its turn for further rules this long. Otherwise each of them could wait for a slow rule.
const TURN_SLICE: Duration = Duration::from_secs(1);
/// An evaluation that has taken this long ends early if its group is changed or deleted.
const SUPERSEDED_AFTER: Duration = Duration::from_secs(10);
/// Prometheus' names for the counts of a group's evaluations, failed evaluations and missed intervals.
const COUNTERS: [&str; 3] = [
    "prometheus_rule_evaluations_total",
    "prometheus_rule_evaluation_failures_total",
    "prometheus_rule_group_iterations_missed_total",
];

/// A writer that is created with its first sample. It then stays, because dropping one syncs a block to disk.
#[derive(Default)]
pub(super) struct LazyWriter(Option<Writer>);

impl LazyWriter {
    /// Writes samples with blocking I/O. Earlier series that are missing become stale. They count towards
    /// the share of `namespace`, unless it is empty.
    pub(super) fn write(
        &mut self,
        storage: &Storage,
        namespace: &str,
        time: i64,
        samples: Vec<(Labels, f64)>,
    ) -> Result<(), RuleError> {
        if samples.is_empty() && self.0.is_none() {
            return Ok(());
        }

        let new_writer = || storage.writer(Labels::from_iter([(NAMESPACE, namespace)]));
        let writer = self.0.get_or_insert_with(new_writer);
        Ok(writer.write(time, samples)?)
    }

    /// Like [`Self::write`], on a blocking thread. An error is only logged.
    pub(super) async fn write_quietly(
        &mut self,
        storage: &Storage,
        time: i64,
        samples: Vec<(Labels, f64)>,
    ) {
        let mut writer = std::mem::take(self);
        let storage = storage.clone();
        let write = spawn_blocking(move || {
            if let Err(error) = writer.write(&storage, "", time, samples) {
                tracing::debug!(%error, "failed to write the series of rule evaluation");
            }
            writer
        });
        *self = write.await.unwrap_or_default();
    }
}

#[derive(Default)]
struct RuleState {
    report: RuleReport,
    writer: LazyWriter,
    /// The memory of the last results.
    charge: Option<Charge>,
    exclusion: Option<Exclusion>,
}

/// The samples of some rules, and the turn that permits holding them.
struct Prefetched {
    querier: Arc<dyn Querier>,
    _turn: Turn,
}

/// A turn to evaluate rules, and when the group gives it up.
struct Slice {
    _turn: Turn,
    end: Instant,
}

fn clock_origin(shared: &Shared, now: i64) -> i64 {
    now - shared.context.clock.monotonic().as_millis() as i64
}

/// Whether a live node stores no samples because its disk hangs. A missing series then proves nothing.
fn has_stalled_disk(shared: &Shared) -> bool {
    let nodes = shared.context.informers.of::<Node>().list("");
    nodes.iter().filter(|node| Check::Disk.fails_on(node)).any(|node| {
        let mut conditions =
            node.status.iter().flat_map(|status| status.conditions.iter().flatten());
        conditions.any(|condition| condition.type_ == "Ready" && condition.status != "Unknown")
    })
}

type Updates = watch::Receiver<Arc<GroupDefinition>>;

pub(super) struct Group {
    shared: Arc<Shared>,
    definition: Arc<GroupDefinition>,
    /// The state of each rule of `definition`.
    rules: Vec<RuleState>,
    last_evaluation: Evaluation,
    /// Until when alerts are kept without a result, after a new leader or a step of the clock.
    restored_until: i64,
    /// Until when firing alerts are kept without a result, after a hung disk.
    stalled_until: i64,
    /// The wall-clock time at which the monotonic clock showed zero. Only a step changes it.
    clock_origin: i64,
    partial_since: Option<i64>,
    /// The values of [`COUNTERS`].
    counts: [f64; 3],
    counter_writer: LazyWriter,
}

impl Group {
    /// Creates a group and publishes it, with the alerts of the previous leader by rule ID.
    pub(super) fn new(
        shared: Arc<Shared>,
        definition: Arc<GroupDefinition>,
        mut restored: HashMap<String, Vec<Alert>>,
    ) -> Self {
        let grace = if restored.is_empty() { 0 } else { RESTORE_INTERVALS * definition.interval };
        let restore = |rule: &Arc<Rule>| {
            let alerts = restored.remove(&rule.id).unwrap_or_default().into();
            RuleState {
                report: RuleReport { alerts, ..RuleReport::default() },
                ..RuleState::default()
            }
        };

        let group = Self {
            rules: definition.rules.iter().map(restore).collect(),
            restored_until: if grace == 0 { i64::MIN } else { shared.now() + grace },
            stalled_until: i64::MIN,
            clock_origin: clock_origin(&shared, shared.now()),
            shared,
            definition,
            last_evaluation: Evaluation::default(),
            partial_since: None,
            counts: [0.0; 3],
            counter_writer: LazyWriter::default(),
        };

        group.shared.reports.insert(group.report());
        group
    }

    /// Runs until the sender of `updates` is dropped, and then marks the group's series as stale.
    pub(super) async fn run(mut self, mut updates: Updates) {
        let mut ticks = self.ticks();
        loop {
            tokio::select! {
                biased;
                update = updates.changed() => {
                    if update.is_err() {
                        return self.finish().await;
                    }
                    let definition = updates.borrow_and_update().clone();
                    let is_same_interval = definition.interval == self.definition.interval;
                    self.redefine(definition).await;
                    if !is_same_interval {
                        ticks = self.ticks();
                    }
                }
                _ = ticks.tick() => self.evaluate(updates.clone()).await,
            }

            if updates.has_changed().is_ok() {
                self.shared.reports.insert(self.report());
            }
        }
    }

    fn ticks(&self) -> tokio::time::Interval {
        let interval = self.definition.interval;
        let delay = RandomState::new().hash_one(()) % interval.min(START_SPREAD).unsigned_abs();
        let start = Instant::now() + Duration::from_millis(delay);
        let mut ticks =
            tokio::time::interval_at(start, Duration::from_millis(interval.unsigned_abs()));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        ticks
    }

    fn report(&self) -> GroupReport {
        GroupReport {
            definition: self.definition.clone(),
            rules: self.rules.iter().map(|rule| rule.report.clone()).collect(),
            last_evaluation: self.last_evaluation,
        }
    }

    /// Switches to a new definition. The rules that it still has keep their alerts and series.
    async fn redefine(&mut self, definition: Arc<GroupDefinition>) {
        let old = std::mem::replace(&mut self.definition, definition);
        let ids = old.rules.iter().map(|rule| rule.id.as_str());
        let mut states: HashMap<&str, RuleState> = ids.zip(self.rules.drain(..)).collect();
        let kept = self.definition.rules.iter().map(|rule| states.remove(rule.id.as_str()));
        self.rules = kept.map(Option::unwrap_or_default).collect();
        self.rules.iter_mut().for_each(|state| state.exclusion = None);

        let removed = states.into_values().map(|state| state.writer).collect();
        self.mark_stale(removed, old.query_offset).await;
    }

    async fn finish(mut self) {
        let writers = self.rules.drain(..).map(|rule| rule.writer).collect();
        let counter_writer = std::mem::take(&mut self.counter_writer);
        self.mark_stale(writers, self.definition.query_offset).await;
        self.mark_stale(vec![counter_writer], 0).await;
    }

    async fn mark_stale(&self, writers: Vec<LazyWriter>, query_offset: i64) {
        let time = self.shared.now() - query_offset + 1;
        for mut writer in writers {
            writer.write_quietly(&self.shared.context.storage, time, Vec::new()).await;
        }
    }

    async fn evaluate(&mut self, mut updates: Updates) {
        let shared = self.shared.clone();
        let definition = self.definition.clone();
        let scope = scope_of(&definition.origin, &shared.context.trusted_namespaces);
        let lane = if definition.origin.is_trusted { &shared.trusted } else { &shared.untrusted };
        let now = shared.now();
        self.follow_clock_step(now);
        if has_stalled_disk(&shared) {
            let grace = STALLED_DISK_GRACE.max(RESTORE_INTERVALS * definition.interval);
            self.stalled_until = now + grace;
        }

        let started = Instant::now();

        let mut is_any_partial = false;
        let mut prefetched: Option<Prefetched> = None;
        let mut slice: Option<Slice> = None;
        for index in 0..definition.rules.len() {
            if index % PREFETCH_RULES_MAX == 0 {
                // Groups that hold prefetched samples may be waiting for this turn.
                slice = None;
                drop(prefetched.take());
                prefetched = prefetch(&shared, lane, &definition, &scope, index, now).await;
            }

            slice.take_if(|slice| slice.end <= Instant::now());
            if slice.is_none() {
                let turn = tokio::select! {
                    biased;
                    () = superseded(&mut updates, started) => return,
                    turn = lane.evaluations.acquire(&scope.tenant) => turn,
                };
                slice = Some(Slice { _turn: turn, end: Instant::now() + TURN_SLICE });
            }

            let querier = prefetched.as_ref().map_or(&shared.context.querier, |it| &it.querier);
            is_any_partial |= self.run_rule(&**querier, &scope, index, now).await;
        }
        drop(slice);
        drop(prefetched);

        self.partial_since = is_any_partial.then(|| self.partial_since.unwrap_or(now));
        self.last_evaluation = Evaluation { time: Some(now), duration: started.elapsed() };
        self.counts[2] += (started.elapsed().as_millis() as i64 / definition.interval) as f64;
        self.write_counters(now).await;
    }

    /// Keeps the alerts, and their ages, if the clock has been set since the last evaluation.
    fn follow_clock_step(&mut self, now: i64) {
        let origin = clock_origin(&self.shared, now);
        let step = origin - std::mem::replace(&mut self.clock_origin, origin);
        if u128::from(step.unsigned_abs()) <= SKEW_MAX.as_millis() {
            return;
        }

        self.restored_until = now + (-step).clamp(CLOCK_STEP_GRACE_MIN, CLOCK_STEP_GRACE_MAX);
        self.stalled_until = self.stalled_until.saturating_add(step);
        self.partial_since = None;
        for rule in &mut self.rules {
            for alert in Arc::make_mut(&mut rule.report.alerts) {
                alert.active_at += step;
                alert.absent_since = None;
            }
        }
    }

    async fn write_counters(&mut self, now: i64) {
        let key = self.definition.key();
        let namespace = self.definition.origin.namespace.as_deref().unwrap_or("");
        let counters = COUNTERS.iter().zip(self.counts).map(|(name, count)| {
            let labels = [(METRIC_NAME, *name), ("rule_group", &key), (NAMESPACE, namespace)];
            (Labels::from_iter(labels), count)
        });

        let counters = counters.collect();
        self.counter_writer.write_quietly(&self.shared.context.storage, now, counters).await;
    }

    /// Evaluates one rule and records how that went. Returns whether the query's result was partial.
    async fn run_rule(
        &mut self,
        querier: &dyn Querier,
        scope: &Scope,
        index: usize,
        now: i64,
    ) -> bool {
        let started = Instant::now();
        let result = self.evaluate_rule(querier, scope, index, now).await;
        let is_partial = matches!(result, Ok(true));

        // The author of a rule must learn that series are missing. The built-in rules need none of them.
        let state = &mut self.rules[index];
        let is_built_in = self.definition.origin.namespace.is_none();
        let exclusion = state.exclusion.as_ref().filter(|_| !is_built_in);
        let error = result.err().map(|error| error.to_string());
        let error = error.or_else(|| exclusion.map(Exclusion::describe));
        let error = error.as_deref().map(shorten);

        let rule = &self.definition.rules[index];
        if let Some(error) = &error
            && state.report.error.is_none()
            && rule.compiled.is_ok()
        {
            tracing::info!(group = self.definition.key(), rule = rule.name, error, "a rule failed");
        }

        self.counts[0] += 1.0;
        self.counts[1] += f64::from(error.is_some());
        state.report.error = error;
        state.report.last_evaluation = Evaluation { time: Some(now), duration: started.elapsed() };
        is_partial
    }

    /// Evaluates one rule and stores its results. Returns whether the query's result was partial.
    async fn evaluate_rule(
        &mut self,
        querier: &dyn Querier,
        scope: &Scope,
        index: usize,
        now: i64,
    ) -> Result<bool, RuleError> {
        let rule = &self.definition.rules[index];
        rule.compiled.as_ref().map_err(|error| RuleError::NotCompiled(error.clone()))?;

        let state = &mut self.rules[index];
        let step = RuleStep {
            shared: self.shared.clone(),
            group: self.definition.clone(),
            rule: rule.clone(),
            previous: state.report.alerts.clone(),
            now,
            is_restoring: now < self.restored_until,
            follows_stalled_disk: now < self.stalled_until,
            tolerates_partial: now - self.partial_since.unwrap_or(now) < PARTIAL_GRACE,
        };
        let Results { alerts, samples, bytes, is_partial } =
            step.run(querier, scope, &mut state.exclusion).await?;

        // Like any failure, a refusal leaves the previous alerts, and their charge, in place.
        let charge = state.charge.get_or_insert_with(|| self.shared.results.open(&scope.tenant));
        let held = charge.amount();
        charge.add(bytes.saturating_sub(held))?;
        charge.release(held.saturating_sub(bytes));
        state.report.alerts = alerts;

        let samples = samples?;
        if samples.is_empty() && state.writer.0.is_none() {
            return Ok(is_partial);
        }

        let mut writer = std::mem::take(&mut state.writer);
        let written = spawn_blocking(move || {
            let namespace = step.group.origin.confinement().unwrap_or("");
            let result =
                writer.write(&step.shared.context.storage, namespace, step.time(), samples);
            (result, writer)
        });
        let (result, writer) = written.await?;
        state.writer = writer;
        result.map(|()| is_partial)
    }
}

/// Returns when a group whose evaluation is taking long has been changed or deleted.
async fn superseded(updates: &mut Updates, started: Instant) {
    if started.elapsed() < SUPERSEDED_AFTER {
        tokio::time::sleep_until(started + SUPERSEDED_AFTER).await;
    }
    let _ = updates.changed().await;
}

/// Fetches the samples of a group's rules, from the one at `first`.
async fn prefetch(
    shared: &Shared,
    lane: &Lane,
    group: &GroupDefinition,
    scope: &Scope,
    first: usize,
    now: i64,
) -> Option<Prefetched> {
    let turn = lane.prefetches.acquire(&scope.tenant);
    let turn = match group.origin.is_trusted {
        true => turn.await,
        false => tokio::time::timeout(PREFETCH_WAIT_MAX, turn).await.ok()?,
    };

    let rules = group.rules[first..].iter().take(PREFETCH_RULES_MAX);
    let queries =
        rules.filter_map(|rule| Some(rule.compiled.as_ref().ok()?.query.clone())).collect();
    let querier = shared.context.querier.prefetch(queries, now - group.query_offset, scope).await?;
    Some(Prefetched { querier, _turn: turn })
}
