//! Carries over who has set each field, so that Helm, kubectl and manifests remove fields as before a move.
//!
//! Whoever applies an export would own all its fields, and no other tool could drop one. So the export has
//! the old managers in an annotation, because an apply must not have `managedFields`, and `ctl apply` puts
//! them in the place of its own.

use std::cell::LazyCell;
use std::collections::BTreeMap;
use std::io::Read;

use base64::prelude::{BASE64_STANDARD_NO_PAD, Engine};
use flate2::read::GzDecoder;
use serde_json::json;

use super::entry::{Entry, was_stored};
use crate::cli::ctl::names::{CLIENT_SIDE_MANAGER, LAST_APPLIED};
use crate::cli::ctl::restore::helm;
use crate::client::{Client, PatchKind, Target, WriteOptions};
use crate::model::migration::Verdict::NeedsStep;
use crate::model::migration::{Inventory, ObjectId};
use crate::object::patch::fields::Set;
use crate::object::schema::decode::yaml_documents;
use crate::object::well_known::{MANAGED_FIELDS, MANIFESTS_MANAGER};
use crate::object::{Map, Status, Value, meta};

const CARRIED: [&str; 3] = ["metadata", "annotations", "clusterd.io/field-managers"];
const HELM_RELEASE: [&str; 3] = ["metadata", "annotations", "meta.helm.sh/release-name"];
/// What k3s has applied from a file in its manifests directory, compressed.
const K3S_APPLIED: [&str; 3] = ["metadata", "annotations", "objectset.rio.cattle.io/applied"];
const K3S_APPLIED_BYTES_MAX: u64 = 16 << 20;

/// The prefix of the field managers of k3s's manifests directory. The name of a k3s server follows it.
const K3S_MANIFESTS_MANAGER: &str = "deploy@";
/// How often a write is tried. It can conflict repeatedly, because controllers write a new object's status
/// several times.
const ATTEMPTS: usize = 20;

/// What an exported object has to get back after it is applied.
pub(crate) struct History {
    managers: Vec<Value>,
    /// kubectl's last-applied annotation. Applying the export would replace it with the whole exported
    /// object.
    last_applied: Option<Value>,
}

impl History {
    /// Removes the history from a manifest. Returns `None` unless that is part of an export.
    pub(crate) fn take(manifest: &mut Value) -> Result<Option<Self>, Status> {
        let Some(text) = meta::remove(manifest, &CARRIED) else { return Ok(None) };

        let managers =
            serde_json::from_str(text.as_str().unwrap_or_default()).map_err(|error| {
                let id = ObjectId::of(manifest);
                let key = CARRIED[2];
                Status::bad_request(format!("{id}: cannot read {key}: {error}; export it again"))
            })?;
        Ok(Some(Self { managers, last_applied: meta::remove(manifest, &LAST_APPLIED) }))
    }

    pub(crate) async fn restore(
        &self,
        client: &dyn Client,
        target: &Target,
    ) -> Result<Value, Status> {
        let options =
            WriteOptions { field_manager: CLIENT_SIDE_MANAGER.into(), ..WriteOptions::default() };

        let mut attempts = 1;
        loop {
            let patch = self.patch_for(&client.get(target).await?);
            match client.patch(target, PatchKind::Merge, patch, &options).await {
                Err(status) if status.is_conflict() && attempts < ATTEMPTS => attempts += 1,
                result => return result,
            }
        }
    }

    fn patch_for(&self, live: &Value) -> Value {
        let of_status = managers_of(live).iter().filter(|entry| is_of_status(entry));
        let managers: Vec<&Value> = self.managers.iter().chain(of_status).collect();

        let version = meta::resource_version(live);
        let mut patch =
            json!({"metadata": {"resourceVersion": version, "managedFields": managers}});
        if let Some(text) = &self.last_applied {
            meta::set(&mut patch, &LAST_APPLIED, text.clone());
        }
        patch
    }
}

fn managers_of(object: &Value) -> &[Value] {
    meta::at(object, &MANAGED_FIELDS).and_then(Value::as_array).map_or(&[], Vec::as_slice)
}

fn is_of_status(manager: &Value) -> bool {
    manager["subresource"] == "status"
}

fn manager_entry(object: &Value, name: &str, operation: &str, fields: &Value) -> Value {
    json!({"manager": name, "operation": operation, "apiVersion": object["apiVersion"],
        "fieldsType": "FieldsV1", "fieldsV1": fields})
}

/// What a tool has last applied to an object.
#[derive(Clone)]
struct Authored {
    manager: &'static str,
    operation: &'static str,
    manifest: Value,
}

/// Adds to each object of a cluster the annotation with its managers.
pub(super) fn record(entries: &mut [Entry], original: &Inventory, moved: &Inventory) {
    let releases = LazyCell::new(|| helm_manifests(original, moved));

    for entry in entries {
        let Some(old) = original.get(&entry.id).filter(|old| was_stored(old)) else { continue };
        let mut managers = carried_managers(old);

        // `kubectl get` prints none, but each tool has its own record.
        let tried = moved.get(&entry.id).and_then(|it| managers_of(it).first());
        if let Some(tried) = tried.filter(|_| managers.is_empty()) {
            let of_helm = releases.get(&entry.id).cloned();
            if of_helm.is_none() && meta::at(old, &HELM_RELEASE).is_some() {
                let reason = "Helm 4 could not remove its fields, because its managers are unknown";
                let step = "Check with --kubeconfig, or pass --show-managed-fields to kubectl.";
                entry.findings.push(NeedsStep.because(reason, step));
            }

            for authored in [of_helm, of_kubectl(old), of_k3s(old)].into_iter().flatten() {
                let fields = fields_in(&authored.manifest, &tried["fieldsV1"]);
                managers.push(manager_entry(old, authored.manager, authored.operation, &fields));
            }
        }

        if !managers.is_empty() {
            meta::set(&mut entry.object, &CARRIED, Value::from(managers).to_string());
        }
    }
}

