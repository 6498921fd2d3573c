//! The Queue kind.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::{Deserialize, Serialize};

use crate::controllers::common::definition::OwnKind;
use crate::model::predicates::Amounts;
use crate::object::Value;
use crate::object::quantity::Quantity;
use crate::reconcile::custom_kind;

pub(super) const KIND: OwnKind = OwnKind {
    controller: "queue-definition",
    name: "queues.scheduling.clusterd.io",
    definition: include_str!("definition.json"),
};

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(super) struct Queue {
    pub(super) metadata: ObjectMeta,
    spec: Value,
    pub(super) status: Value,
}

custom_kind!(Queue, "scheduling.clusterd.io", "v1alpha1", "queues", ClusterResourceScope);

impl Queue {
    pub(super) fn weight(&self) -> u32 {
        self.spec["weight"].as_u64().and_then(|it| u32::try_from(it).ok()).unwrap_or(1)
    }

    pub(super) fn guarantee(&self) -> Amounts {
        parse_amounts(&self.spec["guarantee"])
    }

    pub(super) fn limit(&self) -> Amounts {
        parse_amounts(&self.spec["limit"])
    }
}

fn parse_amounts(map: &Value) -> Amounts {
    let parse = |(name, value): (&String, &Value)| {
        let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        let quantity = Quantity::parse(&text).ok()?;
        Some((name.clone(), if name == "cpu" { quantity.millis() } else { quantity.units() }))
    };
    map.as_object().into_iter().flatten().filter_map(parse).collect()
}

/// Writes an amount as a quantity.
pub(super) fn format_amount(resource: &str, amount: i64) -> String {
    let is_bytes =
        matches!(resource, "memory" | "ephemeral-storage") || resource.starts_with("hugepages-");
    match resource {
        "cpu" => Quantity::from_millis(amount),
        _ if is_bytes && (amount % (1 << 20) == 0 || amount % 1_000_000 != 0) => {
            Quantity::from_bytes(amount)
        }
        _ => Quantity::from_units(amount),
    }
    .to_string()
}
