//! Validation of a JobSpec, including the template of a CronJob.
//!
//! Indexed Jobs have extra limits because their status lists indexes and must fit in one object.

use std::collections::HashSet;

use super::{NAME_LABELS, UID_LABELS};
use crate::api::resources::field::{Errors, Field};
use crate::api::resources::{names, podspec, validate};
use crate::object::selector::Selector;
use crate::object::{Value, meta};

/// Maximum parallelism of an indexed Job.
const INDEXED_PARALLELISM_MAX: i64 = 100_000;
const FAILED_INDEXES_MAX: i64 = 100_000;
/// Above this many completions, a Job with `backoffLimitPerIndex` has stricter limits on `parallelism`
/// and `maxFailedIndexes`.
const COMPLETIONS_SOFT_MAX: i64 = 100_000;
const HIGH_PARALLELISM_MAX: i64 = 10_000;
const HIGH_FAILED_INDEXES_MAX: i64 = 10_000;
const MANAGED_BY_BYTES_MAX: usize = 63;
const FAILURE_RULES_MAX: usize = 20;
const EXIT_CODES_MAX: usize = 255;
const CONDITION_PATTERNS_MAX: usize = 20;
const ACTIONS: &[&str] = &["Count", "FailIndex", "FailJob", "Ignore"];

/// Validates a Job. If `prefixed` is true, its pod template must also have the generated
/// `batch.kubernetes.io/` labels.
pub(super) fn validate_job(job: &Value, prefixed: bool, out: &mut Errors) {
    let root = Field::root(job);
    let spec = root.get("spec");
    validate_generated_selector(&root, prefixed, out);
    check_template_spec(&spec, out);

    let selector = spec.get("selector");
    if selector.is_set() {
        validate::label_selector(&selector, out);
    } else {
        out.push(selector.required(""));
    }
    validate::selector_matches(&selector, &spec.get("template"), out);

    // The hostname of an indexed pod ends in its index, so the highest index must fit.
    let completions = spec.get("completions").as_integer().unwrap_or(0);
    if spec.get("completionMode").str_or_empty() == "Indexed" && completions > 0 {
        let host = format!("{}-{}", meta::name(job), completions - 1);
        if !names::validate_dns_label(&host).is_empty() {
            let metadata = root.get("metadata");
            let name = metadata.get("name");
            let detail = format!("will not able to create pod with invalid DNS label: {host}");
            out.push(name.invalid(detail));
        }
    }
}

fn validate_generated_selector(root: &Field, prefixed: bool, out: &mut Errors) {
    let metadata = root.get("metadata");
    let spec = root.get("spec");
    let selector = spec.get("selector");
    if spec.get("manualSelector").is_true() || !selector.is_set() {
        return;
    }

    let uid = metadata.get("uid").str_or_empty();
    let name = metadata.get("name").str_or_empty();
    if uid.is_empty() {
        out.push(metadata.get("uid").required(""));
    }

    let template = spec.get("template");
    let template = template.get("metadata");
    let labels = template.get("labels");
    let count = if prefixed { 2 } else { 1 };
    let expected: Vec<(&str, &str)> =
        (0..count).flat_map(|at| [(UID_LABELS[at], uid), (NAME_LABELS[at], name)]).collect();
    for (key, value) in &expected {
        let label = labels.map_entry(key);
        if !label.is_set() {
            out.push(label.required(&format!("must be '{value}'")));
        } else if label.str_or_empty() != *value {
            // Upstream reports the whole label map as the invalid value.
            out.push(
                label.invalid_with_value(labels.value().clone(), format!("must be '{value}'")),
            );
        }
    }

    let found = |key: &str| expected.iter().find(|(name, _)| *name == key).map(|(_, value)| *value);
    if Selector::from_label_selector(selector.value()).is_ok_and(|it| !it.matches_by(found)) {
        out.push(selector.invalid("`selector` not auto-generated"));
    }
}

