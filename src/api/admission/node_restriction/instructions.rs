//! Keeps a node from changing its own instructions, or what others have reported. Upstream has no such
//! limits.

use crate::api::admission::Request;
use crate::object::annotations::IMPLIED_CLAIMS;
use crate::object::node_identity::FLOATING_ADDRESSES;
use crate::object::stack::is_implied_claim;
use crate::object::{Value, meta};

/// Describes a change in the request that the node is not allowed to make, if there is one.
pub(super) fn forbidden_change(node: &str, request: &Request) -> Option<String> {
    let gvr = request.attributes.gvr.as_ref()?;
    let new = request.object.as_ref()?;
    let old = request.old.as_deref().unwrap_or(&Value::Null);

    match (gvr.group.as_str(), gvr.resource.as_str()) {
        ("", "nodes") if is_cordoned(old) && !is_cordoned(new) => {
            Some("spec.unschedulable".to_owned())
        }
        ("", "nodes") => changed_annotation(old, new, |key| key == FLOATING_ADDRESSES),
        // Network plug-ins write their own annotations with the node's identity.
        ("", "pods") if request.attributes.subresource == "status" => {
            let claims = meta::text(new, &["metadata", "annotations", IMPLIED_CLAIMS]);
            match claims.split(',').all(|name| name.is_empty() || is_implied_claim(name)) {
                true => changed_annotation(old, new, |key| {
                    is_our_annotation(key) && key != IMPLIED_CLAIMS
                }),
                false => changed_annotation(old, new, is_our_annotation),
            }
        }
        ("" | "events.k8s.io", "events") if !old.is_null() && !is_reported_by(old, node) => {
            Some("an event that it has not reported".to_owned())
        }
        _ => None,
    }
}

fn is_cordoned(node: &Value) -> bool {
    node["spec"]["unschedulable"] == true
}

fn is_reported_by(event: &Value, node: &str) -> bool {
    event["reportingInstance"] == node || event["source"]["host"] == node
}

fn is_our_annotation(key: &str) -> bool {
    key.starts_with("clusterd.io/") || key.contains(".clusterd.io/")
}

fn changed_annotation(old: &Value, new: &Value, is_protected: fn(&str) -> bool) -> Option<String> {
    let mut keys = [old, new].into_iter().filter_map(meta::annotations).flat_map(|all| all.keys());
    let key = keys.find(|key| {
        let path = ["metadata", "annotations", key.as_str()];
        is_protected(key) && meta::at(old, &path) != meta::at(new, &path)
    })?;

    Some(format!("the annotation {key}"))
}
