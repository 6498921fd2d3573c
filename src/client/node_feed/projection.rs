//! The fields of Nodes, Services and EndpointSlices that a feed carries.
//!
//! An agent's shared informers of these kinds have no other fields. Code on a node that needs another one
//! must add it here and change [`super::VERSION`]. The kubelet watches its own Node separately, in full.
//!
//! [`SUSPECTS_ANNOTATION`] and [`FORWARDING_CONDITION`] need no version, because they exist only during a
//! fault. A node that then changes to an older master finds a wrong checksum, and lists again.

use crate::object::ingress::SERVING_LABEL;
use crate::object::well_known::label;
use crate::object::{Gvr, Value, meta};

/// The annotation in which a node publishes its WireGuard key.
pub(crate) const WIREGUARD_KEY_ANNOTATION: &str = "clusterd.io/wireguard-public-key";
/// The annotation in which a node lists the nodes that its pod network does not reach.
pub(crate) const SUSPECTS_ANNOTATION: &str = "clusterd.io/unreachable-nodes";
/// The condition of a node that forwards no packets. It counts only with the heartbeat of Ready, because a
/// rollback leaves it behind.
pub(crate) const FORWARDING_CONDITION: &str = "ForwardingUnavailable";
/// Stands for the revision, so that versions that differ only in dropped fields are equal. Labels,
/// annotations and selectors cannot contain it, because their values are strings.
const REVISION_PLACEHOLDER: &str = r#""resourceVersion":0"#;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Projection {
    Node,
    Service,
    EndpointSlice,
}

impl Projection {
    /// Returns the projection of a resource that has a feed.
    pub(crate) fn of(gvr: &Gvr) -> Option<Self> {
        match (&*gvr.group, &*gvr.version, &*gvr.resource) {
            ("", "v1", "nodes") => Some(Self::Node),
            ("", "v1", "services") => Some(Self::Service),
            ("discovery.k8s.io", "v1", "endpointslices") => Some(Self::EndpointSlice),
            _ => None,
        }
    }

    /// Returns the fields of a stored object that nodes read, without its revision.
    pub(crate) fn apply(self, stored: &[u8]) -> Option<String> {
        let mut object: Value = serde_json::from_slice(stored).ok()?;
        match self {
            Self::Node => project_node(&mut object),
            Self::Service => drop(meta::remove(&mut object, &["metadata", "managedFields"])),
            Self::EndpointSlice => project_slice(&mut object),
        }
        meta::set(&mut object, &["metadata", "resourceVersion"], 0);
        serde_json::to_string(&object).ok()
    }
}

/// Returns a projected object with its revision.
pub(crate) fn with_revision(projected: &str, revision: u64) -> String {
    projected.replacen(REVISION_PLACEHOLDER, &format!(r#""resourceVersion":"{revision}""#), 1)
}

fn existing<'a>(object: &'a mut Value, path: &[&str]) -> Option<&'a mut Value> {
    path.iter().try_fold(object, |value, step| value.get_mut(*step))
}

/// Removes all but `fields` from the map at `path`, and the map itself if that leaves it empty.
fn keep(object: &mut Value, path: &[&str], fields: &[&str]) {
    let Some(map) = existing(object, path).and_then(Value::as_object_mut) else { return };
    map.retain(|field, _| fields.contains(&field.as_str()));
    if map.is_empty() {
        meta::remove(object, path);
    }
}

fn project_node(node: &mut Value) {
    keep(node, &["metadata"], &["name", "labels", "annotations"]);
    keep(node, &["metadata", "labels"], &[label::ZONE, SERVING_LABEL]);
    keep(node, &["metadata", "annotations"], &[WIREGUARD_KEY_ANNOTATION, SUSPECTS_ANNOTATION]);
    keep(node, &["spec"], &["podCIDR", "podCIDRs", "unschedulable"]);
    keep(node, &["status"], &["addresses", "conditions", "daemonEndpoints"]);

    if let Some(Value::Array(conditions)) = existing(node, &["status", "conditions"]) {
        let ready = conditions.iter().find(|condition| condition["type"] == "Ready");
        let heartbeat = ready.map(|ready| ready["lastHeartbeatTime"].clone()).unwrap_or_default();
        conditions.retain(|it| {
            it["type"] == "Ready"
                || (it["type"] == FORWARDING_CONDITION && it["lastHeartbeatTime"] == heartbeat)
        });

        for condition in conditions.iter_mut().filter_map(Value::as_object_mut) {
            condition.retain(|field, _| matches!(field.as_str(), "type" | "status"));
        }
    }
}

fn project_slice(slice: &mut Value) {
    keep(slice, &["metadata"], &["name", "namespace", "labels", "annotations"]);
    if let Some(Value::Array(endpoints)) = slice.get_mut("endpoints") {
        for endpoint in endpoints.iter_mut().filter_map(Value::as_object_mut) {
            endpoint.remove("targetRef");
            endpoint.remove("zone");
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn project(projection: Projection, object: &Value) -> Value {
        let projected = projection.apply(object.to_string().as_bytes()).unwrap();
        serde_json::from_str(&with_revision(&projected, 7)).unwrap()
    }

    #[test]
    fn a_node_keeps_what_other_nodes_read() {
        let expected = json!({"apiVersion": "v1", "kind": "Node",
            "metadata": {"name": "n", "resourceVersion": "7",
                "labels": {label::ZONE: "a", SERVING_LABEL: "true"},
                "annotations": {WIREGUARD_KEY_ANNOTATION: "key", SUSPECTS_ANNOTATION: "m"}},
            "spec": {"podCIDR": "10.42.0.0/24", "unschedulable": true},
            "status": {"addresses": [{"type": "InternalIP", "address": "10.0.0.1"}],
                "daemonEndpoints": {"kubeletEndpoint": {"Port": 10250}},
                "conditions": [{"type": "Ready", "status": "True"}]}});
        let mut node = expected.clone();
        node["metadata"]["labels"]["team"] = json!("a");
        node["status"]["images"] = json!([{"names": ["nginx"]}]);
        node["status"]["conditions"] = json!([{"type": "DiskPressure", "status": "False"},
            {"type": "Ready", "status": "True", "lastHeartbeatTime": "2026-01-01T00:00:00Z"}]);
        assert_eq!(project(Projection::Node, &node), expected);
    }

    #[test]
    fn annotations_are_not_mistaken_for_the_revision() {
        let service = json!({"metadata": {"name": "s", "resourceVersion": "7",
            "annotations": {"resourceVersion": "0", "applied": r#"{"resourceVersion":0}"#}}});
        assert_eq!(project(Projection::Service, &service), service);
    }
}
