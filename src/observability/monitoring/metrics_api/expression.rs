//! Translates the name and the selector of an autoscaler's metric into PromQL.

use crate::object::Value;
use crate::object::selector::{Operator, Selector};
use crate::object::status::{Result, Status};
use crate::observability::monitoring::storage::NAMESPACE;

/// The range of a counter's rate. It holds two samples at any scrape interval up to a minute.
const RATE_RANGE: &str = "2m";

/// Quotes a string. JSON's escapes are valid in PromQL.
fn quote(text: &str) -> String {
    Value::from(text).to_string()
}

/// Converts a Kubernetes label key to the name that it has on series.
fn label_name(key: &str) -> String {
    let name = key.replace(|character: char| !character.is_ascii_alphanumeric(), "_");
    if name.starts_with(|first: char| first.is_ascii_digit()) { format!("_{name}") } else { name }
}

/// Returns the series label that names an object of a resource such as `queues.example.com`.
pub(super) fn singular(resource: &str) -> String {
    let plural = resource.split('.').next().unwrap_or(resource);
    let endings = [("ies", "y"), ("sses", "ss"), ("xes", "x"), ("ches", "ch"), ("s", "")];
    let singular = endings.iter().find_map(|(ending, replacement)| {
        plural.strip_suffix(ending).map(|stem| format!("{stem}{replacement}"))
    });
    label_name(singular.as_deref().unwrap_or(plural))
}

/// Returns the matchers of a label selector, each after a comma.
fn matchers(selector: &Selector) -> Result<String> {
    let mut text = String::new();
    for requirement in &selector.requirements {
        let values: Vec<String> = requirement.values.iter().map(|it| regex::escape(it)).collect();
        let operator = match requirement.operator {
            Operator::In => "=~",
            Operator::NotIn => "!~",
            Operator::Exists => "!=",
            Operator::DoesNotExist => "=",
            Operator::GreaterThan | Operator::LessThan => {
                return Err(Status::bad_request("a metric selector cannot use > or <"));
            }
        };
        text += &format!(",{}{operator}{}", label_name(&requirement.key), quote(&values.join("|")));
    }
    Ok(text)
}

/// Returns an expression for a metric's series. A counter gives its rate per second.
///
/// As in prometheus-adapter's default rules, a counter can be named without its `_total`. The suffix
/// `_per_second` asks for the rate of a counter with any name.
pub(super) fn series(metric: &str, selector: &Selector) -> Result<String> {
    let matchers = matchers(selector)?;
    let value = |name: &str| format!("{{__name__={}{matchers}}}", quote(name));
    let rate = |name: &str| format!("rate({}[{RATE_RANGE}])", value(name));

    Ok(match metric.strip_suffix("_per_second").filter(|counter| !counter.is_empty()) {
        Some(counter) => {
            format!(
                "{} or {} or {}",
                value(metric),
                rate(&format!("{counter}_total")),
                rate(counter)
            )
        }
        None if metric.ends_with("_total") => rate(metric),
        None => format!("{} or {}", value(metric), rate(&format!("{metric}_total"))),
    })
}

/// Returns an expression for the sum of a metric's series for each value of `label`.
pub(super) fn per_object(metric: &str, selector: &Selector, label: &str) -> Result<String> {
    let series = series(metric, selector)?;
    Ok(match label {
        NAMESPACE => format!("sum by ({label}) ({series})"),
        // An object that several jobs scrape must count only once.
        _ => format!("max by ({label}) (sum by ({label}, job) ({series}))"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::observability::monitoring::promql;

    #[test]
    fn counters_become_rates() {
        for (metric, expected) in [
            ("a_total", r#"rate({__name__="a_total"}[2m])"#),
            ("a", r#"{__name__="a"} or rate({__name__="a_total"}[2m])"#),
            (
                "a_per_second",
                r#"{__name__="a_per_second"} or rate({__name__="a_total"}[2m]) or rate({__name__="a"}[2m])"#,
            ),
        ] {
            assert_eq!(series(metric, &Selector::everything()).unwrap(), expected);
        }
    }

    #[test]
    fn names_and_selectors_stay_text() {
        let selector = Selector::parse("app.kubernetes.io/name in (a.b,c),9x,!on,z!=1").unwrap();
        let text = per_object("a\"} or {b=\"\\_total", &selector, "pod").unwrap();
        assert_eq!(
            text,
            r#"max by (pod) (sum by (pod, job) (rate({__name__="a\"} or {b=\"\\_total",_9x!="",app_kubernetes_io_name=~"a\\.b|c",on="",z!~"1"}[2m])))"#
        );
        assert!(promql::parse(&text).is_ok());
        assert!(series("a", &Selector::parse("a>1").unwrap()).is_err());
    }

    #[test]
    fn resources_map_to_singular_labels() {
        let resources = ["queues.example.com", "policies.a", "classes.a", "a) or (b"];
        assert_eq!(resources.map(singular), ["queue", "policy", "class", "a__or__b"]);
    }
}
