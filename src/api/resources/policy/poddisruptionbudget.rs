//! The API strategy for PodDisruptionBudget.

use serde_json::json;

use crate::api::resources::columns::{AGE, CellSource, integer_column, string_column};
use crate::api::resources::declarative::DeclarativeStrategy;
use crate::api::resources::field::{Errors, Field};
use crate::api::resources::rules::FieldValidationRule;
use crate::api::resources::{names, validate};

pub(in crate::api::resources) const POD_DISRUPTION_BUDGET: DeclarativeStrategy =
    DeclarativeStrategy {
        name: names::validate_path_segment,
        rules: &[
            ("spec", FieldValidationRule::Check(validate_budget_spec)),
            ("spec.selector", FieldValidationRule::Selector),
            (
                "spec.unhealthyPodEvictionPolicy",
                FieldValidationRule::OptionalOneOf(&["AlwaysAllow", "IfHealthyBudget"]),
            ),
        ],
        status_rules: &[
            ("status.disruptionsAllowed", FieldValidationRule::NonNegative),
            ("status.currentHealthy", FieldValidationRule::NonNegative),
            ("status.desiredHealthy", FieldValidationRule::NonNegative),
            ("status.expectedPods", FieldValidationRule::NonNegative),
        ],
        generation: true,
        unconditional: false,
        new_status: || {
            Some(json!({
                "disruptionsAllowed": 0, "currentHealthy": 0, "desiredHealthy": 0, "expectedPods": 0,
            }))
        },
        columns: &[
            string_column("Min Available"),
            string_column("Max Unavailable"),
            integer_column("Allowed Disruptions"),
            AGE,
        ],
        cells: &[
            CellSource::Or(&["spec", "minAvailable"], "N/A"),
            CellSource::Or(&["spec", "maxUnavailable"], "N/A"),
            CellSource::Int(&["status", "disruptionsAllowed"]),
            CellSource::Age,
        ],
        ..DeclarativeStrategy::DEFAULT
    };

fn validate_budget_spec(spec: &Field, out: &mut Errors) {
    let min = spec.get("minAvailable");
    let max = spec.get("maxUnavailable");
    if min.is_set() && max.is_set() {
        out.push(spec.invalid("minAvailable and maxUnavailable cannot be both set"));
    }
    for field in [&min, &max].into_iter().filter(|field| field.is_set()) {
        validate::int_or_percent(field, out);
        validate::at_most_100_percent(field, out);
    }
}
