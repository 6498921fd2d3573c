//! The API strategy for ResourceSlice.

use crate::api::resources::columns::{AGE, CellSource, string_column};
use crate::api::resources::declarative::DeclarativeStrategy;
use crate::api::resources::field::{Errors, Field};
use crate::api::resources::podspec::{scheduling, sources};
use crate::api::resources::rules::FieldValidationRule;
use crate::api::resources::{names, validate};

pub(in crate::api::resources) const RESOURCE_SLICE: DeclarativeStrategy = DeclarativeStrategy {
    rules: &[
        ("spec.driver", FieldValidationRule::Check(sources::validate_driver_name)),
        ("spec.pool", FieldValidationRule::Check(validate_pool)),
        ("spec.devices", FieldValidationRule::Check(super::devices::validate_slice_devices)),
        ("spec", FieldValidationRule::Check(validate_node_selection)),
    ],
    immutable: &["spec.nodeName", "spec.driver", "spec.pool.name"],
    generation: true,
    columns: &[string_column("Node"), string_column("Driver"), string_column("Pool"), AGE],
    cells: &[
        CellSource::Text(&["spec", "nodeName"]),
        CellSource::Text(&["spec", "driver"]),
        CellSource::Text(&["spec", "pool", "name"]),
        CellSource::Age,
    ],
    selectable: &["spec.nodeName", "spec.driver"],
    ..DeclarativeStrategy::DEFAULT
};

fn validate_node_selection(spec: &Field, out: &mut Errors) {
    const TEXT: &str = "exactly one of `nodeName`, `nodeSelector`, `allNodes`, \
                        `perDeviceNodeSelection` is required";

    validate::format_if_set(&spec.get("nodeName"), names::validate_dns_subdomain, out);
    let selector = spec.get("nodeSelector");
    if selector.is_set() {
        scheduling::validate_node_selector(&selector, out);
        let terms = selector.get("nodeSelectorTerms");
        if terms.len() != 1 {
            out.push(terms.invalid("must have exactly one node selector term"));
        }
    }

    for flag in [spec.get("allNodes"), spec.get("perDeviceNodeSelection")] {
        if flag.is_set() && !flag.is_true() {
            out.push(flag.invalid("must be either unset or set to true"));
        }
    }

    let node_fields = ["nodeName", "nodeSelector", "allNodes", "perDeviceNodeSelection"];
    let set = |name: &&str| {
        let field = spec.get(name);
        field.is_set() && field.value() != "" && field.value() != &serde_json::Value::Bool(false)
    };
    match node_fields.iter().filter(|name| set(name)).count() {
        0 => out.push(spec.required(TEXT)),
        1 => {}
        _ => out.push(spec.invalid_omitting_value(format!("{TEXT}, but multiple fields are set"))),
    }
}

fn validate_pool(pool: &Field, out: &mut Errors) {
    const NAME_MAX: usize = 253;
    let name = pool.get("name");
    let count = pool.get("resourceSliceCount");
    if name.str_or_empty().len() > NAME_MAX {
        out.push(name.too_long(NAME_MAX));
    }
    validate::required_format(
        &name,
        |name| name.split('/').flat_map(names::validate_dns_subdomain).take(1).collect(),
        out,
    );
    if count.as_integer().unwrap_or(0) <= 0 {
        out.push(count.invalid(validate::NOT_POSITIVE));
    }
    validate::non_negative(&pool.get("generation"), out);
}
