//! What an object uses of a ResourceQuota, and which quotas look at it.
//!
//! Why pure functions over values: a write charges what it changes, the quota controller counts
//! everything anew, and both must find the same (upstream's `pkg/quota/v1/evaluator`).

use std::collections::{BTreeMap, BTreeSet};

use crate::object::quantity::Quantity;
use crate::object::{Value, meta};

/// Amounts by the name that a quota has for them.
pub type Amounts = BTreeMap<String, Quantity>;

/// Kinds that have had a plain name before there was `count/…`.
const OLD_NAMES: [&str; 7] = [
    "configmaps",
    "persistentvolumeclaims",
    "pods",
    "replicationcontrollers",
    "resourcequotas",
    "secrets",
    "services",
];
/// Containers must state these when a quota limits them.
const STATED: [&str; 6] =
    ["cpu", "memory", "requests.cpu", "requests.memory", "limits.cpu", "limits.memory"];
const BY_CLASS: &str = ".storageclass.storage.k8s.io/";

fn list<'a>(object: &'a Value, path: &[&str]) -> &'a [Value] {
    meta::at(object, path).and_then(Value::as_array).map(Vec::as_slice).unwrap_or_default()
}

/// A resource list as amounts.
pub fn amounts(value: Option<&Value>) -> Amounts {
    let entries = value.and_then(Value::as_object).into_iter().flatten();
    let read = |text: &Value| match text {
        Value::String(text) => Quantity::parse(text).ok(),
        number => Quantity::parse(&number.to_string()).ok(),
    };
    entries.filter_map(|(name, amount)| Some((name.clone(), read(amount)?))).collect()
}

fn add(into: &mut Amounts, more: &Amounts) {
    for (name, amount) in more {
        let sum = into.get(name).map_or(*amount, |have| have.plus(amount));
        into.insert(name.clone(), sum);
    }
}

fn raise(into: &mut Amounts, floor: &Amounts) {
    for (name, amount) in floor {
        let most = into.get(name).map_or(*amount, |have| *have.max(amount));
        into.insert(name.clone(), most);
    }
}

/// Requests or limits of a whole pod: the larger of its containers together and each step of its
/// init containers.
fn of_pod(spec: &Value, list_name: &str) -> Amounts {
    let own = |container: &Value| amounts(meta::at(container, &["resources", list_name]));
    let mut total = Amounts::new();
    list(spec, &["containers"]).iter().for_each(|container| add(&mut total, &own(container)));
    let (mut sidecars, mut peak) = (Amounts::new(), Amounts::new());
    for container in list(spec, &["initContainers"]) {
        let mut step = own(container);
        if container["restartPolicy"] == "Always" {
            add(&mut total, &step);
            add(&mut sidecars, &step);
            step.clone_from(&sidecars);
        } else {
            add(&mut step, &sidecars);
        }
        raise(&mut peak, &step);
    }
    raise(&mut total, &peak);
    total.extend(amounts(meta::at(spec, &["resources", list_name])));
    let mut overhead = amounts(spec.get("overhead"));
    // What is not limited stays so.
    overhead.retain(|name, _| list_name == "requests" || total.contains_key(name));
    add(&mut total, &overhead);
    total
}

