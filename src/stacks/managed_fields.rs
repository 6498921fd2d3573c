//! Reads from an object's `managedFields` which of its fields the stack owns. Pure functions.
//!
//! The API server takes a field from the stack when somebody else changes or removes it. So the object itself
//! tells whether applying a manifest again would change anything, and a deployment can skip that request.

use serde_json::json;

use super::objects::{items, template};
use crate::object::stack::FIELD_MANAGER;
use crate::object::well_known::annotation::RESTART_TIME;
use crate::object::{Value, meta};

/// Where an entry of `managedFields` has the fields of a pod template.
const TEMPLATE_FIELDS: [&str; 3] = ["fieldsV1", "f:spec", "f:template"];
/// The fields of a manifest that name the object, and that have no owner.
const IDENTITY: [&[&str]; 4] =
    [&["apiVersion"], &["kind"], &["metadata", "name"], &["metadata", "namespace"]];

fn is_own(entry: &Value) -> bool {
    entry["manager"] == FIELD_MANAGER && entry["operation"] == "Apply"
}

fn own_entry(live: &Value) -> &Value {
    let mut entries = items(&live["metadata"]["managedFields"]).iter();
    entries.find(|entry| is_own(entry)).unwrap_or(&Value::Null)
}

/// Whether applying `wanted` would leave the `live` object as it is. In doubt, the answer is no. That is so,
/// for example, if the server has stored `0.5` as `500m`.
pub(super) fn is_applied(live: &Value, wanted: &Value) -> bool {
    let mut content = wanted.clone();
    for path in IDENTITY {
        meta::remove(&mut content, path);
    }

    !meta::is_deleting(live)
        && has_exactly(&own_entry(live)["fieldsV1"], &content, live)
        && with_own_template(live).is_none()
}

/// Like [`is_applied`], for the pod templates of two workloads.
pub(super) fn is_template_applied(live: &Value, wanted: &Value) -> bool {
    let owned = meta::at(own_entry(live), &TEMPLATE_FIELDS).unwrap_or(&Value::Null);
    has_exactly(owned, template(wanted), template(live)) && with_own_template(live).is_none()
}

/// Whether the `owned` fields are those of `wanted`, and `live` has the wanted values in them. The server's
/// defaults have no owner, and so make no difference.
fn has_exactly(owned: &Value, wanted: &Value, live: &Value) -> bool {
    let Some(children) = owned.as_object() else { return false };
    let count = children.len() - usize::from(children.contains_key("."));

    match wanted {
        // A scalar, or a list or map that is only ever replaced as a whole.
        _ if count == 0 => wanted == live,
        Value::Object(fields) if fields.len() == count => fields
            .iter()
            .all(|(name, value)| has_exactly(&owned[format!("f:{name}")], value, &live[name])),
        Value::Array(list) if list.len() == count && items(live).len() == count => {
            let Some(key_fields) = key_fields(owned) else { return false };
            let mut pairs = list.iter().zip(items(live));
            pairs.all(|(wanted, live)| has_exactly(&owned[key_of(live, &key_fields)], wanted, live))
        }
        _ => false,
    }
}

/// Returns the fields that identify the items of a list, such as `port` and `protocol`.
fn key_fields(owned: &Value) -> Option<Vec<String>> {
    let first = owned.as_object()?.keys().find_map(|key| key.strip_prefix("k:"))?;
    let key: Value = serde_json::from_str(first).ok()?;
    Some(key.as_object()?.keys().cloned().collect())
}

/// Returns the name that an item of a list has among the owned fields.
fn key_of(item: &Value, key_fields: &[String]) -> String {
    let key = Value::from_iter(key_fields.iter().map(|name| (name.clone(), item[name].clone())));
    format!("k:{key}")
}

/// Returns a workload's `managedFields` with the stack as the only owner of the pod template, or `None` if it
/// is that already. An apply then undoes an edit or a rollback. The mark of `rollout restart` keeps its
/// owner.
pub(super) fn with_own_template(workload: &Value) -> Option<Vec<Value>> {
    let managers = items(&workload["metadata"]["managedFields"]);
    if managers.iter().all(|entry| is_own(entry) || meta::at(entry, &TEMPLATE_FIELDS).is_none()) {
        return None;
    }

    let mark = format!("f:{RESTART_TIME}");
    let mark_path = ["f:metadata", "f:annotations", &mark];

    let mut managers = managers.to_vec();
    let mut taken = json!({});
    for entry in managers.iter_mut().filter(|entry| !is_own(entry)) {
        let Some(mut fields) = meta::remove(entry, &TEMPLATE_FIELDS) else { continue };
        if let Some(kept) = meta::remove(&mut fields, &mark_path) {
            meta::set(entry, &[&TEMPLATE_FIELDS[..], &mark_path].concat(), kept);
            drop_empty_parents(&mut fields, &mark_path[..2]);
        }
        drop_empty_parents(entry, &TEMPLATE_FIELDS[..2]);
        merge_fields(&mut taken, &fields);
    }
    if taken == json!({}) {
        return None;
    }

    managers.retain(|entry| entry["fieldsV1"].is_object());
    if !managers.iter().any(is_own) {
        managers.push(json!({"manager": FIELD_MANAGER, "operation": "Apply",
            "apiVersion": workload["apiVersion"], "fieldsType": "FieldsV1"}));
    }

    let own = managers.iter_mut().find(|entry| is_own(entry))?;
    merge_fields(&mut own["fieldsV1"]["f:spec"]["f:template"], &taken);
    Some(managers)
}

