//! ResourceQuota usage and scope evaluation (upstream's `pkg/quota/v1/evaluator`).
//!
//! Admission charges the difference of each write and the quota controller recalculates totals. Both use
//! these functions, so their results agree.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;

use super::device_quota::{self, CLASS_RESOURCE_PREFIX, DEVICES_SUFFIX, DeviceDemand};
use super::node_ports::PortRange;
use super::well_known::annotation;
use crate::object::pod_resources::{ResourceField, reserved_amounts};
use crate::object::quantity::Quantity;
use crate::object::{Value, meta, time};

/// Quantities keyed by quota resource name (a `ResourceList`).
pub type Amounts = BTreeMap<String, Quantity>;

/// Core resources whose object count also has a legacy name without the `count/` prefix.
const LEGACY_COUNT_NAMES: [&str; 7] = [
    "configmaps",
    "persistentvolumeclaims",
    "pods",
    "replicationcontrollers",
    "resourcequotas",
    "secrets",
    "services",
];
/// Compute resources that every container must specify if a ResourceQuota limits them.
const REQUIRED_IF_LIMITED: [&str; 6] =
    ["cpu", "memory", "requests.cpu", "requests.memory", "limits.cpu", "limits.memory"];
const STORAGE_CLASS_INFIX: &str = ".storageclass.storage.k8s.io/";

fn array_at_path<'a>(object: &'a Value, path: &[&str]) -> &'a [Value] {
    meta::at(object, path).and_then(Value::as_array).map(Vec::as_slice).unwrap_or_default()
}

/// Parses a `ResourceList`, skipping invalid quantities.
pub fn amounts(value: Option<&Value>) -> Amounts {
    let entries = value.and_then(Value::as_object).into_iter().flatten();
    let read = |text: &Value| match text {
        Value::String(text) => Quantity::parse(text).ok(),
        number => Quantity::parse(&number.to_string()).ok(),
    };
    entries.filter_map(|(name, amount)| Some((name.clone(), read(amount)?))).collect()
}

/// Converts a pod's requests and limits to quota usage, keyed by names such as `requests.cpu`.
fn compute_usage(requests: &Amounts, limits: &Amounts) -> Amounts {
    let mut used = Amounts::new();
    for (name, amount) in requests {
        let native = matches!(name.as_str(), "cpu" | "memory" | "ephemeral-storage");
        if native || name.starts_with("hugepages-") {
            used.insert(name.clone(), *amount);
            used.insert(format!("requests.{name}"), *amount);
        } else if name.starts_with(CLASS_RESOURCE_PREFIX)
            || (name.contains('/') && !name.contains("kubernetes.io/"))
        {
            used.insert(format!("requests.{name}"), *amount);
        }
    }

    for name in ["cpu", "memory", "ephemeral-storage"] {
        if let Some(amount) = limits.get(name) {
            used.insert(format!("limits.{name}"), *amount);
        }
    }
    used
}

/// Returns the object count quota name of a resource, such as `count/deployments.apps`.
pub fn count_name(group: &str, resource: &str) -> String {
    let dot = if group.is_empty() { "" } else { "." };
    format!("count/{resource}{dot}{group}")
}

/// Returns whether a pod is still terminating a whole grace period after it should have stopped.
pub(crate) fn is_overdue(deadline: Option<Timestamp>, grace: Option<i64>, now: Timestamp) -> bool {
    let late = deadline.map(|deadline| now.duration_since(deadline).as_secs());
    late.zip(grace).is_some_and(|(late, grace)| late >= grace)
}

/// Like [`usage`], but an [overdue](is_overdue) pod counts only towards `count/pods`. The pods of a dead
/// node stay terminating, and would otherwise use up the quota that their replacements need.
pub(crate) fn usage_at(group: &str, resource: &str, object: &Value, now: Timestamp) -> Amounts {
    let deadline = time::parse(meta::text(object, &["metadata", "deletionTimestamp"]));
    let grace = object["metadata"]["deletionGracePeriodSeconds"].as_i64();

    if group.is_empty() && resource == "pods" && is_overdue(deadline, grace, now) {
        return Amounts::from([(count_name(group, resource), Quantity::from_units(1))]);
    }
    usage(group, resource, object)
}

