//! Validation of Pod updates, including the status and ephemeralcontainers subresources.
//!
//! Like upstream, this reverts the mutable fields to their old values and reports any remaining
//! difference as a diff.

use std::collections::{HashMap, HashSet};

use crate::api::resources::columns::list_at;
use crate::api::resources::diff::unified_diff;
use crate::api::resources::field::{Errors, Field};
use crate::api::resources::{names, validate as checks};
use crate::object::container_settings::CONTAINER_SETTINGS;
use crate::object::well_known::annotation::MIRROR_POD;
use crate::object::well_known::{REQUIRED_AFFINITY, annotation};
use crate::object::{Value, meta};

const UPDATABLE: &str = "`spec.containers[*].image`,`spec.initContainers[*].image`,\
                         `spec.activeDeadlineSeconds`,`spec.tolerations` (only additions to \
                         existing tolerations),`spec.terminationGracePeriodSeconds` (allow it to \
                         be set to 1 if it was previously negative)";
pub(super) const CONTAINER_LISTS: [&str; 2] = ["containers", "initContainers"];

/// Validates an update of the Pod itself, not of a subresource.
pub(super) fn validate(new: &Value, old: &Value) -> Errors {
    let mut out = super::validate(new);
    if !out.is_empty() {
        // A pod that an earlier release accepted must still be able to lose its finalizers.
        let inherited: HashSet<_> = super::validate(old).iter().map(ToString::to_string).collect();
        out.retain(|error| !inherited.contains(&error.to_string()));
    }
    validate_annotations(new, old, &mut out);

    let new_root = Field::root(new);
    let old_root = Field::root(old);
    let spec = new_root.get("spec");
    let old_spec = old_root.get("spec");
    for name in CONTAINER_LISTS {
        if spec.get(name).len() != old_spec.get(name).len() {
            let detail = "pod updates may not add or remove containers";
            out.push(spec.get(name).forbidden(detail));
            return out;
        }
    }

    if !validate_deadline_update(&spec, &old_spec, &mut out) {
        return out;
    }
    validate_tolerations(&spec.get("tolerations"), &old_spec.get("tolerations"), &mut out);
    validate_scheduling_gates(&spec, &old_spec, &mut out);
    if checks::semantic_eq(spec.value(), old_spec.value()) {
        return out;
    }

    let mut comparable = spec.value().clone();
    revert_mutable_fields(&mut comparable, &spec, &old_spec, &mut out);
    if !checks::semantic_eq(&comparable, old_spec.value()) {
        let diff = unified_diff(old_spec.value(), &comparable);
        out.push(spec.forbidden(format!(
            "pod updates may not change fields other than {UPDATABLE}\n{diff}"
        )));
    }
    out
}

/// Validates a change of `activeDeadlineSeconds`. Returns `false` if the remaining Pod update checks
/// should be skipped.
fn validate_deadline_update(spec: &Field, old_spec: &Field, out: &mut Errors) -> bool {
    let new = spec.get("activeDeadlineSeconds");
    let old = old_spec.get("activeDeadlineSeconds");

    match (new.as_integer(), old.as_integer()) {
        (Some(seconds), _) if !(0..=i64::from(i32::MAX)).contains(&seconds) => {
            let max = i32::MAX;
            out.push(new.invalid(format!("must be between 0 and {max}, inclusive")));
            false
        }
        (Some(seconds), Some(before)) if before < seconds => {
            out.push(new.invalid("must be less than or equal to previous value"));
            false
        }
        (None, Some(_)) => {
            out.push(new.invalid("must not update from a positive integer to nil value"));
            true
        }
        _ => true,
    }
}

fn validate_tolerations(new: &Field, old: &Field, out: &mut Errors) {
    let retained: HashSet<String> = new.items().map(without_seconds).collect();
    if old.items().map(without_seconds).any(|old| !retained.contains(&old)) {
        let detail = "existing toleration can not be modified except its tolerationSeconds";
        out.push(new.forbidden(detail));
    }
}

