//! One evaluation of one rule. It changes nothing, so it can be repeated on fewer series.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Namespace;

use super::alerts::{self, ALERT_NAME, Alert, KeptAlerts};
use super::definition::{CompiledRule, GroupDefinition, Origin, Rule};
use super::error::RuleError;
use super::isolation::{self, Exclusion, Isolated};
use super::template::{Expander, Template};
use super::{InstantResult, Querier, Shared, deleted};
use crate::observability::monitoring::promql::Value;
use crate::observability::monitoring::scope::Scope;
use crate::observability::monitoring::storage::{Labels, METRIC_NAME, NAMESPACE, WriterFilter};
use crate::reconcile::Object;
use crate::reconcile::informer::CacheSync;
use crate::stdx::budget::{Charge, KIB, MIB, Resource};
use crate::stdx::tasks::blocking::spawn_blocking;

/// Maximum size of the labels and annotations of one rule's results, and in a trusted namespace.
const RESULT_BYTES_MAX: usize = 512 * KIB;
const TRUSTED_RESULT_BYTES_MAX: usize = 32 * MIB;
/// The memory of a recorded series and of an alert with its JSON in a response, without their texts.
const SERIES_BYTES: usize = 64;
const ALERT_BYTES: usize = 2 * KIB;
/// An alert's labels are also in its two series, and in the notifications for each receiver.
const ALERT_COPIES: usize = 4;
/// The only built-in rule that reads what namespaces write, because a pod's `up` is stored with its other
/// series. The rule groups by `namespace`, a label that no namespace can choose.
const RULE_ABOUT_TARGETS: &str = "TargetDown";
/// That rule reads this many look-alike series of a namespace.
const BUILT_IN_SERIES_PER_WRITER_MAX: usize = 1000;
const NAMESPACES_SYNC_TIMEOUT: Duration = Duration::from_secs(5);
/// Without a quorum, objects cannot be looked up, and the other alerts must not wait for that.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

type Samples = Vec<(Labels, f64)>;

/// Returns the scope of the queries of a group. The built-in group reads only what clusterd has produced.
pub(super) fn scope_of(origin: &Origin, trusted_namespaces: &[String]) -> Scope {
    if let Some(namespace) = origin.confinement() {
        return Scope::namespace(namespace);
    }

    let writers = if origin.namespace.is_some() {
        let trusted = trusted_namespaces.iter().cloned().collect();
        WriterFilter { trusted, ..WriterFilter::default() }
    } else {
        WriterFilter {
            trusted: BTreeSet::new(),
            admitted: Some(BTreeSet::new()),
            series_max: Some(BUILT_IN_SERIES_PER_WRITER_MAX),
        }
    };
    Scope { writers, ..Scope::cluster() }
}

pub(super) struct Results {
    pub(super) alerts: Arc<[Alert]>,
    /// An error if the group's `limit` is exceeded, which also ends all alerts.
    pub(super) samples: Result<Samples, RuleError>,
    /// The memory that keeping the results takes.
    pub(super) bytes: usize,
    pub(super) is_partial: bool,
}

impl Results {
    fn without_alerts(samples: Result<Samples, RuleError>, is_partial: bool) -> Self {
        let sizes = samples.iter().flatten().map(|(labels, _)| SERIES_BYTES + labels.byte_len());
        Self { alerts: Arc::default(), bytes: sizes.sum(), samples, is_partial }
    }
}

#[derive(Clone)]
pub(super) struct RuleStep {
    pub(super) shared: Arc<Shared>,
    pub(super) group: Arc<GroupDefinition>,
    pub(super) rule: Arc<Rule>,
    /// The alerts after the last evaluation.
    pub(super) previous: Arc<[Alert]>,
    pub(super) now: i64,
    /// Whether alerts are kept without a result: always, or if some nodes did not answer.
    pub(super) is_restoring: bool,
    pub(super) tolerates_partial: bool,
    /// Whether a node's disk hangs, or has hung so recently that its series may still be missing.
    pub(super) follows_stalled_disk: bool,
}

impl RuleStep {
    /// Returns the time of the query and of its samples.
    pub(super) fn time(&self) -> i64 {
        self.now - self.group.query_offset
    }

