//! Collects rule groups from the built-in file, PrometheusRule objects and labelled ConfigMaps.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{ConfigMap, ObjectReference};
use tokio::sync::Notify;

use super::RuleContext;
use super::definition::{GroupDefinition, Origin, decode_file, default_alerts, parse_groups};
use crate::monitoring::scrape::custom::PrometheusRule;
use crate::object::Value;
use crate::reconcile::change::reference_to;
use crate::reconcile::definitions::watch_when_defined;
use crate::reconcile::informer::{CacheSync, Subscription};
use crate::reconcile::{EventType, Informer, Object, Recorder};
use crate::stdx::tasks::Tasks;

const CONFIG_MAP_SELECTOR: &str = "clusterd.io/rules=true";
/// The built-in alerts start without the objects' rules if those cannot be listed for this long.
const SYNC_TIMEOUT: Duration = Duration::from_secs(30);
/// The wait after a change, which joins a burst of changes into one reload.
const RELOAD_DELAY: Duration = Duration::from_millis(200);
/// Maximum number of rules and groups in a namespace, and in one that is trusted.
const RULES_MAX: usize = 300;
const TRUSTED_RULES_MAX: usize = 5000;
const EVENT_CHARS_MAX: usize = 1000;

type Groups = Vec<Arc<GroupDefinition>>;

/// The rules of one file.
#[derive(Clone, Default)]
struct LoadedFile {
    revision: u64,
    /// The groups of the last version that had a valid structure.
    groups: Groups,
    is_over_limit: bool,
}

#[derive(Clone)]
pub(super) struct Sources {
    config_maps: Informer<ConfigMap>,
    prometheus_rules: Informer<PrometheusRule>,
    changed: Arc<Notify>,
    _subscriptions: Arc<[Subscription; 2]>,
    recorder: Recorder,
    trusted_namespaces: Vec<String>,
    disabled_alerts: Vec<String>,
    default_interval: i64,
    built_in: Option<Groups>,
    files: HashMap<String, LoadedFile>,
}

/// A file in an object, which is decoded only if it has changed.
struct SourceFile<'a> {
    name: String,
    /// What an event says before the error.
    prefix: String,
    object: ObjectReference,
    revision: u64,
    decode: Box<dyn Fn() -> Result<Value, String> + 'a>,
}

impl Sources {
    pub(super) fn start(context: &RuleContext, tasks: &Tasks) -> Self {
        let client = || context.client.clone();
        let config_maps =
            Informer::<ConfigMap>::start(tasks, client(), "", CONFIG_MAP_SELECTOR, "");
        let prometheus_rules = watch_when_defined::<PrometheusRule>(client(), tasks);
        let changed = Arc::new(Notify::new());
        let (first, second) = (changed.clone(), changed.clone());
        Self {
            _subscriptions: Arc::new([
                config_maps.subscribe(move |_| first.notify_one()),
                prometheus_rules.subscribe(move |_| second.notify_one()),
            ]),
            config_maps,
            prometheus_rules,
            changed,
            recorder: Recorder::new(client(), context.clock.clone(), tasks, "rule-evaluator", ""),
            trusted_namespaces: context.trusted_namespaces.clone(),
            disabled_alerts: context.options.disable_default_alerts.clone(),
            default_interval: context.options.rule_evaluation_interval.as_millis() as i64,
            built_in: None,
            files: HashMap::new(),
        }
    }

    pub(super) async fn synced(&self) {
        let both =
            async { tokio::join!(self.config_maps.synced(), self.prometheus_rules.synced()) };
        if tokio::time::timeout(SYNC_TIMEOUT, both).await.is_err() {
            tracing::warn!(
                "cannot list PrometheusRules or ConfigMaps; their rules will start later"
            );
        }
    }

    pub(super) async fn changed(&self) {
        self.changed.notified().await;
        tokio::time::sleep(RELOAD_DELAY).await;
    }

    /// Returns all groups by key. A group whose object is unchanged keeps its `Arc`.
    pub(super) async fn load(&mut self) -> anyhow::Result<BTreeMap<String, Arc<GroupDefinition>>> {
        let mut next = self.clone();
        let groups;
        (groups, *self) = tokio::task::spawn_blocking(move || (next.reload(), next)).await?;
        Ok(groups.into_iter().map(|group| (group.key(), group)).collect())
    }