/// Validates a JobSpec, except for its selector.
pub(in crate::api::resources::batch) fn check_template_spec(spec: &Field, out: &mut Errors) {
    let numbers = [
        "parallelism",
        "completions",
        "activeDeadlineSeconds",
        "backoffLimit",
        "ttlSecondsAfterFinished",
        "backoffLimitPerIndex",
        "maxFailedIndexes",
    ];
    validate::all_non_negative(spec, &numbers, out);

    let per_index = spec.get("backoffLimitPerIndex");
    let failed = spec.get("maxFailedIndexes");
    if failed.is_set() && !per_index.is_set() {
        out.push(per_index.required("when maxFailedIndexes is specified"));
    }
    validate_managed_by(&spec.get("managedBy"), out);

    let mode = spec.get("completionMode");
    validate::optional_one_of(&mode, &["NonIndexed", "Indexed"], out);
    if mode.str_or_empty() == "Indexed" {
        validate_indexed_job(spec, out);
    } else if !mode.is_set() || mode.str_or_empty() == "NonIndexed" {
        for field in [&per_index, &failed].into_iter().filter(|field| field.is_set()) {
            out.push(field.invalid("requires indexed completion mode"));
        }
    }

    validate_failure_policy(spec, out);
    validate_success_policy(spec, out);

    let replacement = spec.get("podReplacementPolicy");
    if spec.get("podFailurePolicy").is_set() {
        validate::optional_one_of(&replacement, &["Failed"], out);
    } else {
        validate::optional_one_of(&replacement, &["Failed", "TerminatingOrFailed"], out);
    }

    let template = spec.get("template");
    podspec::validate_template(&template, out);

    let pod = template.get("spec");
    let policy = pod.get("restartPolicy");
    match policy.str_or_empty() {
        "" | "Always" => out.push(policy.required("valid values: \"OnFailure\", \"Never\"")),
        "Never" => {}
        "OnFailure" if spec.get("podFailurePolicy").is_set() => {
            let detail = "only \"Never\" is supported when podFailurePolicy is specified";
            out.push(policy.invalid(detail));
        }
        "OnFailure" => {}
        _ => out.push(policy.not_supported(&["OnFailure", "Never"])),
    }
}

fn validate_managed_by(field: &Field, out: &mut Errors) {
    if !field.is_set() {
        return;
    }
    validate::domain_prefixed_path(field, out);
    if field.str_or_empty().len() > MANAGED_BY_BYTES_MAX {
        out.push(field.too_long(MANAGED_BY_BYTES_MAX));
    }
}

fn validate_indexed_job(spec: &Field, out: &mut Errors) {
    let completions = spec.get("completions");
    let parallelism = spec.get("parallelism");
    let failed = spec.get("maxFailedIndexes");

    if !completions.is_set() {
        out.push(completions.required("when completion mode is Indexed"));
    }
    let tail = " when completion mode is Indexed";
    validate_at_most(&parallelism, INDEXED_PARALLELISM_MAX, tail, out);

    let total = completions.as_integer().unwrap_or(i64::MAX);
    if failed.as_integer().is_some_and(|failed| failed > total) {
        out.push(failed.invalid("must be less than or equal to completions"));
    }
    validate_at_most(&failed, FAILED_INDEXES_MAX, "", out);

    let many = completions.as_integer().is_some_and(|total| total > COMPLETIONS_SOFT_MAX);
    if many && spec.get("backoffLimitPerIndex").is_set() {
        if !failed.is_set() {
            out.push(failed.required(&format!(
                "must be specified when completions is above {COMPLETIONS_SOFT_MAX}"
            )));
        }
        let tail = format!(
            " when completions are above {COMPLETIONS_SOFT_MAX} and used with backoff limit per \
             index"
        );
        validate_at_most(&parallelism, HIGH_PARALLELISM_MAX, &tail, out);
        validate_at_most(&failed, HIGH_FAILED_INDEXES_MAX, &tail, out);
    }
}

/// Rejects an integer above `max`. `tail` ends the message.
fn validate_at_most(field: &Field, max: i64, tail: &str, out: &mut Errors) {
    if field.as_integer().is_some_and(|number| number > max) {
        out.push(field.invalid(format!("must be less than or equal to {max}{tail}")));
    }
}