    /// Evaluates the rule. A rule over all namespaces leaves out those that make it fail, and keeps their
    /// names in `exclusion`.
    pub(super) async fn run(
        &self,
        querier: &dyn Querier,
        scope: &Scope,
        exclusion: &mut Option<Exclusion>,
    ) -> Result<Results, RuleError> {
        if self.group.origin.namespace.is_some() {
            return self.run_isolating(querier, scope, exclusion).await;
        }
        if self.rule.name != RULE_ABOUT_TARGETS {
            let results = self.attempt(querier, scope).await?;
            return Ok(self.without_deleted(results).await);
        }

        // The prefetched samples have none of a namespace.
        let mut scope = scope.clone();
        scope.writers.admitted = None;
        self.run_isolating(&*self.shared.context.querier, &scope, exclusion).await
    }

    async fn without_deleted(&self, results: Results) -> Results {
        let remaining = deleted::remaining(&results.alerts, &*self.shared.context.diagnose);
        match tokio::time::timeout(LOOKUP_TIMEOUT, remaining).await {
            Ok(alerts) if alerts.len() < results.alerts.len() => Results {
                samples: Ok(alerts.iter().flat_map(Alert::samples).collect()),
                alerts: alerts.into(),
                ..results
            },
            _ => results,
        }
    }

    async fn run_isolating(
        &self,
        querier: &dyn Querier,
        scope: &Scope,
        exclusion: &mut Option<Exclusion>,
    ) -> Result<Results, RuleError> {
        if let Some(known) = exclusion.as_ref().filter(|known| known.is_current()) {
            let others = self.untrusted_namespaces(scope).await.into_iter();
            let admitted = others.filter(|name| !known.namespaces.contains(name)).collect();
            if let Some(results) = self.attempt_with(scope, admitted).await {
                return Ok(results);
            }
        }

        let earlier = exclusion.take();
        let error = match self.attempt(querier, scope).await {
            Err(error) if !scope.is_confined => error,
            other => return other,
        };

        // If the rule fails without any namespace's series, the fault is its own.
        let Some(without_any) = self.attempt_with(scope, BTreeSet::new()).await else {
            return Err(error);
        };

        let candidates = self.untrusted_namespaces(scope).await;
        let search = isolation::search(&candidates, without_any, |admitted| {
            self.attempt_with(scope, admitted)
        });
        let Isolated { result, left_out } = search.await;

        let is_news = earlier.is_none_or(|earlier| earlier.namespaces != left_out);
        *exclusion = Exclusion::new(left_out, error.to_string());
        if let Some(exclusion) = exclusion.as_ref().filter(|_| is_news) {
            let group = self.group.key();
            tracing::warn!(group, rule = self.rule.name, "a rule is {}", exclusion.describe());
        }

        Ok(result)
    }

    async fn untrusted_namespaces(&self, scope: &Scope) -> Vec<String> {
        let namespaces = self.shared.context.informers.of::<Namespace>();
        let _ = tokio::time::timeout(NAMESPACES_SYNC_TIMEOUT, namespaces.synced()).await;

        let names = namespaces.list("").into_iter().map(|namespace| namespace.name().to_owned());
        names.filter(|name| !scope.writers.trusted.contains(name)).collect()
    }

    /// Evaluates the rule without the series from the pods and rules of namespaces that are not `admitted`.
    async fn attempt_with(&self, scope: &Scope, admitted: BTreeSet<String>) -> Option<Results> {
        let mut scope = scope.clone();
        scope.writers.admitted = Some(admitted);

        // Prefetched samples are those of all namespaces.
        self.attempt(&*self.shared.context.querier, &scope).await.ok()
    }

    async fn attempt(&self, querier: &dyn Querier, scope: &Scope) -> Result<Results, RuleError> {
        let compiled = self.rule.compiled.as_ref();
        let query = compiled.map_err(|error| RuleError::NotCompiled(error.clone()))?.query.clone();
        let InstantResult { value, is_partial } =
            querier.instant(query, self.time(), scope).await?;
        if is_partial && self.group.refuses_partial_results {
            return Err(RuleError::PartialResult);
        }

        let vector = match value {
            Value::Vector(vector) => vector,
            Value::Scalar(value) => vec![(Labels::default(), value)],
            _ => return Err(RuleError::WrongResultType),
        };
        if vector.is_empty() && self.previous.is_empty() {
            return Ok(Results::without_alerts(Ok(vector), is_partial));
        }

        let step = self.clone();
        let scope = scope.clone();
        let results = spawn_blocking(move || step.apply(vector, scope, is_partial));
        results.await?
    }

