//! Parses and validates rule groups.
//!
//! A file with a wrong structure is refused as a whole. A rule with a wrong expression, duration or template
//! is kept with its error, so that the API shows it and the other rules run.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use serde::Deserialize;

use super::template::{ParseError, Template};
use crate::object::Value;
use crate::object::schema::decode;
use crate::observability::monitoring::compiler::{Compiler, shorten};
use crate::observability::monitoring::promql::{self, Query, parse_duration};
use crate::observability::monitoring::storage::{Labels, METRIC_NAME};
use crate::stdx::budget::{Charge, Exceeded, KIB};

const DEFAULT_ALERTS: &[u8] = include_bytes!("../../../../embedded/alerts.yaml");
/// The value of `--disable-default-alerts` that turns off all of them.
pub(super) const ALL_DEFAULT_ALERTS: &str = "all";
const INTERVAL_MIN: i64 = 1000;
/// The shortest interval in a namespace that is not trusted, unless the default interval is shorter.
const UNTRUSTED_INTERVAL_MIN: i64 = 10_000;
/// The memory of a running group and of a rule, without their texts.
const GROUP_BYTES: usize = 8 * KIB;
const RULE_BYTES: usize = 2 * KIB;
/// The memory of a label or annotation without its text.
const PAIR_BYTES: usize = 128;
/// A group's key is in its report and its counters, and in every query that selects those.
const KEY_COPIES: usize = 16;
/// A rule's name and labels are also in its ID and its templates.
const TEXT_COPIES: usize = 4;

/// Why a file, or one of its parts, is not loaded.
#[derive(Debug, thiserror::Error)]
pub(super) enum FileError {
    #[error("{0}")]
    Invalid(String),
    #[error("the namespace has no room for {0} rules")]
    TooManyRules(usize),
    #[error(transparent)]
    TooLarge(#[from] Exceeded),
}

impl FileError {
    /// Says where a mistake is. A limit applies to the whole file.
    fn at(self, place: impl std::fmt::Display) -> Self {
        match self {
            Self::Invalid(error) => Self::Invalid(format!("{place}: {error}")),
            other => other,
        }
    }
}

pub(super) fn invalid(error: impl std::fmt::Display) -> FileError {
    FileError::Invalid(error.to_string())
}

/// Where rules come from.
#[derive(Clone, Debug)]
pub(super) struct Origin {
    /// The name in the API's `file` field.
    pub(super) file: String,
    /// The namespace of the object, or `None` for the built-in rules.
    pub(super) namespace: Option<String>,
    pub(super) is_trusted: bool,
}

impl Origin {
    /// Returns the only namespace whose series the rules may read and write, if there is such a limit.
    pub(super) fn confinement(&self) -> Option<&str> {
        self.namespace.as_deref().filter(|_| !self.is_trusted)
    }
}

/// Durations are in milliseconds.
#[derive(Debug)]
pub(super) struct GroupDefinition {
    pub(super) origin: Origin,
    pub(super) name: String,
    pub(super) interval: i64,
    pub(super) query_offset: i64,
    /// Maximum number of results of each rule, or 0.
    pub(super) limit: usize,
    pub(super) refuses_partial_results: bool,
    pub(super) rules: Vec<Arc<Rule>>,
}

impl GroupDefinition {
    /// Returns a name that is unique in the cluster, as in Prometheus' `rule_group` label.
    pub(super) fn key(&self) -> String {
        format!("{};{}", self.origin.file, self.name)
    }
}

#[derive(Debug)]
pub(super) struct Rule {
    /// Identifies the rule in its group across edits of its expression and annotations.
    pub(super) id: String,
    pub(super) name: String,
    pub(super) is_alert: bool,
    pub(super) expression: String,
    pub(super) labels: Labels,
    pub(super) annotations: Labels,
    pub(super) compiled: Result<CompiledRule, String>,
}

#[derive(Debug)]
pub(super) struct CompiledRule {
    pub(super) query: Arc<Query>,
    /// The `for` field.
    pub(super) pending_for: i64,
    pub(super) keep_firing_for: i64,
    /// The labels and annotations of an alerting rule, by name.
    pub(super) labels: Vec<(String, Template)>,
    pub(super) annotations: Vec<(String, Template)>,
}

/// A string, or a number or boolean that YAML did not read as one.
#[derive(Clone, Default, Deserialize)]
#[serde(try_from = "Value")]
struct Text(String);

impl TryFrom<Value> for Text {
    type Error = &'static str;