/// Serializes a toleration without `tolerationSeconds` and without empty fields.
fn without_seconds(toleration: Field) -> String {
    let mut value = toleration.value().clone();
    if let Some(map) = value.as_object_mut() {
        map.retain(|name, value| name != "tolerationSeconds" && value != "");
    }
    value.to_string()
}

fn validate_scheduling_gates(spec: &Field, old_spec: &Field, out: &mut Errors) {
    let new = spec.get("schedulingGates");
    let old = old_spec.get("schedulingGates");
    let old = checks::distinct_field_values(&old, "name");
    for gate in new.items() {
        let name = gate.get("name");
        if !old.contains(name.str_or_empty()) {
            let text = name.str_or_empty();
            out.push(name.forbidden(format!(
                "only deletion is allowed, but found new scheduling gate '{text}'"
            )));
        }
    }
}

/// Validates the mutable PodSpec fields and resets them to their old values in the copy `comparable`, so
/// that any remaining difference is a forbidden change.
fn revert_mutable_fields(comparable: &mut Value, spec: &Field, old_spec: &Field, out: &mut Errors) {
    let old = old_spec.value();
    for name in CONTAINER_LISTS {
        let images: Vec<Value> = list_at(old, &[name])
            .iter()
            .map(|container| container.get("image").cloned().unwrap_or_default())
            .collect();
        let containers = comparable.get_mut(name).and_then(Value::as_array_mut);
        for (container, image) in containers.into_iter().flatten().zip(images) {
            meta::set(container, &["image"], image);
        }
    }

    let mut restore = |name: &str| match old.get(name) {
        Some(value) => meta::set(comparable, &[name], value.clone()),
        None => drop(meta::remove(comparable, &[name])),
    };
    restore("activeDeadlineSeconds");
    restore("schedulingGates");
    restore("tolerations");

    let grace = "terminationGracePeriodSeconds";
    if old_spec.get(grace).as_integer().is_some_and(|old| old < 0)
        && spec.get(grace).as_integer() == Some(1)
    {
        restore(grace);
    }

    if old_spec.get("schedulingGates").is_empty() {
        return;
    }
    // While a pod has scheduling gates, its node selector and affinity may be narrowed.
    let selector = spec.get("nodeSelector");
    let old_selector = old_spec.get("nodeSelector");
    if old_selector
        .entries()
        .any(|(key, value)| selector.map_entry(key).str_or_empty() != value.str_or_empty())
    {
        let detail = "only additions to spec.nodeSelector are allowed (no mutations or deletions)";
        out.push(selector.invalid(detail));
    }
    restore("nodeSelector");

    validate_node_affinity(spec, old_spec, out);
    match meta::at(old, &["affinity", "nodeAffinity"]) {
        Some(affinity) => meta::set(comparable, &["affinity", "nodeAffinity"], affinity.clone()),
        None => drop(meta::remove(comparable, &["affinity", "nodeAffinity"])),
    }
}

fn validate_node_affinity(spec: &Field, old_spec: &Field, out: &mut Errors) {
    let path = ["affinity", "nodeAffinity", REQUIRED_AFFINITY, "nodeSelectorTerms"];
    let new = list_at(spec.value(), &path);
    let old = list_at(old_spec.value(), &path);
    let affinity = spec.get("affinity");
    let node = affinity.get("nodeAffinity");
    let required = node.get(REQUIRED_AFFINITY);
    let terms = required.get("nodeSelectorTerms");

    if old.is_empty() {
        return;
    }
    if new.len() != old.len() {
        let detail = "no additions/deletions to non-empty NodeSelectorTerms list are allowed";
        out.push(terms.invalid(detail));
        return;
    }

    for (at, (new, old)) in new.iter().zip(old).enumerate() {
        if !has_only_additions(new, old) {
            let detail = "only additions are allowed (no mutations or deletions)";
            out.push(terms.list_item(at).invalid(detail));
        }
    }
}

/// Returns whether the node selector term `new` only appends requirements to `old`.
fn has_only_additions(new: &Value, old: &Value) -> bool {
    let members = ["matchExpressions", "matchFields"];
    // An empty term matches no node, so a requirement added to it would widen the selection.
    let was_empty = members.iter().all(|member| list_at(old, &[member]).is_empty());

    members.iter().all(|member| {
        let new = list_at(new, &[member]);
        let old = list_at(old, &[member]);
        new.starts_with(old) && (!was_empty || new.is_empty())
    })
}

