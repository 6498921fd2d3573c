//! The API strategy for PriorityLevelConfiguration.

use serde_json::json;

use crate::api::flow_control::defaults;
use crate::api::resources::columns::{AGE, CellSource, string_column};
use crate::api::resources::declarative::DeclarativeStrategy;
use crate::api::resources::defaulting::{existing_map_mut, set_default, set_default_if_zero};
use crate::api::resources::field::{Errors, Field};
use crate::api::resources::rules::FieldValidationRule;
use crate::api::resources::validate;
use crate::object::{Value, meta};

const HASH_BITS_MAX: f64 = 60.0;
const QUEUES_MAX: i64 = 10_000_000;

pub(in crate::api::resources) const PRIORITY_LEVEL_CONFIGURATION: DeclarativeStrategy =
    DeclarativeStrategy {
        defaults: set_defaults,
        rules: &[
            ("spec.type", FieldValidationRule::OptionalOneOf(&["Exempt", "Limited"])),
            ("", FieldValidationRule::Check(validate_exempt_name)),
            ("", FieldValidationRule::Check(validate_mandatory)),
            ("spec", FieldValidationRule::Check(validate_priority_level)),
            ("spec.limited.borrowingLimitPercent", FieldValidationRule::NonNegative),
            ("spec.exempt.nominalConcurrencyShares", FieldValidationRule::NonNegative),
            ("spec.exempt.lendablePercent", FieldValidationRule::Range(0, 100)),
        ],
        generation: true,
        new_status: || Some(json!({})),
        columns: &[
            string_column("Type"),
            string_column("NominalConcurrencyShares"),
            string_column("Queues"),
            string_column("HandSize"),
            string_column("QueueLengthLimit"),
            AGE,
        ],
        cells: &[
            CellSource::Text(&["spec", "type"]),
            CellSource::Computed(|object| {
                limited_field_cell(object, &["nominalConcurrencyShares"])
            }),
            CellSource::Computed(|object| {
                limited_field_cell(object, &["limitResponse", "queuing", "queues"])
            }),
            CellSource::Computed(|object| {
                limited_field_cell(object, &["limitResponse", "queuing", "handSize"])
            }),
            CellSource::Computed(|object| {
                limited_field_cell(object, &["limitResponse", "queuing", "queueLengthLimit"])
            }),
            CellSource::Age,
        ],
        ..DeclarativeStrategy::DEFAULT
    };

fn set_defaults(object: &mut Value) {
    if let Some(limited) = existing_map_mut(object, &["spec", "limited"]) {
        set_default(limited, "nominalConcurrencyShares", 30);
        set_default(limited, "lendablePercent", 0);
    }
    if let Some(exempt) = existing_map_mut(object, &["spec", "exempt"]) {
        set_default(exempt, "nominalConcurrencyShares", 0);
        set_default(exempt, "lendablePercent", 0);
    }
    if let Some(queuing) =
        existing_map_mut(object, &["spec", "limited", "limitResponse", "queuing"])
    {
        set_default_if_zero(queuing, "handSize", 8);
        set_default_if_zero(queuing, "queues", 64);
        set_default_if_zero(queuing, "queueLengthLimit", 50);
    }
}

fn validate_priority_level(spec: &Field, out: &mut Errors) {
    let limited = spec.get("limited");
    let exempt = spec.get("exempt");

    match spec.get("type").str_or_empty() {
        "Exempt" if limited.is_set() => {
            out.push(limited.forbidden("must be nil if the type is not Limited"));
        }
        "Limited" => {
            if exempt.is_set() {
                out.push(exempt.forbidden("must be nil if the type is Limited"));
            }
            if limited.is_set() {
                validate_limits(&limited, out);
            } else {
                out.push(limited.required("must not be empty when type is Limited"));
            }
        }
        _ => {}
    }
}

fn validate_limits(limited: &Field, out: &mut Errors) {
    let shares = limited.get("nominalConcurrencyShares");
    if shares.as_integer().is_some_and(|shares| shares < 0) {
        out.push(shares.invalid("must be a non-negative integer"));
    }
    validate::in_range(&limited.get("lendablePercent"), 0, 100, out);

    let response = limited.get("limitResponse");
    let kind = response.get("type");
    let queuing = response.get("queuing");
    validate::supported_value(&kind, &["Queue", "Reject"], out);
    match kind.str_or_empty() {
        "Reject" if queuing.is_set() => {
            out.push(queuing.forbidden("must be nil if limited.limitResponse.type is not Limited"));
        }
        "Queue" if !queuing.is_set() => {
            out.push(
                queuing.required("must not be empty if limited.limitResponse.type is Limited"),
            );
        }
        "Queue" => {
            for name in ["queues", "handSize", "queueLengthLimit"] {
                let field = queuing.get(name);
                if field.as_integer().unwrap_or(0) <= 0 {
                    out.push(field.invalid("must be positive"));
                }
            }

            let queues = queuing.get("queues");
            let hand = queuing.get("handSize");
            if queues.as_integer().unwrap_or(0) > QUEUES_MAX {
                out.push(queues.invalid(format!("must not be greater than {QUEUES_MAX}")));
            }
            if hand.as_integer().unwrap_or(0) > queues.as_integer().unwrap_or(0).max(0) {
                let count = queues.as_integer().unwrap_or(0);
                out.push(hand.invalid(format!("should not be greater than queues ({count})")));
            } else if let Some(queues @ 1..) = queues.as_integer()
                && let Some(size) = hand.as_integer()
                && (queues as f64).log2() * size as f64 > HASH_BITS_MAX
            {
                out.push(hand.invalid(format!(
                    "required entropy bits of deckSize {queues} and handSize {size} should not be \
                     greater than {HASH_BITS_MAX}"
                )));
            }
        }
        _ => {}
    }
}

fn limited_field_cell(object: &Value, path: &[&str]) -> Value {
    meta::at(&object["spec"]["limited"], path).cloned().unwrap_or_else(|| "<none>".into())
}

fn validate_exempt_name(root: &Field, out: &mut Errors) {
    let spec = root.get("spec");
    let kind = spec.get("type");
    if (meta::name(root.value()) == "exempt") != (kind.str_or_empty() == "Exempt") {
        out.push(kind.invalid("must be 'Exempt' if and only if `name` is 'exempt'"));
    }
}

fn validate_mandatory(root: &Field, out: &mut Errors) {
    super::validate_mandatory_spec(root, &defaults::mandatory_levels(), out);
}
