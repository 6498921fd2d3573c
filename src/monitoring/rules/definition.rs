//! Parses and validates rule groups.
//!
//! A file with a wrong structure is refused as a whole. A rule with a wrong expression, duration or template
//! is kept with its error, so that the API shows it and the other rules run.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use serde::Deserialize;

use super::template::Template;
use crate::monitoring::promql::{self, Query, parse_duration};
use crate::monitoring::storage::{Labels, METRIC_NAME, Visibility};
use crate::object::Value;
use crate::object::schema::decode;

const DEFAULT_ALERTS: &[u8] = include_bytes!("../../../embedded/alerts.yaml");
/// The value of `--disable-default-alerts` that turns off all of them.
pub(super) const ALL_DEFAULT_ALERTS: &str = "all";
const INTERVAL_MIN: i64 = 1000;
/// The shortest interval in a namespace that is not trusted, unless the default interval is shorter.
const UNTRUSTED_INTERVAL_MIN: i64 = 10_000;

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

    pub(super) fn visibility(&self) -> Visibility {
        self.confinement().map_or(Visibility::All, |own| Visibility::Only([own.to_owned()].into()))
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

fn duration(field: &str, text: &Text) -> Result<i64, String> {
    match text.0.as_str() {
        "" => Ok(0),
        text => parse_duration(text).map_err(|error| format!("{field}: {error}")),
    }
}

fn pairs(map: &Option<BTreeMap<String, Text>>) -> impl Iterator<Item = (&str, &str)> {
    map.iter().flatten().map(|(name, value)| (name.as_str(), value.0.as_str()))
}

/// Decodes the text of a rule file.
pub(super) fn decode_file(text: &[u8]) -> Result<Value, String> {
    let mut documents = decode::yaml_documents(text)?;
    match documents.len() {
        0 | 1 => Ok(documents.pop().unwrap_or_default()),
        _ => Err("a rule file must have one YAML document".to_owned()),
    }
}

/// Parses a rule file, or the spec of a PrometheusRule.
pub(super) fn parse_groups(
    file: &Value,
    origin: &Origin,
    default_interval: i64,
) -> Result<Vec<Arc<GroupDefinition>>, String> {
    let fields = Option::<FileFields>::deserialize(file).map_err(|error| error.to_string())?;
    let (mut groups, mut names) = (Vec::new(), HashSet::new());
    for (index, group) in fields.and_then(|file| file.groups).iter().flatten().enumerate() {
        let group = parse_group(group, origin, default_interval)
            .map_err(|error| format!("groups[{index}]: {error}"))?;
        if !names.insert(group.name.clone()) {
            return Err(format!("groups[{index}]: the name {:?} is used twice", group.name));
        }
        groups.push(Arc::new(group));
    }
    Ok(groups)
}

fn parse_group(
    group: &Value,
    origin: &Origin,
    default_interval: i64,
) -> Result<GroupDefinition, String> {
    let fields = GroupFields::deserialize(group).map_err(|error| error.to_string())?;
    if fields.name.0.is_empty() {
        return Err("field 'name' must be set".to_owned());
    }
    let interval = match duration("interval", &fields.interval)? {
        0 => default_interval,
        interval => interval,
    };
    let shortest = if origin.is_trusted { INTERVAL_MIN } else { UNTRUSTED_INTERVAL_MIN };
    if interval < shortest.min(default_interval) {
        return Err(format!("interval: the shortest is {}s in this namespace", shortest / 1000));
    }
    let refuses_partial_results = match &*fields.partial_response_strategy.0.to_lowercase() {
        "" | "warn" => false,
        "abort" => true,
        _ => return Err("partial_response_strategy: use warn or abort".to_owned()),
    };
    let (mut rules, mut occurrences) = (Vec::new(), HashMap::new());
    for (index, rule) in fields.rules.iter().flatten().enumerate() {
        let mut rule =
            parse_rule(rule, &fields).map_err(|error| format!("rules[{index}]: {error}"))?;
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

fn parse_rule(rule: &Value, group: &GroupFields) -> Result<Rule, String> {
    let fields = RuleFields::deserialize(rule).map_err(|error| error.to_string())?;
    let (name, is_alert) = match (fields.alert.0.as_str(), fields.record.0.as_str()) {
        ("", "") => return Err("one of 'record' or 'alert' must be set".to_owned()),
        (name, "") => (name, true),
        ("", name) => (name, false),
        _ => return Err("only one of 'record' and 'alert' must be set".to_owned()),
    };
    let labels: Vec<(&str, &str)> = pairs(&group.labels).chain(pairs(&fields.labels)).collect();
    let compiled = compile(&fields, &labels, is_alert);
    let labels: Labels = labels.into_iter().collect();
    Ok(Rule {
        id: format!("{}{name}{labels}", if is_alert { "" } else { "record " }),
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
) -> Result<CompiledRule, String> {
    if fields.expr.0.trim().is_empty() {
        return Err("field 'expr' must be set in rule".to_owned());
    }
    let query = promql::parse(&fields.expr.0).map_err(|error| format!("expr: {error}"))?;
    if !query.is_instant() {
        return Err("expr: the result must be an instant vector or a scalar".to_owned());
    }
    if let Some((name, _)) = labels.iter().find(|(name, _)| ["", METRIC_NAME].contains(name)) {
        return Err(format!("invalid label name {name:?}"));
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
        rule.labels = parse_templates("label", labels)?;
        rule.annotations = parse_templates("annotation", &annotations)?;
    } else if rule.pending_for + rule.keep_firing_for > 0 || !annotations.is_empty() {
        return Err("a recording rule has no 'for', 'keep_firing_for' or 'annotations'".to_owned());
    } else if fields.record.0.contains(['{', '}']) {
        return Err("braces present in the recording rule name; should it be in expr?".to_owned());
    }
    Ok(rule)
}

fn parse_templates(kind: &str, texts: &[(&str, &str)]) -> Result<Vec<(String, Template)>, String> {
    let parse = |&(name, text): &(&str, &str)| match Template::parse(text) {
        Ok(template) => Ok((name.to_owned(), template)),
        Err(error) => Err(format!("{kind} {name:?}: {error}")),
    };
    texts.iter().map(parse).collect()
}

/// Returns the built-in rule file without the `disabled` alerts.
pub(super) fn default_alerts(disabled: &[String]) -> Value {
    if disabled.iter().any(|name| name == ALL_DEFAULT_ALERTS) {
        return Value::Null;
    }
    let mut file = decode_file(DEFAULT_ALERTS).unwrap_or_default();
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