    fn try_from(value: Value) -> Result<Self, Self::Error> {
        match value {
            Value::Null => Ok(Self::default()),
            Value::String(text) => Ok(Self(text)),
            Value::Bool(_) | Value::Number(_) => Ok(Self(value.to_string())),
            _ => Err("expected a string (quote a value that starts with {{)"),
        }
    }
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct FileFields {
    groups: Option<Vec<Value>>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct GroupFields {
    name: Text,
    interval: Text,
    query_offset: Text,
    limit: usize,
    labels: Option<BTreeMap<String, Text>>,
    partial_response_strategy: Text,
    rules: Option<Vec<Value>>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct RuleFields {
    record: Text,
    alert: Text,
    expr: Text,
    #[serde(rename = "for")]
    pending_for: Text,
    keep_firing_for: Text,
    labels: Option<BTreeMap<String, Text>>,
    annotations: Option<BTreeMap<String, Text>>,
}

fn duration(field: &str, text: &Text) -> Result<i64, FileError> {
    match text.0.as_str() {
        "" => Ok(0),
        text => parse_duration(text).map_err(|error| invalid(error).at(field)),
    }
}

fn pairs(map: &Option<BTreeMap<String, Text>>) -> impl Iterator<Item = (&str, &str)> {
    map.iter().flatten().map(|(name, value)| (name.as_str(), value.0.as_str()))
}

/// Decodes the text of a rule file.
pub(super) fn decode_file(text: &[u8], tokens_max: usize) -> Result<Value, FileError> {
    decode::small_yaml_document(text, tokens_max).map_err(FileError::Invalid)
}

/// Counts the rules and the empty groups of a file, whatever else is wrong with it.
pub(super) fn count_rules(file: &Value) -> usize {
    let groups = file["groups"].as_array().into_iter().flatten();
    groups.map(|group| group["rules"].as_array().map_or(0, Vec::len).max(1)).sum()
}

/// Parses a rule file, or the spec of a PrometheusRule, and charges the groups' memory to `compiler`.
pub(super) fn parse_groups(
    file: &Value,
    origin: &Origin,
    default_interval: i64,
    compiler: &mut Compiler,
) -> Result<Vec<Arc<GroupDefinition>>, FileError> {
    let fields = Option::<FileFields>::deserialize(file).map_err(invalid)?;

    let mut groups = Vec::new();
    let mut names = HashSet::new();
    for (index, group) in fields.and_then(|file| file.groups).iter().flatten().enumerate() {
        let place = format!("groups[{index}]");
        let group = parse_group(group, origin, default_interval, compiler)
            .map_err(|error| error.at(&place))?;
        if !names.insert(group.name.clone()) {
            return Err(invalid(format!("the name {:?} is used twice", group.name)).at(place));
        }
        groups.push(Arc::new(group));
    }

    Ok(groups)
}

fn parse_group(
    group: &Value,
    origin: &Origin,
    default_interval: i64,
    compiler: &mut Compiler,
) -> Result<GroupDefinition, FileError> {
    let fields = GroupFields::deserialize(group).map_err(invalid)?;
    if fields.name.0.is_empty() {
        return Err(invalid("field 'name' must be set"));
    }
    compiler.charge.add(GROUP_BYTES + KEY_COPIES * (origin.file.len() + fields.name.0.len()))?;

    let interval = match duration("interval", &fields.interval)? {
        0 => default_interval,
        interval => interval,
    };
    let shortest = if origin.is_trusted { INTERVAL_MIN } else { UNTRUSTED_INTERVAL_MIN };
    if interval < shortest.min(default_interval) {
        let seconds = shortest / 1000;
        return Err(invalid(format!("interval: the shortest is {seconds}s in this namespace")));
    }

    let refuses_partial_results = match &*fields.partial_response_strategy.0.to_lowercase() {
        "" | "warn" => false,
        "abort" => true,
        _ => return Err(invalid("partial_response_strategy: use warn or abort")),
    };

    let mut rules = Vec::new();
    let mut occurrences = HashMap::new();
    for (index, rule) in fields.rules.iter().flatten().enumerate() {
        let mut rule = parse_rule(rule, &fields, compiler)
            .map_err(|error| error.at(format!("rules[{index}]")))?;
        let occurrence: &mut usize = occurrences.entry(rule.id.clone()).or_default();
        *occurrence += 1;
        rule.id = format!("{}#{occurrence}", rule.id);
        rules.push(Arc::new(rule));
    }

    Ok(GroupDefinition {
        origin: origin.clone(),
        query_offset: duration("query_offset", &fields.query_offset)?,
        name: fields.name.0,
        interval,
        limit: fields.limit,
        refuses_partial_results,
        rules,
    })
}

fn parse_rule(
    rule: &Value,
    group: &GroupFields,
    compiler: &mut Compiler,
) -> Result<Rule, FileError> {
    let fields = RuleFields::deserialize(rule).map_err(invalid)?;
    let (name, is_alert) = match (fields.alert.0.as_str(), fields.record.0.as_str()) {
        ("", "") => return Err(invalid("one of 'record' or 'alert' must be set")),
        (name, "") => (name, true),
        ("", name) => (name, false),
        _ => return Err(invalid("only one of 'record' and 'alert' must be set")),
    };

    // Each rule gets a copy of the group's labels.
    let labels: Vec<(&str, &str)> = pairs(&group.labels).chain(pairs(&fields.labels)).collect();
    compiler.charge.add(RULE_BYTES + TEXT_COPIES * name.len() + fields.expr.0.len())?;
    for (name, text) in labels.iter().copied().chain(pairs(&fields.annotations)) {
        compiler.charge.add(PAIR_BYTES + TEXT_COPIES * (name.len() + text.len()))?;
    }

    let compiled = match compile(&fields, &labels, is_alert, compiler) {
        Ok(compiled) => Ok(compiled),
        Err(FileError::Invalid(error)) => Err(shorten(&error)),
        Err(limit) => return Err(limit),
    };

    // Escapes can make the ID several times longer than the labels.
    let labels: Labels = labels.into_iter().collect();
    let id = format!("{}{name}{labels}", if is_alert { "" } else { "record " });
    compiler.charge.add_each(2, id.len().saturating_sub(name.len() + labels.byte_len()))?;

    Ok(Rule {
        id,
        name: name.to_owned(),
        is_alert,
        expression: fields.expr.0.trim().to_owned(),
        labels,
        annotations: pairs(&fields.annotations).collect(),
        compiled,
    })
}

fn compile(
    fields: &RuleFields,
    labels: &[(&str, &str)],
    is_alert: bool,
    compiler: &mut Compiler,
) -> Result<CompiledRule, FileError> {
    if fields.expr.0.trim().is_empty() {
        return Err(invalid("field 'expr' must be set in rule"));
    }

    let query = promql::parse_with(&fields.expr.0, compiler).map_err(|error| match error {
        promql::Error::TooLarge(exceeded) => FileError::TooLarge(exceeded),
        other => invalid(other).at("expr"),
    })?;
    if !query.is_instant() {
        return Err(invalid("expr: the result must be an instant vector or a scalar"));
    }
    if let Some((name, _)) = labels.iter().find(|(name, _)| ["", METRIC_NAME].contains(name)) {
        return Err(invalid(format!("invalid label name {name:?}")));
    }

    let mut rule = CompiledRule {
        query: Arc::new(query),
        pending_for: duration("for", &fields.pending_for)?,
        keep_firing_for: duration("keep_firing_for", &fields.keep_firing_for)?,
        labels: Vec::new(),
        annotations: Vec::new(),
    };

    let annotations: Vec<(&str, &str)> = pairs(&fields.annotations).collect();
    if is_alert {
        rule.labels = parse_templates("label", labels, &mut compiler.charge)?;
        rule.annotations = parse_templates("annotation", &annotations, &mut compiler.charge)?;
    } else if rule.pending_for + rule.keep_firing_for > 0 || !annotations.is_empty() {
        return Err(invalid("a recording rule has no 'for', 'keep_firing_for' or 'annotations'"));
    } else if fields.record.0.contains(['{', '}']) {
        return Err(invalid("braces present in the recording rule name; should it be in expr?"));
    }

    Ok(rule)
}

fn parse_templates(
    kind: &str,
    texts: &[(&str, &str)],
    charge: &mut Charge,
) -> Result<Vec<(String, Template)>, FileError> {
    let mut templates = Vec::new();
    for &(name, text) in texts {
        let template = Template::parse(text, charge).map_err(|error| match error {
            ParseError::TooLarge(exceeded) => FileError::TooLarge(exceeded),
            other => invalid(other).at(format!("{kind} {name:?}")),
        })?;
        templates.push((name.to_owned(), template));
    }
    Ok(templates)
}

/// Returns the built-in rule file without the `disabled` alerts.
pub(super) fn default_alerts(disabled: &[String]) -> Value {
    if disabled.iter().any(|name| name == ALL_DEFAULT_ALERTS) {
        return Value::Null;
    }

    let mut file = decode_file(DEFAULT_ALERTS, usize::MAX).unwrap_or_default();
    if let Some(Value::Array(rules)) = file.pointer_mut("/groups/0/rules") {
        rules.retain(|rule| disabled.iter().all(|name| rule["alert"] != **name));
    }
    file
}

pub(super) fn default_alert_names() -> Vec<String> {
    let file = default_alerts(&[]);
    let rules = file["groups"][0]["rules"].as_array().into_iter().flatten();
    let mut names: Vec<String> =
        rules.filter_map(|rule| rule["alert"].as_str()).map(str::to_owned).collect();
    names.dedup();
    names
}