fn validate_failure_policy(spec: &Field, out: &mut Errors) {
    let policy = spec.get("podFailurePolicy");
    let rules = policy.get("rules");
    if rules.len() > FAILURE_RULES_MAX {
        out.push(rules.too_many(FAILURE_RULES_MAX));
    }

    for rule in rules.items().take(FAILURE_RULES_MAX) {
        let action = rule.get("action");
        let codes = rule.get("onExitCodes");
        let conditions = rule.get("onPodConditions");
        if action.str_or_empty().is_empty() {
            out.push(action.required(&format!("valid values: {ACTIONS:?}").replace(',', "")));
        } else if action.str_or_empty() == "FailIndex" && !spec.get("backoffLimitPerIndex").is_set()
        {
            out.push(action.invalid("requires the backoffLimitPerIndex to be set"));
        } else {
            validate::optional_one_of(&action, ACTIONS, out);
        }

        match (codes.is_set(), !conditions.is_empty()) {
            (true, true) => out.push(invalid_without_value(
                &rule,
                "specifying both OnExitCodes and OnPodConditions is not supported",
            )),
            (false, false) => out.push(invalid_without_value(
                &rule,
                "specifying one of OnExitCodes and OnPodConditions is required",
            )),
            _ => {}
        }
        if codes.is_set() {
            validate_exit_codes(spec, &codes, out);
        }

        if conditions.len() > CONDITION_PATTERNS_MAX {
            out.push(conditions.too_many(CONDITION_PATTERNS_MAX));
        }
        for pattern in conditions.items() {
            validate::string_format(&pattern.get("type"), names::validate_qualified_name, out);
            validate::require_one_of(&pattern.get("status"), &["False", "True", "Unknown"], out);
        }
    }
}

/// Builds an "Invalid value" error without the value (upstream's `OmitValueType`).
pub(super) fn invalid_without_value(
    field: &Field,
    detail: &str,
) -> crate::object::status::FieldError {
    field.invalid_omitting_value(detail)
}

fn validate_exit_codes(spec: &Field, codes: &Field, out: &mut Errors) {
    let operator = codes.get("operator");
    let values = codes.get("values");
    validate::require_one_of(&operator, &["In", "NotIn"], out);

    let container = codes.get("containerName");
    let template = spec.get("template");
    let pod = template.get("spec");
    let known = ["containers", "initContainers"].iter().any(|list| {
        pod.get(list)
            .items()
            .any(|item| item.get("name").str_or_empty() == container.str_or_empty())
    });
    if container.is_set() && !known {
        let detail = "must be one of the container or initContainer names in the pod template";
        out.push(container.invalid(detail));
    }

    if values.is_empty() {
        out.push(values.invalid("at least one value is required"));
    } else if values.len() > EXIT_CODES_MAX {
        out.push(values.too_many(EXIT_CODES_MAX));
    }

    let numbers: Vec<i64> = values.items().filter_map(|value| value.as_integer()).collect();
    let mut seen = HashSet::new();
    for (at, number) in numbers.iter().enumerate() {
        if operator.str_or_empty() == "In" && *number == 0 {
            out.push(values.list_item(at).invalid("must not be 0 for the In operator"));
        }
        if !seen.insert(number) {
            out.push(values.list_item(at).duplicate());
        }
    }
    if !numbers.is_sorted() {
        out.push(values.invalid("must be ordered"));
    }
}

fn validate_success_policy(spec: &Field, out: &mut Errors) {
    const RULES_MAX: usize = 20;

    let policy = spec.get("successPolicy");
    if !policy.is_set() {
        return;
    }
    if spec.get("completionMode").str_or_empty() != "Indexed" {
        out.push(policy.invalid("requires indexed completion mode"));
        return;
    }

    let rules = policy.get("rules");
    let total = spec.get("completions").as_integer().unwrap_or(0);
    if rules.is_empty() {
        let detail = "at least one rules must be specified when the successPolicy is specified";
        out.push(rules.required(detail));
    }
    if rules.len() > RULES_MAX {
        out.push(rules.too_many(RULES_MAX));
    }

    for rule in rules.items() {
        let count = rule.get("succeededCount");
        let indexes = rule.get("succeededIndexes");
        if !count.is_set() && !indexes.is_set() {
            let detail = "at least one of succeededCount or succeededIndexes must be specified";
            out.push(rule.required(detail));
        }

        let mut listed = i64::MAX;
        if indexes.is_set() {
            match count_completion_indexes(indexes.str_or_empty(), total) {
                Ok(count) => listed = count,
                Err(detail) => {
                    listed = 0;
                    out.push(indexes.invalid(format!("error parsing succeededIndexes: {detail}")));
                }
            }
        }

        validate::non_negative(&count, out);
        if count.as_integer().is_some_and(|count| count > total) {
            out.push(count.invalid(format!(
                "must be less than or equal to {total} (the number of specified completions)"
            )));
        }
        if count.as_integer().is_some_and(|count| count > listed) {
            out.push(count.invalid(format!(
                "must be less than or equal to {listed} (the number of indexes in the specified \
                 succeededIndexes field)"
            )));
        }
    }
}