    fn apply(&self, vector: Samples, scope: Scope, is_partial: bool) -> Result<Results, RuleError> {
        let limit = self.group.limit;
        if limit > 0 && vector.len() > limit {
            let what = if self.rule.is_alert { "alerts" } else { "series" };
            let error = RuleError::TooManyResults { limit, count: vector.len(), what };
            return Ok(Results::without_alerts(Err(error), is_partial));
        }

        let Some(rule) = self.rule.compiled.as_ref().ok().filter(|_| self.rule.is_alert) else {
            return Ok(Results::without_alerts(Ok(self.relabel_samples(vector)?), is_partial));
        };

        let found = self.expand_alerts(rule, vector, scope)?;
        let kept = if self.is_restoring {
            KeptAlerts::WhileRestoring
        } else if is_partial && self.tolerates_partial {
            KeptAlerts::PendingAndFiring
        } else if self.follows_stalled_disk {
            KeptAlerts::Firing
        } else {
            KeptAlerts::None
        };
        let alerts = alerts::advance(rule, &self.previous, found, self.now, kept);

        // The alerts that are kept without a result count too.
        let text_bytes = alerts.iter().map(alert_size).sum();
        self.result_size().add(text_bytes)?;

        Ok(Results {
            samples: Ok(alerts.iter().flat_map(Alert::samples).collect()),
            bytes: alerts.len() * ALERT_BYTES + text_bytes * ALERT_COPIES,
            alerts: alerts.into(),
            is_partial,
        })
    }

    fn result_size(&self) -> ResultSize {
        let limit =
            if self.group.origin.is_trusted { TRUSTED_RESULT_BYTES_MAX } else { RESULT_BYTES_MAX };
        ResultSize { charge: Charge::standalone(Resource::Bytes("results"), limit), limit }
    }

    /// Returns the label that keeps the results of a namespace's rule in that namespace.
    fn forced_label(&self) -> Option<(&str, &str)> {
        self.group.origin.confinement().map(|namespace| (NAMESPACE, namespace))
    }

    fn relabel_samples(&self, mut vector: Samples) -> Result<Samples, RuleError> {
        let mut size = self.result_size();
        let mut seen = HashSet::new();

        for (labels, _) in &mut vector {
            let added = self.rule.labels.iter().chain([(METRIC_NAME, self.rule.name.as_str())]);
            *labels = labels.iter().chain(added).chain(self.forced_label()).collect();
            size.add(labels.byte_len())?;
            if !seen.insert(labels.clone()) {
                return Err(RuleError::DuplicateLabels { kind: "rule" });
            }
        }

        Ok(vector)
    }

    fn expand_alerts(
        &self,
        rule: &CompiledRule,
        vector: Samples,
        scope: Scope,
    ) -> Result<BTreeMap<Labels, Alert>, RuleError> {
        let expander = Expander::new(&self.shared, scope, self.now);
        let mut expanded_size = self.result_size();
        let mut alerts_size = self.result_size();
        let mut found = BTreeMap::new();

        for (series, value) in vector {
            let data = expander.data(&series, value);
            let added = expand_all(&expander, &rule.labels, &data, &mut expanded_size)?;
            let annotations = expand_all(&expander, &rule.annotations, &data, &mut expanded_size)?;

            let labels: Labels = (series.iter())
                .chain(added.iter().map(|(name, text)| (*name, text.as_str())))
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

            alerts_size.add(alert_size(&alert))?;
            if found.insert(labels, alert).is_some() {
                return Err(RuleError::DuplicateLabels { kind: "alert" });
            }
        }

        Ok(found)
    }
}

/// The size of the labels and annotations of one rule's results so far.
struct ResultSize {
    charge: Charge,
    limit: usize,
}

impl ResultSize {
    fn add(&mut self, bytes: usize) -> Result<(), RuleError> {
        self.charge.add(bytes).map_err(|_| RuleError::ResultsTooLarge { kib: self.limit / KIB })
    }
}

fn expand_all<'a>(
    expander: &Expander,
    templates: &'a [(String, Template)],
    data: &gotmpl::Value,
    size: &mut ResultSize,
) -> Result<Vec<(&'a str, String)>, RuleError> {
    let mut texts = Vec::new();
    for (name, template) in templates {
        let text = expander.expand(template, data);
        size.add(name.len() + text.len())?;
        texts.push((name.as_str(), text));
    }
    Ok(texts)
}

fn alert_size(alert: &Alert) -> usize {
    alert.labels.byte_len() + alert.annotations.byte_len()
}