/// Rejects changes to the AppArmor and mirror pod annotations, and to the settings of the containers.
fn validate_annotations(new: &Value, old: &Value, out: &mut Errors) {
    let root = Field::root(new);
    let metadata = root.get("metadata");
    let field = metadata.get("annotations");

    // Pod Security examines the settings only when the pod is created.
    let path = ["metadata", "annotations", CONTAINER_SETTINGS];
    if meta::at(new, &path) != meta::at(old, &path) {
        let detail = "may not be added, changed or removed; create a new pod";
        out.push(field.map_entry(CONTAINER_SETTINGS).forbidden(detail));
    }

    let before = meta::annotations(old);
    for (key, _) in before.into_iter().flatten() {
        if before.and_then(|before| before.get(key))
            == meta::annotations(new).and_then(|a| a.get(key))
        {
            continue;
        }
        if key.starts_with(annotation::APPARMOR_PREFIX) {
            out.push(
                field.map_entry(key).forbidden("may not remove or update AppArmor annotations"),
            );
        } else if key == MIRROR_POD {
            let detail = "may not remove or update mirror pod annotation";
            out.push(field.map_entry(key).forbidden(detail));
        }
    }

    for (key, added) in field.entries() {
        if before.is_some_and(|before| before.contains_key(key)) {
            continue;
        }
        if key.starts_with(annotation::APPARMOR_PREFIX) {
            out.push(added.forbidden("may not add AppArmor annotations"));
        } else if key == MIRROR_POD {
            out.push(added.forbidden("may not add mirror pod annotation"));
        }
    }
}

/// Discards all spec changes except those to `ephemeralContainers`.
pub(super) fn prepare_ephemeral_containers(new: &mut Value, old: &Value) {
    let containers = meta::at(new, &["spec", "ephemeralContainers"]).cloned();
    meta::set(new, &["spec"], old.get("spec").cloned().unwrap_or_default());
    match containers {
        Some(containers) => meta::set(new, &["spec", "ephemeralContainers"], containers),
        None => drop(meta::remove(new, &["spec", "ephemeralContainers"])),
    }
}

/// Ephemeral containers may be added, never changed or removed.
pub(super) fn validate_ephemeral_update(new: &Value, old: &Value) -> Errors {
    let mut out = super::validate(new);
    let root = Field::root(new);
    let spec = root.get("spec");
    let field = spec.get("ephemeralContainers");
    let is_mirror =
        meta::annotations(old).is_some_and(|annotations| annotations.contains_key(MIRROR_POD));
    if is_mirror && !field.is_empty() {
        return vec![root.forbidden("static pods do not support ephemeral containers")];
    }

    let by_name: HashMap<_, _> =
        field.items().map(|item| (item.get("name").str_or_empty(), item)).collect();
    for before in list_at(old, &["spec", "ephemeralContainers"]) {
        let name = meta::text(before, &["name"]);
        match by_name.get(name) {
            None => {
                out.push(field.forbidden(format!(
                    "existing ephemeral containers {name:?} may not be removed\n"
                )))
            }
            Some(current) if !checks::semantic_eq(current.value(), before) => {
                let diff = unified_diff(before, current.value());
                out.push(field.forbidden(format!(
                    "existing ephemeral containers {name:?} may not be changed\n{diff}"
                )));
            }
            Some(_) => {}
        }
    }
    out
}

/// Restores a field that a client has dropped because it is too old to know it.
pub(super) fn keep_if_omitted(new: &mut Value, old: &Value, path: &[&str]) {
    if meta::at(new, path).is_none()
        && let Some(value) = meta::at(old, path)
    {
        meta::set(new, path, value.clone());
    }
}