/// Why a list of completion indexes is invalid.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum IndexListError {
    #[error("cannot convert string to integer for index: {0:?}")]
    NotANumber(String),
    #[error("too large index: {0:?}")]
    TooLarge(String),
    #[error("non-increasing order, previous: {previous}, current: {current}")]
    NotIncreasing { previous: i64, current: i64 },
}

/// Counts the completion indexes in a list such as "1,3-5". They must be increasing and less than
/// `total`.
pub(super) fn count_completion_indexes(text: &str, total: i64) -> Result<i64, IndexListError> {
    let mut count = 0;
    let mut last = -1;
    for part in text.split(',').filter(|_| !text.is_empty()) {
        let (from, to) = part.split_once('-').unwrap_or((part, part));
        let from = parse_index(from)?;
        let to = parse_index(to)?;

        if from >= total || to >= total {
            return Err(IndexListError::TooLarge(part.to_owned()));
        }
        if from <= last || to < from {
            return Err(IndexListError::NotIncreasing { previous: last, current: from });
        }

        count += to - from + 1;
        last = to;
    }
    Ok(count)
}

fn parse_index(text: &str) -> Result<i64, IndexListError> {
    text.parse().map_err(|_| IndexListError::NotANumber(text.to_owned()))
}

/// Rejects changes to a Job's immutable fields.
pub(super) fn check_update(new: &Value, old: &Value, out: &mut Errors) {
    let root = Field::root(new);
    let spec = root.get("spec");
    let completions = spec.get("completions");
    let before = meta::at(old, &["spec", "completions"]).unwrap_or(&Value::Null);
    if !validate::semantic_eq(completions.value(), before) {
        if spec.get("completionMode").str_or_empty() != "Indexed" {
            out.push(completions.invalid(validate::IMMUTABLE));
        } else if completions.is_set()
            && completions.as_integer() != spec.get("parallelism").as_integer()
        {
            out.push(completions.invalid("can only be modified in tandem with spec.parallelism"));
        }
    }

    validate::immutable_at(new, old, &["spec", "selector"], out);
    validate_template_update(new, old, out);
    for name in
        ["completionMode", "podFailurePolicy", "backoffLimitPerIndex", "managedBy", "successPolicy"]
    {
        validate::immutable_at(new, old, &["spec", name], out);
    }
}

/// The pod template is immutable. While a Job is suspended without active pods, its scheduling fields,
/// metadata and container resources may still change.
fn validate_template_update(new: &Value, old: &Value, out: &mut Errors) {
    let path = ["spec", "template"];
    let template = meta::at(new, &path).cloned().unwrap_or_default();
    let mut allowed = meta::at(old, &path).cloned().unwrap_or_default();

    let suspended = meta::at(old, &["spec", "suspend"]) == Some(&Value::Bool(true));
    let started = !meta::text(old, &["status", "startTime"]).is_empty();
    let has_suspended_condition =
        crate::api::resources::columns::condition_status(old, "Suspended") == "True";
    let active = meta::at(old, &["status", "active"]).and_then(Value::as_i64).unwrap_or(0);
    let is_adjustable = suspended && (!started || has_suspended_condition) && active == 0;
    if is_adjustable {
        let mut allow_change = |path: &[&str]| match meta::at(&template, path) {
            Some(value) => meta::set(&mut allowed, path, value.clone()),
            None => drop(meta::remove(&mut allowed, path)),
        };
        allow_change(&["spec", "affinity", "nodeAffinity"]);
        allow_change(&["spec", "nodeSelector"]);
        allow_change(&["spec", "tolerations"]);
        allow_change(&["spec", "schedulingGates"]);
        allow_change(&["metadata", "annotations"]);
        allow_change(&["metadata", "labels"]);

        for list in ["containers", "initContainers"] {
            let requested = meta::at(&template, &["spec", list]).and_then(Value::as_array);
            let stored = meta::at_mut(&mut allowed, &["spec", list]).and_then(Value::as_array_mut);
            let pairs = stored.into_iter().flatten().zip(requested.into_iter().flatten());
            for (stored, requested) in pairs.filter(|(a, b)| a.get("name") == b.get("name")) {
                if let Some(resources) = requested.get("resources") {
                    meta::set(stored, &["resources"], resources.clone());
                }
            }
        }
    }

    let root = Field::root(new);
    let template = root.named_child("spec.template", &template);
    let allowed = Field::root(&allowed);
    if is_adjustable {
        validate::immutable(&template.get("spec"), &allowed.get("spec"), out);
    } else {
        validate::immutable(&template, &allowed, out);
    }
}