/// In a set of fields, an empty map would stand for the parent field itself.
fn drop_empty_parents(fields: &mut Value, path: &[&str]) {
    for length in (1..=path.len()).rev() {
        let children = meta::at(fields, &path[..length]).and_then(Value::as_object);
        if children.is_some_and(|children| children.keys().all(|key| key == ".")) {
            meta::remove(fields, &path[..length]);
        }
    }
}

fn merge_fields(all: &mut Value, more: &Value) {
    if all.is_null() {
        *all = json!({});
    }
    for (key, fields) in more.as_object().into_iter().flatten() {
        merge_fields(&mut all[key], fields);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::fake::FakeServer;
    use crate::client::{PatchKind, Target, WriteOptions};
    use crate::stacks::objects::DEPLOYMENT;
    use crate::stdx::clock::SystemClock;

    const CONTAINER: &str = "/spec/template/spec/containers/0";

    fn manifest() -> Value {
        let container = json!({"name": "web", "image": "web:1", "args": ["serve"],
            "env": [{"name": "A", "value": "1"}, {"name": "B", "value": "2"}],
            "ports": [{"containerPort": 80, "protocol": "TCP"}]});
        json!({"apiVersion": "apps/v1", "kind": "Deployment",
            "metadata": {"name": "web", "namespace": "shop", "labels": {"app": "web"}},
            "spec": {"replicas": 1, "template": {"spec": {"containers": [container]}}}})
    }

    async fn applied() -> Value {
        let client = FakeServer::new(SystemClock::shared()).client();
        let target = Target::object(&DEPLOYMENT.gvr(), "shop", "web");
        let options = WriteOptions { field_manager: FIELD_MANAGER.into(), ..Default::default() };
        client.patch(&target, PatchKind::Apply, manifest(), &options).await.unwrap()
    }

    /// Returns a workload with one change each.
    fn changed(workload: &Value) -> Vec<Value> {
        let changes: [fn(&mut Value); 6] = [
            |container| container["image"] = json!("web:2"),
            |container| container["args"] = json!(["serve", "--debug"]),
            |container| drop(meta::remove(container, &["args"])),
            |container| container["env"].as_array_mut().unwrap().reverse(),
            |container| drop(container["env"].as_array_mut().unwrap().pop()),
            |container| container["ports"][0]["protocol"] = json!("UDP"),
        ];
        let all = changes.map(|change| {
            let mut workload = workload.clone();
            change(workload.pointer_mut(CONTAINER).unwrap());
            workload
        });
        all.into()
    }

    #[tokio::test]
    async fn a_change_of_the_manifest_or_of_the_object_needs_an_apply() {
        let mut live = applied().await;
        live.pointer_mut(CONTAINER).unwrap()["imagePullPolicy"] = json!("IfNotPresent");
        assert!(is_applied(&live, &manifest()) && is_template_applied(&live, &manifest()));

        for wanted in changed(&manifest()) {
            assert!(!is_applied(&live, &wanted), "{wanted}");
            assert!(!is_template_applied(&live, &wanted), "{wanted}");
        }
        for edited in changed(&live) {
            assert!(!is_applied(&edited, &manifest()), "{edited}");
        }

        live["spec"]["replicas"] = json!(0);
        assert!(!is_applied(&live, &manifest()) && is_template_applied(&live, &manifest()));
    }

    #[tokio::test]
    async fn a_field_that_somebody_has_added_to_the_template_needs_an_apply() {
        let mut live = applied().await;
        live["spec"]["template"]["spec"]["hostname"] = json!("edited");
        let fields = json!({"f:spec": {"f:template": {"f:spec": {"f:hostname": {}}}}});
        let edit = json!({"manager": "kubectl-edit", "operation": "Update", "fieldsV1": fields});
        live["metadata"]["managedFields"].as_array_mut().unwrap().push(edit);

        assert!(!is_applied(&live, &manifest()) && !is_template_applied(&live, &manifest()));
        assert!(!is_applied(&manifest(), &manifest()), "nobody owns its fields");
    }

    #[test]
    fn the_stack_takes_all_of_a_template_but_the_mark_of_a_restart() {
        let entry = |manager: &str, operation: &str, template: Value| {
            let fields = json!({"f:spec": {"f:template": template}});
            json!({"manager": manager, "operation": operation, "fieldsV1": fields})
        };
        let workload = |managers: &[&Value]| json!({"metadata": {"managedFields": managers}});
        let mark = json!({"f:metadata": {"f:annotations": {format!("f:{RESTART_TIME}"): {}}}});

        let own = entry(FIELD_MANAGER, "Apply", json!({"f:spec": {"f:hostname": {}}}));
        let restart = entry("kubectl-rollout", "Update", mark);
        assert_eq!(with_own_template(&workload(&[&own, &restart])), None);

        let edit = entry("kubectl-edit", "Update", json!({"f:spec": {"f:subdomain": {}}}));
        let both =
            entry(FIELD_MANAGER, "Apply", json!({"f:spec": {"f:hostname": {}, "f:subdomain": {}}}));
        assert_eq!(
            with_own_template(&workload(&[&own, &restart, &edit])),
            Some(vec![both, restart])
        );
    }
}