/// Prepares a status update. Fields that an older or lagging kubelet omits keep their stored values.
pub(super) fn prepare_status(new: &mut Value, old: &Value) {
    meta::remove(new, &["metadata", "deletionTimestamp"]);
    if let Some(time) = meta::at(old, &["metadata", "deletionTimestamp"]) {
        meta::set(new, &["metadata", "deletionTimestamp"], time.clone());
    }
    match meta::at(old, &["metadata", "ownerReferences"]) {
        Some(owners) => meta::set(new, &["metadata", "ownerReferences"], owners.clone()),
        None => drop(meta::remove(new, &["metadata", "ownerReferences"])),
    }

    if meta::text(new, &["status", "qosClass"]).is_empty()
        && let Some(class) = meta::at(old, &["status", "qosClass"])
    {
        meta::set(new, &["status", "qosClass"], class.clone());
    }
    let observed = ["status", "observedGeneration"];
    if meta::at(new, &observed).and_then(Value::as_i64).unwrap_or(0) == 0
        && let Some(generation) = meta::at(old, &observed)
    {
        meta::set(new, &observed, generation.clone());
    }

    keep_if_omitted(new, old, &["status", "resourceClaimStatuses"]);
    // Until the pod is bound, the scheduler clears this field when it gives the claim up.
    if !meta::text(old, &["spec", "nodeName"]).is_empty() {
        keep_if_omitted(new, old, &["status", "extendedResourceClaimStatus"]);
    }

    sync_pod_ips(new);

    // Reversed, so that `pop` pairs conditions of the same type in their original order.
    let mut before: HashMap<&str, Vec<&Value>> = HashMap::new();
    for condition in list_at(old, &["status", "conditions"]).iter().rev() {
        if let Some(generation) = condition.get("observedGeneration") {
            before.entry(meta::text(condition, &["type"])).or_default().push(generation);
        }
    }

    let conditions = meta::at_mut(new, &["status", "conditions"]).and_then(Value::as_array_mut);
    for condition in conditions.into_iter().flatten() {
        let generation = before.get_mut(meta::text(condition, &["type"])).and_then(Vec::pop);
        let unset = condition.get("observedGeneration").and_then(Value::as_i64).unwrap_or(0) == 0;
        if unset && let Some(generation) = generation {
            meta::set(condition, &["observedGeneration"], generation.clone());
        }
    }

    if list_at(new, &["status", "conditions"]).is_empty() {
        meta::remove(new, &["status", "conditions"]);
    }
}

/// Fills in `podIP` or `podIPs` from the other, if only one is set. If they disagree, `podIP` wins.
fn sync_pod_ips(new: &mut Value) {
    let item = meta::text(new, &["status", "podIP"]).to_owned();
    let first =
        list_at(new, &["status", "podIPs"]).first().map(|ip| meta::text(ip, &["ip"]).to_owned());
    match first {
        Some(first) if item.is_empty() => meta::set(new, &["status", "podIP"], first),
        first if !item.is_empty() && first.as_ref() != Some(&item) => {
            meta::set(new, &["status", "podIPs"], serde_json::json!([{ "ip": item }]));
        }
        _ => {}
    }
}

/// Validates the fields of a pod's status that do not refer to its containers or ResourceClaims.
pub(super) fn validate_status(new: &Value, old: &Value) -> Errors {
    let mut out = Errors::new();
    validate_annotations(new, old, &mut out);
    let new_root = Field::root(new);
    let old_root = Field::root(old);
    let status = new_root.get("status");
    let old_status = old_root.get("status");

    let nominated = status.get("nominatedNodeName");
    let old_nominated = old_status.get("nominatedNodeName");
    if nominated.str_or_empty() != old_nominated.str_or_empty()
        && !nominated.str_or_empty().is_empty()
    {
        checks::string_format(&nominated, names::validate_dns_subdomain, &mut out);
        if !meta::text(old, &["spec", "nodeName"]).is_empty() {
            let detail = "may not be set on pods that are already bound to a node";
            out.push(nominated.forbidden(detail));
        }
    }

    let observed = status.get("observedGeneration");
    if observed.as_integer().is_some_and(|generation| generation < 0) {
        out.push(observed.invalid("must be a non-negative integer"));
    }

    validate_conditions(&status.get("conditions"), &mut out);
    checks::immutable(&status.get("qosClass"), &old_status.get("qosClass"), &mut out);
    validate_addresses(&status, &old_status, &mut out);

    out
}

