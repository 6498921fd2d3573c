//! Evaluates the rules of one group in order, at the group's interval.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior};

use super::alerts::{self, ALERT_NAME, Alert};
use super::definition::{CompiledRule, GroupDefinition, Rule};
use super::status::{Evaluation, GroupReport, RuleReport};
use super::template::{Expander, Template};
use super::{Querier, Shared};
use crate::monitoring::promql::Value;
use crate::monitoring::storage::{Labels, METRIC_NAME, NAMESPACE, Storage, Writer};

/// Groups start at random times within this period, so that they do not all run at once.
const START_SPREAD: i64 = 5000;
/// For this many intervals after a leader change, no restored alert is resolved: the new leader first has to
/// collect the series that only the leader has.
const RESTORE_INTERVALS: i64 = 4;
/// For this long after a node stops answering, no alert is resolved. By then its series would be stale.
const PARTIAL_GRACE: i64 = 5 * 60_000;
/// The number of rules whose samples are fetched with one request per node.
const PREFETCH_RULES_MAX: usize = 32;
/// Maximum size of the labels and annotations of one rule's results, and in a trusted namespace.
const RESULT_BYTES_MAX: usize = 512 << 10;
const TRUSTED_RESULT_BYTES_MAX: usize = 32 << 20;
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
    ) -> Result<(), String> {
        if samples.is_empty() && self.0.is_none() {
            return Ok(());
        }
        let new_writer = || storage.writer(Labels::from_iter([(NAMESPACE, namespace)]));
        let writer = self.0.get_or_insert_with(new_writer);
        writer.write(time, samples).map_err(|error| format!("cannot store the result: {error}"))
    }

    /// Like [`Self::write`], on a blocking thread. An error is only logged.
    pub(super) async fn write_quietly(
        &mut self,
        storage: &Storage,
        time: i64,
        samples: Vec<(Labels, f64)>,
    ) {
        let (mut writer, storage) = (std::mem::take(self), storage.clone());
        let write = tokio::task::spawn_blocking(move || {
            if let Err(error) = writer.write(&storage, "", time, samples) {
                tracing::debug!(error, "failed to write the series of rule evaluation");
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
}

pub(super) struct Group {
    shared: Arc<Shared>,
    definition: Arc<GroupDefinition>,
    /// The state of each rule of `definition`.
    rules: Vec<RuleState>,
    last_evaluation: Evaluation,
    /// Until when restored alerts are kept without a result.
    restored_until: i64,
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
    pub(super) async fn run(mut self, mut updates: watch::Receiver<Arc<GroupDefinition>>) {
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
                _ = ticks.tick() => self.evaluate().await,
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

    async fn evaluate(&mut self) {
        let (shared, definition) = (self.shared.clone(), self.definition.clone());
        let (now, started) = (shared.now(), Instant::now());
        let (turn, prefetches) = match definition.origin.is_trusted {
            true => (&shared.trusted_turn, &shared.trusted_prefetches),
            false => (&shared.untrusted_turn, &shared.untrusted_prefetches),
        };
        let (mut is_any_partial, mut prefetched) = (false, None);
        for (index, rule) in definition.rules.iter().enumerate() {
            if index % PREFETCH_RULES_MAX == 0 {
                drop(prefetched.take());
                let permit = prefetches.acquire().await;
                let querier = prefetch(&shared, &definition, index, now).await;
                prefetched = querier.map(|querier| (querier, permit));
            }
            let querier = prefetched.as_ref().map_or(&shared.context.querier, |it| &it.0).clone();
            let _turn = turn.acquire().await;
            let rule_started = Instant::now();
            let result = self.evaluate_rule(&*querier, index, rule, now).await;
            is_any_partial |= result == Ok(true);
            self.counts[0] += 1.0;
            self.counts[1] += f64::from(result.is_err());
            let report = &mut self.rules[index].report;
            if let (Err(error), None, Ok(_)) = (&result, &report.error, &rule.compiled) {
                tracing::info!(group = definition.key(), rule = rule.name, error, "a rule failed");
            }
            report.error = result.err();
            report.last_evaluation =
                Evaluation { time: Some(now), duration: rule_started.elapsed() };
        }
        drop(prefetched);
        self.partial_since = is_any_partial.then(|| self.partial_since.unwrap_or(now));
        self.last_evaluation = Evaluation { time: Some(now), duration: started.elapsed() };
        self.counts[2] += (started.elapsed().as_millis() as i64 / definition.interval) as f64;
        let (key, namespace) = (definition.key(), definition.origin.namespace.as_deref());
        let counters = COUNTERS.iter().zip(self.counts).map(|(name, count)| {
            let labels =
                [(METRIC_NAME, *name), ("rule_group", &key), (NAMESPACE, namespace.unwrap_or(""))];
            (Labels::from_iter(labels), count)
        });
        let counters = counters.collect();
        self.counter_writer.write_quietly(&shared.context.storage, now, counters).await;
    }

    /// Evaluates one rule and stores its samples. Returns whether the query's result was partial.
    async fn evaluate_rule(
        &mut self,
        querier: &dyn Querier,
        index: usize,
        rule: &Arc<Rule>,
        now: i64,
    ) -> Result<bool, String> {
        let query = rule.compiled.as_ref().map_err(String::clone)?.query.clone();
        let (time, visibility) =
            (now - self.definition.query_offset, self.definition.origin.visibility());
        let (value, is_partial) = querier.instant(query, time, &visibility).await?;
        if is_partial && self.definition.refuses_partial_results {
            return Err(
                "some nodes did not answer, and partial_response_strategy is abort".to_owned()
            );
        }
        let vector = match value {
            Value::Vector(vector) => vector,
            Value::Scalar(value) => vec![(Labels::default(), value)],
            _ => return Err("rule result is not a vector or scalar".to_owned()),
        };
        let state = &mut self.rules[index];
        if vector.is_empty() && state.report.alerts.is_empty() && state.writer.0.is_none() {
            return Ok(is_partial);
        }
        let is_newly_partial =
            is_partial && now - self.partial_since.unwrap_or(now) < PARTIAL_GRACE;
        let step = RuleStep {
            shared: self.shared.clone(),
            group: self.definition.clone(),
            rule: rule.clone(),
            now,
            keeps_absent: is_newly_partial || now < self.restored_until,
        };
        let mut moved =
            RuleState { report: state.report.clone(), writer: std::mem::take(&mut state.writer) };
        let applied = tokio::task::spawn_blocking(move || (step.apply(vector, &mut moved), moved));
        let result;
        (result, *state) = applied.await.map_err(|error| error.to_string())?;
        result.map(|()| is_partial)
    }
}

/// Fetches the samples of a group's rules, from the one at `first`.
async fn prefetch(
    shared: &Shared,
    group: &GroupDefinition,
    first: usize,
    now: i64,
) -> Option<Arc<dyn Querier>> {
    let rules = group.rules[first..].iter().take(PREFETCH_RULES_MAX);
    let queries =
        rules.filter_map(|rule| Some(rule.compiled.as_ref().ok()?.query.clone())).collect();
    let (time, visibility) = (now - group.query_offset, group.origin.visibility());
    shared.context.querier.prefetch(queries, time, &visibility).await
}

/// The blocking part of one evaluation of a rule.
struct RuleStep {
    shared: Arc<Shared>,
    group: Arc<GroupDefinition>,
    rule: Arc<Rule>,
    now: i64,
    keeps_absent: bool,
}

impl RuleStep {
    fn apply(&self, vector: Vec<(Labels, f64)>, state: &mut RuleState) -> Result<(), String> {
        let (limit, count) = (self.group.limit, vector.len());
        if limit > 0 && count > limit {
            state.report.alerts = Arc::default();
            let what = if self.rule.is_alert { "alerts" } else { "series" };
            return Err(format!("exceeded limit of {limit} with {count} {what}"));
        }
        let samples = match &self.rule.compiled {
            Ok(rule) if self.rule.is_alert => {
                let (found, previous) = (self.expand_alerts(rule, vector)?, &state.report.alerts);
                let alerts = alerts::advance(rule, previous, found, self.now, self.keeps_absent);
                self.check_size(alerts.iter().map(alert_size).sum())?;
                state.report.alerts = alerts.into();
                state.report.alerts.iter().flat_map(Alert::samples).collect()
            }
            _ => self.relabel_samples(vector)?,
        };
        state.writer.write(
            &self.shared.context.storage,
            self.group.origin.confinement().unwrap_or(""),
            self.now - self.group.query_offset,
            samples,
        )
    }

    fn check_size(&self, bytes: usize) -> Result<(), String> {
        let limit =
            if self.group.origin.is_trusted { TRUSTED_RESULT_BYTES_MAX } else { RESULT_BYTES_MAX };
        if bytes > limit {
            let limit = limit >> 10;
            return Err(format!("the results take more than {limit} KiB: aggregate them"));
        }
        Ok(())
    }

    /// Returns the label that keeps the results of a namespace's rule in that namespace.
    fn forced_label(&self) -> Option<(&str, &str)> {
        self.group.origin.confinement().map(|namespace| (NAMESPACE, namespace))
    }

    fn relabel_samples(
        &self,
        mut vector: Vec<(Labels, f64)>,
    ) -> Result<Vec<(Labels, f64)>, String> {
        let (mut seen, mut bytes) = (HashSet::new(), 0);
        for (labels, _) in &mut vector {
            let added = self.rule.labels.iter().chain([(METRIC_NAME, self.rule.name.as_str())]);
            *labels = labels.iter().chain(added).chain(self.forced_label()).collect();
            bytes += labels.byte_len();
            self.check_size(bytes)?;
            if !seen.insert(labels.clone()) {
                return Err(duplicate_error("rule"));
            }
        }
        Ok(vector)
    }

    fn expand_alerts(
        &self,
        rule: &CompiledRule,
        vector: Vec<(Labels, f64)>,
    ) -> Result<BTreeMap<Labels, Alert>, String> {
        let expander = Expander::new(&self.shared, self.group.origin.visibility(), self.now);
        let (mut found, mut bytes) = (BTreeMap::new(), 0);
        for (series, value) in vector {
            let data = expander.data(&series, value);
            let mut expand = |templates: &[(String, Template)]| {
                let mut texts = Vec::new();
                for (name, template) in templates {
                    let text = expander.expand(template, &data);
                    bytes += name.len() + text.len();
                    self.check_size(bytes)?;
                    texts.push((name.clone(), text));
                }
                Ok::<_, String>(texts)
            };
            let (added, annotations) = (expand(&rule.labels)?, expand(&rule.annotations)?);
            let labels: Labels = (series.iter())
                .chain(added.iter().map(|(name, text)| (name.as_str(), text.as_str())))
                .chain([(METRIC_NAME, ""), (ALERT_NAME, &self.rule.name)])
                .chain(self.forced_label())
                .collect();
            let alert = Alert {
                labels: labels.clone(),
                annotations: annotations.into_iter().collect(),
                value,
                active_at: self.now,
                ..Alert::default()
            };
            if found.insert(labels, alert).is_some() {
                return Err(duplicate_error("alert"));
            }
        }
        Ok(found)
    }
}

fn alert_size(alert: &Alert) -> usize {
    alert.labels.byte_len() + alert.annotations.byte_len()
}

fn duplicate_error(kind: &str) -> String {
    format!("vector contains metrics with the same labelset after applying {kind} labels")
}
