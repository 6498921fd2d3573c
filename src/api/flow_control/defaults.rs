//! Upstream's mandatory and suggested flow control objects, in the form in which they are stored.

use serde_json::json;

use super::GROUP;
use crate::api::authn::{AUTHENTICATED, MASTERS, UNAUTHENTICATED};
use crate::object::Value;
pub(crate) use crate::object::well_known::annotation::FLOW_CONTROL_AUTO_UPDATE as AUTO_UPDATE;

/// The name of the mandatory objects for requests that are never limited.
pub(crate) const EXEMPT: &str = "exempt";
/// The name of the mandatory objects for requests that match no other FlowSchema.
pub(crate) const CATCH_ALL: &str = "catch-all";
/// The name of the level for the heartbeats of nodes.
pub(super) const NODE_HIGH: &str = "node-high";

pub(crate) fn is_mandatory(name: &str) -> bool {
    name == EXEMPT || name == CATCH_ALL
}

/// Returns the PriorityLevelConfigurations `exempt` and `catch-all`.
pub(crate) fn mandatory_levels() -> [Value; 2] {
    let exempt = json!({"nominalConcurrencyShares": 0, "lendablePercent": 0});
    [
        object("PriorityLevelConfiguration", EXEMPT, json!({"type": "Exempt", "exempt": exempt})),
        limited_level(CATCH_ALL, 5, 0, json!({"type": "Reject"})),
    ]
}

/// Returns the FlowSchemas `exempt` and `catch-all`.
pub(crate) fn mandatory_schemas() -> [Value; 2] {
    [
        schema(EXEMPT, EXEMPT, 1, "", all_requests(&[group(MASTERS)])),
        schema(CATCH_ALL, CATCH_ALL, 10_000, "ByUser", all_requests(&everybody())),
    ]
}

/// Returns all default PriorityLevelConfigurations.
pub(crate) fn levels() -> Vec<Value> {
    // The name, shares, lendable percentage, queues and hand size.
    const SUGGESTED: [(&str, u32, u32, u32, u32); 6] = [
        ("system", 30, 33, 64, 6),
        (NODE_HIGH, 40, 25, 64, 6),
        ("leader-election", 10, 0, 16, 4),
        ("workload-high", 40, 50, 128, 6),
        ("workload-low", 100, 90, 128, 6),
        ("global-default", 20, 50, 128, 6),
    ];
    let mut all = Vec::from(mandatory_levels());
    for (name, shares, lendable, queues, hand_size) in SUGGESTED {
        let queuing = json!({"queues": queues, "handSize": hand_size, "queueLengthLimit": 50});
        let response = json!({"type": "Queue", "queuing": queuing});
        all.push(limited_level(name, shares, lendable, response));
    }
    all
}

/// Returns all default FlowSchemas.
pub(crate) fn schemas() -> Vec<Value> {
    let user = |name: &str| json!({"kind": "User", "user": {"name": name}});
    let manager = user("system:kube-controller-manager");
    let scheduler = user("system:kube-scheduler");
    let system = json!({"kind": "ServiceAccount",
        "serviceAccount": {"namespace": "kube-system", "name": "*"}});
    let nodes = [group("system:nodes")];

    let leases = |verbs: &[&str]| {
        json!({"verbs": verbs, "apiGroups": ["coordination.k8s.io"], "resources": ["leases"],
            "namespaces": ["*"]})
    };
    let probes = json!({"subjects": everybody(), "nonResourceRules":
        [{"verbs": ["get"], "nonResourceURLs": ["/healthz", "/readyz", "/livez"]}]});
    let elections = json!({"subjects": [manager, scheduler, system],
        "resourceRules": [leases(&["get", "create", "update"])]});
    let heartbeats = json!({"subjects": nodes,
        "resourceRules": [resource_rule("", &["nodes", "nodes/status"]), leases(&["*"])]});

    let control_plane = |name: &str, precedence: u32, subject: Value| {
        schema(name, "workload-high", precedence, "ByNamespace", all_requests(&[subject]))
    };
    let service_accounts = all_requests(&[group("system:serviceaccounts")]);

    let mut all = Vec::from(mandatory_schemas());
    all.extend([
        schema("probes", EXEMPT, 2, "", probes),
        schema("system-leader-election", "leader-election", 100, "ByUser", elections),
        schema("system-node-high", NODE_HIGH, 400, "ByUser", heartbeats),
        schema("system-nodes", "system", 500, "ByUser", all_requests(&nodes)),
        control_plane("kube-controller-manager", 800, manager),
        control_plane("kube-scheduler", 800, scheduler),
        control_plane("kube-system-service-accounts", 900, system),
        schema("service-accounts", "workload-low", 9000, "ByUser", service_accounts),
        schema("global-default", "global-default", 9900, "ByUser", all_requests(&everybody())),
    ]);
    all
}

fn object(kind: &str, name: &str, spec: Value) -> Value {
    json!({"apiVersion": format!("{GROUP}/v1"), "kind": kind,
        "metadata": {"name": name, "annotations": {AUTO_UPDATE: "true"}}, "spec": spec})
}

fn limited_level(name: &str, shares: u32, lendable: u32, response: Value) -> Value {
    let limited = json!({"nominalConcurrencyShares": shares, "lendablePercent": lendable,
        "limitResponse": response});
    object("PriorityLevelConfiguration", name, json!({"type": "Limited", "limited": limited}))
}

fn schema(name: &str, level: &str, precedence: u32, distinguisher: &str, rule: Value) -> Value {
    let mut spec = json!({"priorityLevelConfiguration": {"name": level},
        "matchingPrecedence": precedence, "rules": [rule]});
    if !distinguisher.is_empty() {
        spec["distinguisherMethod"] = json!({"type": distinguisher});
    }
    object("FlowSchema", name, spec)
}

fn group(name: &str) -> Value {
    json!({"kind": "Group", "group": {"name": name}})
}

fn everybody() -> [Value; 2] {
    [group(UNAUTHENTICATED), group(AUTHENTICATED)]
}

fn resource_rule(group: &str, resources: &[&str]) -> Value {
    json!({"verbs": ["*"], "apiGroups": [group], "resources": resources, "clusterScope": true,
        "namespaces": ["*"]})
}

fn all_requests(subjects: &[Value]) -> Value {
    json!({"subjects": subjects, "resourceRules": [resource_rule("*", &["*"])],
        "nonResourceRules": [{"verbs": ["*"], "nonResourceURLs": ["*"]}]})
}
