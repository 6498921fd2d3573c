//! The API strategy for PriorityLevelConfiguration.

use serde_json::json;

use super::super::columns::{AGE, Cell, col};
use super::super::declarative::DeclarativeStrategy;
use super::super::defaulting::{child_mut, set_default, set_default_if_zero};
use super::super::field::{Errors, Field};
use super::super::rules::Rule;
use super::super::validate;
use crate::object::{Value, meta};

const HASH_BITS_MAX: f64 = 60.0;
const QUEUES_MAX: i64 = 10_000_000;

pub(in super::super) const PRIORITY_LEVEL_CONFIGURATION: DeclarativeStrategy =
    DeclarativeStrategy {
        defaults,
        rules: &[
            ("spec.type", Rule::OptionalOneOf(&["Exempt", "Limited"])),
            ("", Rule::Check(validate_exempt_name)),
            ("spec", Rule::Check(check)),
            ("spec.limited.borrowingLimitPercent", Rule::NonNegative),
            ("spec.exempt.nominalConcurrencyShares", Rule::NonNegative),
            ("spec.exempt.lendablePercent", Rule::Range(0, 100)),
        ],
        generation: true,
        new_status: || Some(json!({})),
        columns: &[
            col("Type"),
            col("NominalConcurrencyShares"),
            col("Queues"),
            col("HandSize"),
            col("QueueLengthLimit"),
            AGE,
        ],
        cells: &[
            Cell::Text(&["spec", "type"]),
            Cell::Computed(|object| limit(object, &["nominalConcurrencyShares"])),
            Cell::Computed(|object| limit(object, &["limitResponse", "queuing", "queues"])),
            Cell::Computed(|object| limit(object, &["limitResponse", "queuing", "handSize"])),
            Cell::Computed(|object| {
                limit(object, &["limitResponse", "queuing", "queueLengthLimit"])
            }),
            Cell::Age,
        ],
        ..DeclarativeStrategy::DEFAULT
    };

fn defaults(object: &mut Value) {
    if let Some(limited) = child_mut(object, &["spec", "limited"]) {
        set_default(limited, "nominalConcurrencyShares", 30);
        set_default(limited, "lendablePercent", 0);
    }
    if let Some(exempt) = child_mut(object, &["spec", "exempt"]) {
        set_default(exempt, "nominalConcurrencyShares", 0);
        set_default(exempt, "lendablePercent", 0);
    }
    if let Some(queuing) = child_mut(object, &["spec", "limited", "limitResponse", "queuing"]) {
        set_default_if_zero(queuing, "handSize", 8);
        set_default_if_zero(queuing, "queues", 64);
        set_default_if_zero(queuing, "queueLengthLimit", 50);
    }
}

fn check(spec: &Field, out: &mut Errors) {
    let (limited, exempt) = (spec.get("limited"), spec.get("exempt"));
    match spec.get("type").text() {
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
    if shares.int().is_some_and(|shares| shares < 0) {
        out.push(shares.invalid("must be a non-negative integer"));
    }
    validate::in_range(&limited.get("lendablePercent"), 0, 100, out);
    let response = limited.get("limitResponse");
    let (kind, queuing) = (response.get("type"), response.get("queuing"));
    validate::supported(&kind, &["Queue", "Reject"], out);
    match kind.text() {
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
                if field.int().unwrap_or(0) <= 0 {
                    out.push(field.invalid("must be positive"));
                }
            }
            let (queues, hand) = (queuing.get("queues"), queuing.get("handSize"));
            if queues.int().unwrap_or(0) > QUEUES_MAX {
                out.push(queues.invalid(format!("must not be greater than {QUEUES_MAX}")));
            }
            if hand.int().unwrap_or(0) > queues.int().unwrap_or(0).max(0) {
                let count = queues.int().unwrap_or(0);
                out.push(hand.invalid(format!("should not be greater than queues ({count})")));
            } else if let (Some(queues @ 1..), Some(size)) = (queues.int(), hand.int())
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

fn limit(object: &Value, path: &[&str]) -> Value {
    meta::at(&object["spec"]["limited"], path).cloned().unwrap_or_else(|| "<none>".into())
}

fn validate_exempt_name(root: &Field, out: &mut Errors) {
    let spec = root.get("spec");
    let kind = spec.get("type");
    if (meta::name(root.value()) == "exempt") != (kind.text() == "Exempt") {
        out.push(kind.invalid("must be 'Exempt' if and only if `name` is 'exempt'"));
    }
}