/// Returns an object's quota usage. A terminal pod counts only towards `count/pods`.
pub fn usage(group: &str, resource: &str, object: &Value) -> Amounts {
    let one = Quantity::from_units(1);
    let mut used = Amounts::from([(count_name(group, resource), one)]);
    if device_quota::is_claim(group, resource) {
        used.extend(DeviceDemand::of(object).class_usage());
    }
    if !group.is_empty() || !LEGACY_COUNT_NAMES.contains(&resource) {
        return used;
    }

    let spec = object.get("spec").unwrap_or(&Value::Null);
    match resource {
        "pods" => {
            if matches!(meta::text(object, &["status", "phase"]), "Succeeded" | "Failed") {
                return used;
            }
            used.extend(compute_usage(
                &reserved_amounts(object, ResourceField::Requests),
                &reserved_amounts(object, ResourceField::Limits),
            ));
        }
        "services" => {
            let kind = meta::text(spec, &["type"]);
            let count = |number| Quantity::from_units(i64::try_from(number).unwrap_or(i64::MAX));
            used.insert("services.nodeports".to_owned(), count(count_node_ports(spec)));
            let load_balancers = usize::from(kind == "LoadBalancer");
            used.insert("services.loadbalancers".to_owned(), count(load_balancers));
        }
        "persistentvolumeclaims" => {
            let class = match meta::text(
                object,
                &["metadata", "annotations", annotation::BETA_STORAGE_CLASS],
            ) {
                "" => meta::text(spec, &["storageClassName"]),
                class => class,
            };

            let requested = amounts(meta::at(spec, &["resources", "requests"]));
            let allocated = amounts(meta::at(object, &["status", "allocatedResources"]));
            let storage = requested.get("storage").copied();
            let storage = storage.map(|requested| {
                requested.max(allocated.get("storage").copied().unwrap_or(requested))
            });

            let mut own = vec![("persistentvolumeclaims", one)];
            own.extend(storage.map(|storage| ("requests.storage", storage)));
            for (name, amount) in own {
                used.insert(name.to_owned(), amount);
                if !class.is_empty() {
                    used.insert(format!("{class}{STORAGE_CLASS_INFIX}{name}"), amount);
                }
            }
        }
        _ => {}
    }

    used.insert(resource.to_owned(), one);
    used
}

/// Returns whether objects of this resource can consume the quota resource `name`.
pub fn consumes_quota_resource(group: &str, resource: &str, name: &str) -> bool {
    if name == count_name(group, resource) {
        return true;
    }
    if device_quota::is_claim(group, resource) {
        return name.ends_with(DEVICES_SUFFIX) || device_quota::is_extended_request(name);
    }
    if !group.is_empty() {
        return false;
    }

    let by_class = name.split_once(STORAGE_CLASS_INFIX).map(|(_, name)| name);
    match resource {
        "pods" => {
            name == "pods"
                || name.starts_with("limits.")
                || name.starts_with("hugepages-")
                || name.starts_with("requests.") && name != "requests.storage"
                || matches!(name, "cpu" | "memory" | "ephemeral-storage")
        }
        "services" => name == "services" || name.starts_with("services."),
        "persistentvolumeclaims" => {
            matches!(by_class.unwrap_or(name), "persistentvolumeclaims" | "requests.storage")
        }
        _ => name == resource && LEGACY_COUNT_NAMES.contains(&resource),
    }
}

/// Returns a quota's scopes and scope selector as (scope, operator, values).
fn scope_requirements(quota: &Value) -> Vec<(&str, &str, Vec<&str>)> {
    let plain = array_at_path(quota, &["spec", "scopes"]).iter().filter_map(Value::as_str);
    let expressions = array_at_path(quota, &["spec", "scopeSelector", "matchExpressions"])
        .iter()
        .map(|expression| {
            let values =
                array_at_path(expression, &["values"]).iter().filter_map(Value::as_str).collect();
            (meta::text(expression, &["scopeName"]), meta::text(expression, &["operator"]), values)
        });
    plain.map(|scope| (scope, "Exists", Vec::new())).chain(expressions).collect()
}

fn scope_operator_matches(operator: &str, values: &[&str], current: &str) -> bool {
    match operator {
        "Exists" => !current.is_empty(),
        "DoesNotExist" => current.is_empty(),
        "In" => values.contains(&current),
        "NotIn" => !values.contains(&current),
        _ => false,
    }
}