    fn reload(&mut self) -> Groups {
        let built_in = self.built_in.get_or_insert_with(|| {
            let origin = Origin { file: "built-in".to_owned(), namespace: None, is_trusted: true };
            let file = default_alerts(&self.disabled_alerts);
            parse_groups(&file, &origin, self.default_interval).unwrap_or_default()
        });
        let mut groups = built_in.clone();
        let (config_maps, rules) = (self.config_maps.list(""), self.prometheus_rules.list(""));
        let (mut previous, mut counts) = (std::mem::take(&mut self.files), HashMap::new());
        for source in source_files(&config_maps, &rules) {
            let mut file = previous.remove(&source.name).unwrap_or_default();
            let namespace = source.object.namespace.clone().unwrap_or_default();
            let is_trusted = self.trusted_namespaces.contains(&namespace);
            let limit = if is_trusted { TRUSTED_RULES_MAX } else { RULES_MAX };
            let count: &mut usize = counts.entry(namespace.clone()).or_default();
            let origin =
                Origin { file: source.name.clone(), namespace: Some(namespace), is_trusted };
            let is_changed =
                std::mem::replace(&mut file.revision, source.revision) != source.revision;
            if is_changed || file.is_over_limit {
                self.parse(&source, &origin, &mut file, is_changed);
            }
            let size: usize = file.groups.iter().map(|group| group.rules.len().max(1)).sum();
            let was_over_limit = std::mem::replace(&mut file.is_over_limit, *count + size > limit);
            if !file.is_over_limit {
                *count += size;
                groups.extend(file.groups.iter().cloned());
            } else {
                file.groups.clear();
                if is_changed || !was_over_limit {
                    self.report(
                        &source,
                        &format!("not loaded: a namespace may have {limit} rules"),
                    );
                }
            }
            self.files.insert(source.name, file);
        }
        groups
    }

    fn parse(
        &self,
        source: &SourceFile<'_>,
        origin: &Origin,
        file: &mut LoadedFile,
        reports: bool,
    ) {
        let parsed = (source.decode)();
        let problems: Vec<String> =
            match parsed.and_then(|value| parse_groups(&value, origin, self.default_interval)) {
                Ok(groups) => {
                    file.groups = groups;
                    file.groups.iter().flat_map(|group| rule_errors(group)).collect()
                }
                Err(error) if file.groups.is_empty() => vec![format!("not loaded: {error}")],
                Err(error) => vec![format!("the previous version stays in use: {error}")],
            };
        if reports && !problems.is_empty() {
            self.report(source, &problems.join("; "));
        }
    }

    fn report(&self, source: &SourceFile<'_>, problem: &str) {
        let message: String =
            source.prefix.chars().chain(problem.chars()).take(EVENT_CHARS_MAX).collect();
        self.recorder.event(&source.object, EventType::Warning, "InvalidRules", message);
    }
}

fn rule_errors(group: &GroupDefinition) -> impl Iterator<Item = String> {
    group.rules.iter().filter_map(|rule| {
        let error = rule.compiled.as_ref().err()?;
        Some(format!("rule {:?} of group {:?}: {error}", rule.name, group.name))
    })
}

fn source_files<'a>(
    config_maps: &'a [Arc<ConfigMap>],
    rules: &'a [Arc<PrometheusRule>],
) -> Vec<SourceFile<'a>> {
    let mut files = Vec::new();
    for rule in rules {
        files.push(SourceFile {
            name: format!("prometheusrule/{}", rule.key()),
            prefix: String::new(),
            object: reference_to(&**rule),
            revision: rule.revision(),
            decode: Box::new(|| Ok(rule.spec.clone())),
        });
    }
    for map in config_maps {
        let texts = map.data.iter().flatten().map(|(key, text)| (key, text.as_bytes()));
        // kubectl puts a file in UTF-16 into `binaryData`.
        let binaries = map.binary_data.iter().flatten().map(|(key, bytes)| (key, &bytes.0[..]));
        for (key, bytes) in texts.chain(binaries) {
            files.push(SourceFile {
                name: format!("configmap/{}/{key}", map.key()),
                prefix: format!("{key}: "),
                object: reference_to(&**map),
                revision: map.revision(),
                decode: Box::new(move || decode_file(bytes)),
            });
        }
    }
    files
}