/// Returns the field managers that an object takes along. Those of the status are dropped. The fields that
/// k3s's servers applied from their manifests directories go to the manager of clusterd's manifests
/// directory.
fn carried_managers(object: &Value) -> Vec<Value> {
    let mut managers = Vec::new();
    let mut of_manifests = Set::default();
    for entry in managers_of(object).iter().filter(|entry| !is_of_status(entry)) {
        if meta::text(entry, &["manager"]).starts_with(K3S_MANIFESTS_MANAGER) {
            of_manifests = of_manifests.union(&Set::from_value(&entry["fieldsV1"]));
        } else {
            managers.push(entry.clone());
        }
    }

    if !of_manifests.is_empty() {
        managers.push(manager_entry(object, MANIFESTS_MANAGER, "Apply", &of_manifests.to_value()));
    }
    managers
}

fn of_kubectl(object: &Value) -> Option<Authored> {
    let manifest = serde_json::from_str(meta::text(object, &LAST_APPLIED)).ok()?;
    Some(Authored { manager: CLIENT_SIDE_MANAGER, operation: "Update", manifest })
}

fn of_k3s(object: &Value) -> Option<Authored> {
    let bytes = BASE64_STANDARD_NO_PAD.decode(meta::at(object, &K3S_APPLIED)?.as_str()?).ok()?;

    let mut text = Vec::new();
    GzDecoder::new(bytes.as_slice()).take(K3S_APPLIED_BYTES_MAX).read_to_end(&mut text).ok()?;
    let manifest = serde_json::from_slice(&text).ok()?;
    Some(Authored { manager: MANIFESTS_MANAGER, operation: "Apply", manifest })
}

/// Returns the manifests of the objects that move, from Helm's deployed releases.
fn helm_manifests(original: &Inventory, moved: &Inventory) -> BTreeMap<ObjectId, Authored> {
    let mut manifests = BTreeMap::new();

    for (record_id, record) in original.of_kind("", "Secret") {
        let is_deployed = meta::text(record, &["metadata", "labels", "status"]) == "deployed";
        // The objects of an unreadable release get a finding.
        let Some(Ok(release)) = is_deployed.then(|| helm::read(record)) else { continue };
        let operation = if release["apply_method"] == "ssa" { "Apply" } else { "Update" };

        let text = meta::text(&release, &["manifest"]);
        for manifest in yaml_documents(text.as_bytes()).unwrap_or_default() {
            let mut id = ObjectId::of(&manifest);
            if id.namespace.is_empty() && moved.get(&id).is_none() {
                id.namespace.clone_from(&record_id.namespace);
            }
            manifests.insert(id, Authored { manager: "helm", operation, manifest });
        }
    }
    manifests
}

/// Returns the part of a `fieldsV1` that a manifest sets. The rest are defaults, or what others have added.
fn fields_in(manifest: &Value, fields: &Value) -> Value {
    let mut kept = Map::new();

    for (step, below) in fields.as_object().into_iter().flatten() {
        let mut items = manifest.as_array().into_iter().flatten();
        let parse = |text: &str| serde_json::from_str::<Value>(text).unwrap_or_default();
        let part = match step.split_once(':') {
            Some(("f", name)) => manifest.get(name).filter(|value| !value.is_null()),
            Some(("v", text)) => items.find(|item| **item == parse(text)),
            Some(("k", text)) => items.find(|item| has_key(item, &parse(text))),
            _ => Some(manifest),
        };

        if let Some(part) = part {
            kept.insert(step.clone(), fields_in(part, below));
        }
    }
    kept.into()
}

/// Returns whether a list item has a key of `fieldsV1`. The item may omit a part of the key that has a
/// default, such as a port's protocol.
fn has_key(item: &Value, key: &Value) -> bool {
    let mut parts = key.as_object().into_iter().flatten();
    parts.all(|(name, value)| item.get(name).is_none_or(|own| own == value))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tool_does_not_get_the_fields_that_others_have_added() {
        let web = r#"k:{"port":80,"protocol":"TCP"}"#;
        let added = r#"k:{"port":81,"protocol":"TCP"}"#;
        let port = json!({".": {}, "f:port": {}, "f:protocol": {}});
        let all = json!({"f:replicas": {}, "f:ports": {web: port, added: port}});

        let own = fields_in(&json!({"ports": [{"port": 80}], "replicas": null}), &all);
        assert_eq!(own, json!({"f:ports": {web: {".": {}, "f:port": {}}}}));
    }

    #[test]
    fn the_manifests_directory_succeeds_those_of_all_servers() {
        let object = json!({"metadata": {"managedFields": [
            {"manager": "deploy@a", "fieldsV1": {"f:a": {}}},
            {"manager": "deploy@b", "fieldsV1": {"f:b": {}}},
            {"manager": "k3s", "subresource": "status"},
        ]}});

        let fields = json!({"f:a": {}, "f:b": {}});
        let expected = manager_entry(&object, MANIFESTS_MANAGER, "Apply", &fields);
        assert_eq!(carried_managers(&object), [expected]);
    }
}