/// Returns whether a pod affinity term sets `namespaces` or `namespaceSelector`.
fn has_cross_namespace_affinity(spec: &Value) -> bool {
    let mut terms = ["podAffinity", "podAntiAffinity"].into_iter().flat_map(|kind| {
        let at = |when| array_at_path(spec, &["affinity", kind, when]).iter();
        let soft = at("preferredDuringSchedulingIgnoredDuringExecution");
        at("requiredDuringSchedulingIgnoredDuringExecution")
            .chain(soft.filter_map(|one| one.get("podAffinityTerm")))
    });

    terms.any(|term| {
        !array_at_path(term, &["namespaces"]).is_empty()
            || term.get("namespaceSelector").is_some_and(|selector| !selector.is_null())
    })
}

/// Returns a claim's requested, current and target VolumeAttributesClass, or only "" if it has none. While
/// it is being modified, a claim counts for each of them.
fn attributes_classes(claim: &Value) -> Vec<&str> {
    let mut classes = vec![
        meta::text(claim, &["spec", "volumeAttributesClassName"]),
        meta::text(claim, &["status", "currentVolumeAttributesClassName"]),
        meta::text(claim, &["status", "modifyVolumeStatus", "targetVolumeAttributesClassName"]),
    ];
    classes.retain(|class| !class.is_empty());

    if classes.is_empty() { vec![""] } else { classes }
}

/// Returns whether an object matches all scopes of a quota.
pub fn in_scope(quota: &Value, group: &str, resource: &str, object: &Value) -> bool {
    let spec = object.get("spec").unwrap_or(&Value::Null);
    scope_requirements(quota).into_iter().all(|(scope, operator, values)| {
        match (group, resource, scope) {
            ("", "pods", "Terminating") => !spec["activeDeadlineSeconds"].is_null(),
            ("", "pods", "NotTerminating") => spec["activeDeadlineSeconds"].is_null(),
            ("", "pods", "BestEffort" | "NotBestEffort") => {
                let best = meta::text(object, &["status", "qosClass"]) == "BestEffort";
                best == (scope == "BestEffort")
            }
            ("", "pods", "PriorityClass") => {
                scope_operator_matches(operator, &values, meta::text(spec, &["priorityClassName"]))
            }
            ("", "pods", "CrossNamespacePodAffinity") => has_cross_namespace_affinity(spec),
            ("", "persistentvolumeclaims", "VolumeAttributesClass") => attributes_classes(object)
                .into_iter()
                .any(|class| scope_operator_matches(operator, &values, class)),
            _ => false,
        }
    })
}

/// Returns a message listing the quota-limited requests and limits that a pod's containers omit, or "" if
/// there are none.
pub fn missing_resources(pod: &Value, limited: &BTreeSet<&str>) -> String {
    let spec = pod.get("spec").unwrap_or(&Value::Null);
    let is_set_for_pod = |field| !amounts(meta::at(spec, &["resources", field])).is_empty();
    if is_set_for_pod("requests") || is_set_for_pod("limits") {
        return String::new();
    }

    let mut missing: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    let containers =
        array_at_path(spec, &["containers"]).iter().chain(array_at_path(spec, &["initContainers"]));
    for container in containers {
        let own = |kind| amounts(meta::at(container, &["resources", kind]));
        let used = compute_usage(&own("requests"), &own("limits"));
        for name in REQUIRED_IF_LIMITED.iter().filter(|name| limited.contains(**name)) {
            if !used.contains_key(*name) {
                missing.entry(name).or_default().insert(meta::text(container, &["name"]));
            }
        }
    }

    let parts = missing.into_iter().map(|(name, containers)| {
        let containers: Vec<&str> = containers.into_iter().collect();
        format!("{name} for: {}", containers.join(","))
    });
    parts.collect::<Vec<_>>().join("; ")
}

/// Unlike upstream, this includes an external `port` in the range of node ports, because the allocator
/// keeps that number from other namespaces.
fn count_node_ports(spec: &Value) -> usize {
    let kind = meta::text(spec, &["type"]);
    let is_balancer = kind == "LoadBalancer";
    let is_external = is_balancer || !array_at_path(spec, &["externalIPs"]).is_empty();
    let allocates_all =
        kind == "NodePort" || (is_balancer && spec["allocateLoadBalancerNodePorts"] != false);

    let is_counted = |port: &&Value| {
        let number = |field: &str| port[field].as_i64().unwrap_or(0);
        allocates_all
            || (is_balancer && number("nodePort") != 0)
            || (is_external && PortRange::default().contains(number("port")))
    };
    array_at_path(spec, &["ports"]).iter().filter(is_counted).count()
}