/// Requests and limits under the names that quotas have for them.
fn computed(requests: &Amounts, limits: &Amounts) -> Amounts {
    let mut used = Amounts::new();
    for (name, amount) in requests {
        let native = matches!(name.as_str(), "cpu" | "memory" | "ephemeral-storage");
        if native || name.starts_with("hugepages-") {
            used.insert(name.clone(), *amount);
            used.insert(format!("requests.{name}"), *amount);
        } else if name.contains('/') && !name.contains("kubernetes.io/") {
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

/// The name of a kind's count.
pub fn count_name(group: &str, resource: &str) -> String {
    let dot = if group.is_empty() { "" } else { "." };
    format!("count/{resource}{dot}{group}")
}

/// What an object uses. A pod that has ended counts as an object only.
pub fn usage(group: &str, resource: &str, object: &Value) -> Amounts {
    let one = Quantity::from_units(1);
    let mut used = Amounts::from([(count_name(group, resource), one)]);
    if !group.is_empty() || !OLD_NAMES.contains(&resource) {
        return used;
    }
    let spec = object.get("spec").unwrap_or(&Value::Null);
    match resource {
        "pods" => {
            if matches!(meta::text(object, &["status", "phase"]), "Succeeded" | "Failed") {
                return used;
            }
            used.extend(computed(&of_pod(spec, "requests"), &of_pod(spec, "limits")));
        }
        "services" => {
            let (ports, kind) = (list(spec, &["ports"]), meta::text(spec, &["type"]));
            let given = ports.iter().filter(|port| port["nodePort"].as_i64().unwrap_or(0) != 0);
            let on_nodes = match kind {
                "LoadBalancer" if spec["allocateLoadBalancerNodePorts"] == false => given.count(),
                "LoadBalancer" | "NodePort" => ports.len(),
                _ => 0,
            };
            let count = |number| Quantity::from_units(i64::try_from(number).unwrap_or(i64::MAX));
            used.insert("services.nodeports".to_owned(), count(on_nodes));
            let balanced = usize::from(kind == "LoadBalancer");
            used.insert("services.loadbalancers".to_owned(), count(balanced));
        }
        "persistentvolumeclaims" => {
            let old = "volume.beta.kubernetes.io/storage-class";
            let class = match meta::text(object, &["metadata", "annotations", old]) {
                "" => meta::text(spec, &["storageClassName"]),
                class => class,
            };
            let asked = amounts(meta::at(spec, &["resources", "requests"]));
            let held = amounts(meta::at(object, &["status", "allocatedResources"]));
            let storage = asked.get("storage").copied();
            let storage =
                storage.map(|asked| asked.max(held.get("storage").copied().unwrap_or(asked)));
            let mut own = vec![("persistentvolumeclaims", one)];
            own.extend(storage.map(|storage| ("requests.storage", storage)));
            for (name, amount) in own {
                used.insert(name.to_owned(), amount);
                if !class.is_empty() {
                    used.insert(format!("{class}{BY_CLASS}{name}"), amount);
                }
            }
        }
        _ => {}
    }
    used.insert(resource.to_owned(), one);
    used
}

/// Whether objects of a kind can use what a quota calls `name`.
pub fn concerns(group: &str, resource: &str, name: &str) -> bool {
    if name == count_name(group, resource) {
        return true;
    }
    if !group.is_empty() {
        return false;
    }
    let by_class = name.split_once(BY_CLASS).map(|(_, name)| name);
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
        _ => name == resource && OLD_NAMES.contains(&resource),
    }
}

/// (scope, operator, values) of a quota.
fn scopes(quota: &Value) -> Vec<(&str, &str, Vec<&str>)> {
    let plain = list(quota, &["spec", "scopes"]).iter().filter_map(Value::as_str);
    let needs = list(quota, &["spec", "scopeSelector", "matchExpressions"]).iter().map(|need| {
        let values = list(need, &["values"]).iter().filter_map(Value::as_str).collect();
        (meta::text(need, &["scopeName"]), meta::text(need, &["operator"]), values)
    });
    plain.map(|scope| (scope, "Exists", Vec::new())).chain(needs).collect()
}

fn selects(operator: &str, values: &[&str], have: &str) -> bool {
    match operator {
        "Exists" => !have.is_empty(),
        "DoesNotExist" => have.is_empty(),
        "In" => values.contains(&have),
        "NotIn" => !values.contains(&have),
        _ => false,
    }
}

/// Whether a pod names other namespaces in an affinity.
fn looks_abroad(spec: &Value) -> bool {
    let terms = ["podAffinity", "podAntiAffinity"].into_iter().flat_map(|kind| {
        let at = |when| list(spec, &["affinity", kind, when]).iter();
        let soft = at("preferredDuringSchedulingIgnoredDuringExecution");
        at("requiredDuringSchedulingIgnoredDuringExecution")
            .chain(soft.filter_map(|one| one.get("podAffinityTerm")))
    });
    let mut terms = terms;
    terms.any(|term| {
        !list(term, &["namespaces"]).is_empty()
            || term.get("namespaceSelector").is_some_and(|selector| !selector.is_null())
    })
}

/// Whether a quota's scopes let an object in.
pub fn in_scope(quota: &Value, group: &str, resource: &str, object: &Value) -> bool {
    let spec = object.get("spec").unwrap_or(&Value::Null);
    scopes(quota).into_iter().all(|(scope, operator, values)| match (group, resource, scope) {
        ("", "pods", "Terminating") => !spec["activeDeadlineSeconds"].is_null(),
        ("", "pods", "NotTerminating") => spec["activeDeadlineSeconds"].is_null(),
        ("", "pods", "BestEffort" | "NotBestEffort") => {
            let best = meta::text(object, &["status", "qosClass"]) == "BestEffort";
            best == (scope == "BestEffort")
        }
        ("", "pods", "PriorityClass") => {
            selects(operator, &values, meta::text(spec, &["priorityClassName"]))
        }
        ("", "pods", "CrossNamespacePodAffinity") => looks_abroad(spec),
        ("", "persistentvolumeclaims", "VolumeAttributesClass") => {
            selects(operator, &values, meta::text(spec, &["volumeAttributesClassName"]))
        }
        _ => false,
    })
}

/// What a pod's containers leave unsaid of the amounts that a quota limits; "" for nothing.
pub fn unstated(pod: &Value, limited: &BTreeSet<&str>) -> String {
    let spec = pod.get("spec").unwrap_or(&Value::Null);
    if meta::at(spec, &["resources"]).is_some_and(|level| level != &Value::Null) {
        return String::new();
    }
    let mut missing: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    let containers = list(spec, &["containers"]).iter().chain(list(spec, &["initContainers"]));
    for container in containers {
        let own = |kind| amounts(meta::at(container, &["resources", kind]));
        let used = computed(&own("requests"), &own("limits"));
        for name in STATED.iter().filter(|name| limited.contains(**name)) {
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