fn validate_addresses(status: &Field, old_status: &Field, out: &mut Errors) {
    let ip = status.get("podIP");
    if ip.str_or_empty() != old_status.get("podIP").str_or_empty() {
        checks::optional_format(&ip, names::validate_ip_address, out);
    }

    for list in ["podIPs", "hostIPs"] {
        let ips = status.get(list);
        let old_ips = checks::distinct_field_values(&old_status.get(list), "ip");
        for ip in ips.items() {
            let text = ip.get("ip").str_or_empty().to_owned();
            if !old_ips.contains(text.as_str()) {
                names::validate_ip_address(&text).into_iter().for_each(|message| {
                    out.push(ip.invalid_with_value(text.as_str(), message));
                });
            }
        }

        let ipv6_count = ips.items().filter(|ip| ip.get("ip").str_or_empty().contains(':')).count();
        if ipv6_count > 1 || ips.len() > ipv6_count + 1 {
            out.push(ips.invalid("may specify no more than one IP for each IP family"));
        }
    }

    let host_ips = status.get("hostIPs");
    if let Some(first) = host_ips.items().next()
        && first.get("ip").str_or_empty() != status.get("hostIP").str_or_empty()
    {
        out.push(first.get("ip").invalid("must be equal to `hostIP`"));
    }
}

fn validate_conditions(list: &Field, out: &mut Errors) {
    for condition in list.items() {
        let generation = condition.get("observedGeneration");
        if generation.as_integer().is_some_and(|generation| generation < 0) {
            out.push(generation.invalid("must be a non-negative integer"));
        }
        let kind = condition.get("type");
        // Upstream reports an invalid condition type as `Type`, capitalized.
        checks::string_format(
            &condition.named_child("Type", kind.value()),
            names::validate_qualified_name,
            out,
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn not_even_a_write_of_the_status_changes_the_container_settings() {
        let pod = |text: &str| json!({"metadata": {"annotations": {CONTAINER_SETTINGS: text}}});
        let on_host = pod(r#"{"host_uts":true}"#);

        assert!(validate_status(&on_host, &on_host).is_empty());
        for other in [pod("{}"), json!({})] {
            assert_eq!(validate_status(&on_host, &other).len(), 1);
            assert_eq!(validate_status(&other, &on_host).len(), 1);
        }
    }

    #[test]
    fn changed_pod_ip_is_validated() {
        let messages = |new: &str, old: &str| {
            let pod = |ip: &str| json!({"status": {"podIP": ip, "podIPs": [{"ip": "10.42.0.2"}]}});
            let errors = validate_status(&pod(new), &pod(old));
            errors.iter().map(ToString::to_string).collect::<Vec<_>>()
        };
        let none = Vec::<String>::new();
        assert_eq!(messages("10.42.0.2", ""), none);
        assert_eq!(messages("", "10.42.0.2"), none);
        // An invalid IP address that is already in the status does not block updates.
        assert_eq!(messages("x", "x"), none);
        for ip in ["x", "::ffff:127.0.0.1"] {
            let found = messages(ip, "");
            assert!(found.len() == 1 && found[0].starts_with("status.podIP: "), "{found:?}");
        }
    }

    #[test]
    fn a_status_has_one_address_of_each_family() {
        for (status, field) in [
            (json!({"podIPs": [{"ip": "fd00::2"}, {"ip": "10.42.0.2"}]}), None),
            (json!({"podIPs": [{"ip": "fd00::2"}, {"ip": "fd00::3"}]}), Some("status.podIPs")),
            (json!({"podIPs": [{"ip": "10.0.0.2"}, {"ip": "10.0.0.3"}]}), Some("status.podIPs")),
            (json!({"hostIPs": [{"ip": "fd00::2"}]}), Some("status.hostIPs[0].ip")),
        ] {
            let errors = validate_status(&json!({"status": status}), &json!({}));
            assert_eq!(errors.first().map(|error| error.field.as_str()), field);
        }
    }
}
