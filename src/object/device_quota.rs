//! What a ResourceClaim uses of a ResourceQuota.
//!
//! A device counts for its class, and for the extended resources by which pods can ask for that class.
//! Otherwise a tenant could avoid a quota by asking in the other way.

use std::collections::BTreeMap;

use super::quantity::Quantity;
use super::{Value, meta};

pub(crate) const GROUP: &str = "resource.k8s.io";
/// With a class's name after it, the extended resource that every DeviceClass has.
pub(crate) const CLASS_RESOURCE_PREFIX: &str = "deviceclass.resource.kubernetes.io/";
/// "true" on a claim that the scheduler has created for a pod's extended resources.
pub(crate) const EXTENDED_RESOURCE_ANNOTATION: &str =
    "resource.kubernetes.io/extended-resource-claim";
/// With a class's name before it, the quota name of its devices.
pub(super) const DEVICES_SUFFIX: &str = ".deviceclass.resource.k8s.io/devices";
/// What `allocationMode: All` is charged: the most devices that a claim can get.
const ALL_DEVICES: i64 = 32;

pub(crate) fn is_claim(group: &str, resource: &str) -> bool {
    group == GROUP && resource == "resourceclaims"
}

/// Whether a quota name limits an extended resource.
pub(crate) fn is_extended_request(name: &str) -> bool {
    name.starts_with("requests.") && name.contains('/')
}

/// Returns the reference to the pod for whose extended resources a claim was created.
pub(crate) fn requesting_pod(claim: &Value) -> Option<&Value> {
    let annotation = meta::text(claim, &["metadata", "annotations", EXTENDED_RESOURCE_ANNOTATION]);
    meta::controller_of(claim).filter(|owner| annotation == "true" && owner["kind"] == "Pod")
}

/// The most devices that a claim can get, by the name of their class.
pub(crate) struct DeviceDemand(BTreeMap<String, i64>);

impl DeviceDemand {
    pub(crate) fn of(claim: &Value) -> Self {
        let mut totals = BTreeMap::<String, i64>::new();
        for request in claim["spec"]["devices"]["requests"].as_array().into_iter().flatten() {
            // Only one alternative is allocated, but it could be any of them.
            let alternatives = request["firstAvailable"].as_array().into_iter().flatten();
            let mut largest = BTreeMap::<String, i64>::new();
            for alternative in alternatives.chain(request.get("exactly")) {
                let count = match meta::text(alternative, &["allocationMode"]) {
                    "All" => ALL_DEVICES,
                    _ => alternative["count"].as_i64().unwrap_or(0),
                };
                let class = meta::text(alternative, &["deviceClassName"]);
                let known = largest.entry(class.to_owned()).or_default();
                *known = count.max(*known);
            }

            for (class, count) in largest {
                let total = totals.entry(class).or_default();
                *total = total.saturating_add(count);
            }
        }

        Self(totals)
    }

    pub(super) fn class_usage(self) -> impl Iterator<Item = (String, Quantity)> {
        self.0
            .into_iter()
            .map(|(class, count)| (class + DEVICES_SUFFIX, Quantity::from_units(count)))
    }

    /// Returns the usage of extended resources, less what the requesting pod has `paid` for them.
    /// `resource_of` gives the `extendedResourceName` of a class.
    pub(crate) fn extended_usage(
        &self,
        resource_of: &dyn Fn(&str) -> Option<String>,
        paid: &BTreeMap<String, Quantity>,
    ) -> BTreeMap<String, Quantity> {
        let mut used = BTreeMap::new();
        for (class, count) in &self.0 {
            let implicit = format!("{CLASS_RESOURCE_PREFIX}{class}");
            for resource in resource_of(class).into_iter().chain([implicit]) {
                let amount = used.entry(format!("requests.{resource}")).or_insert(Quantity::ZERO);
                *amount = amount.plus(&Quantity::from_units(*count));
            }
        }

        for (name, amount) in &mut used {
            if let Some(paid) = paid.get(name) {
                *amount = amount.minus(paid).max(Quantity::ZERO);
            }
        }
        used
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_claim_is_charged_its_worst_case_for_each_class() {
        let of = |class: &str, count: i64| json!({"deviceClassName": class, "count": count});
        let requests = json!([
            {"exactly": of("a", 1)},
            {"firstAvailable": [of("a", 3), of("b", 4), of("a", 2)]},
            {"exactly": {"deviceClassName": "c", "allocationMode": "All"}},
            {"exactly": of("d", i64::MAX)},
            {"exactly": of("d", 1)}]);

        let demand = DeviceDemand::of(&json!({"spec": {"devices": {"requests": requests}}}));
        assert_eq!(json!(demand.0), json!({"a": 4, "b": 4, "c": 32, "d": i64::MAX}));
    }
}
