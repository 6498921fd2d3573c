//! PersistentVolume defaulting, validation and table columns.
//!
//! The volume source is immutable, because it may already hold data.

pub(in crate::api::resources) mod spec;

use jiff::Timestamp;
use serde_json::json;

use super::persistentvolumeclaim::{
    abbreviate_access_modes, canonical_quantity_at, class_annotation_warning, displayed_phase,
    spec_field_or_placeholder, storage_class_name,
};
use crate::api::kind::{Column, Strategy, Write, age};
use crate::api::resources::columns::{AGE, string_column, strings_at, wide_column};
use crate::api::resources::defaulting::{existing_map_mut, get_or_create_map, set_default};
use crate::api::resources::diff::unified_diff;
use crate::api::resources::field::{Errors, Field};
use crate::api::resources::podspec::warnings;
use crate::api::resources::validate;
use crate::object::csi_migration::Plugin;
use crate::object::pod_support::ignored_volume_field;
use crate::object::status::FieldError;
use crate::object::storage_class::{DATA_CONTROLLER, PROVISIONER};
use crate::object::well_known::label;
use crate::object::{Value, meta, time};
use spec::SOURCES;

pub(in crate::api::resources) struct PersistentVolume;

/// The PersistentVolume source types that clusterd's kubelet can mount.
const MOUNTED: [&str; 7] = ["csi", "fc", "flexVolume", "hostPath", "iscsi", "local", "nfs"];
/// Deprecated beta node labels and their GA replacements.
const BETA_LABELS: [(&str, &str); 5] = [
    (label::BETA_ARCH, label::ARCH),
    (label::BETA_INSTANCE_TYPE, label::INSTANCE_TYPE),
    (label::BETA_OS, label::OS),
    (label::BETA_REGION, label::REGION),
    (label::BETA_ZONE, label::ZONE),
];
const TRANSITION: &str = "lastPhaseTransitionTime";

impl Strategy for PersistentVolume {
    fn default(&self, object: &mut Value) {
        if let Some(spec) = object.as_object_mut().and_then(|it| get_or_create_map(it, "spec")) {
            set_default(spec, "persistentVolumeReclaimPolicy", "Retain");
            spec.entry("volumeMode").or_insert("Filesystem".into());
        }
        if let Some(path) = existing_map_mut(object, &["spec", "hostPath"]) {
            path.entry("type").or_insert_with(|| "".into());
        }
        if meta::text(object, &["status", "phase"]).is_empty() {
            meta::set(object, &["status", "phase"], "Pending");
        }
    }

    fn prepare_create(&self, write: &Write<'_>, object: &mut Value) {
        object["status"] = json!({"phase": "Pending", TRANSITION: time::seconds(write.now)});
    }

    fn prepare_status(&self, write: &Write<'_>, new: &mut Value, old: &Value) {
        let given = &new["status"][TRANSITION];
        let before = &old["status"][TRANSITION];
        if !given.is_null() && given != before {
            return;
        }

        if new["status"]["phase"] != old["status"]["phase"] {
            meta::set(new, &["status", TRANSITION], time::seconds(write.now));
        } else if !before.is_null() {
            meta::set(new, &["status", TRANSITION], before.clone());
        }
    }

    fn counts_generation(&self) -> bool {
        false
    }

    fn returns_deleted(&self) -> bool {
        true
    }

    fn validate_create(&self, _write: &Write<'_>, object: &Value) -> Vec<FieldError> {
        let mut out = Errors::new();
        spec::validate_volume_spec(meta::name(object), &Field::root(object).get("spec"), &mut out);
        out
    }

    fn validate_update(&self, write: &Write<'_>, new: &Value, old: &Value) -> Vec<FieldError> {
        if write.subresource == "status" {
            return Errors::new();
        }
        let mut out = self.validate_create(write, new);
        let new = &new["spec"];
        let mut old = old["spec"].clone();

        // A local-path volume follows its data to another node.
        if write.user.name == DATA_CONTROLLER && old["csi"]["driver"] == PROVISIONER {
            old["nodeAffinity"] = new["nodeAffinity"].clone();
            old["csi"]["volumeAttributes"] = new["csi"]["volumeAttributes"].clone();
        }

        check_immutable(new, &old, &mut out);
        out
    }

    fn warnings(&self, new: &Value, _old: Option<&Value>) -> Vec<String> {
        const OPTIONS: &str = "volume.beta.kubernetes.io/mount-options";

        let mut out = Vec::from_iter(class_annotation_warning(new));
        if new["metadata"]["annotations"][OPTIONS].is_string() {
            out.push(format!(
                "metadata.annotations[{OPTIONS}]: deprecated since v1.31; use \"mountOptions\" \
                 attribute instead"
            ));
        }

        if new["spec"]["persistentVolumeReclaimPolicy"] == "Recycle" {
            let deprecation = "spec.persistentVolumeReclaimPolicy: The Recycle reclaim policy is \
                               deprecated. Instead, the recommended approach is to use dynamic \
                               provisioning.";
            out.push(deprecation.to_owned());
        }

        let root = Field::root(new);
        let terms = &new["spec"]["nodeAffinity"]["required"]["nodeSelectorTerms"];
        for term in root.named_child("spec.nodeAffinity.required.nodeSelectorTerms", terms).items()
        {
            warnings::node_selector_term(&term, &mut out);
        }

        warnings::warn_removed_plugins(&root.get("spec"), &mut out);
        let is_mounted =
            |name: &str| MOUNTED.contains(&name) || Plugin::of_field(name.as_bytes()).is_some();
        for name in SOURCES.iter().filter(|it| !is_mounted(it) && new["spec"][**it].is_object()) {
            out.push(format!("spec.{name}: has no effect: nodes need a CSI driver for this type"));
        }

        out.extend(ignored_volume_field(&new["spec"]).map(|field| field.warning("spec")));
        out
    }

    fn columns(&self) -> &'static [Column] {
        const COLUMNS: &[Column] = &[
            string_column("Capacity"),
            string_column("Access Modes"),
            string_column("Reclaim Policy"),
            string_column("Status"),
            string_column("Claim"),
            string_column("StorageClass"),
            string_column("VolumeAttributesClass"),
            string_column("Reason"),
            AGE,
            wide_column("VolumeMode"),
        ];
        COLUMNS
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let text = |path: &[&str]| meta::text(object, path);
        let claim = match meta::at(object, &["spec", "claimRef"]) {
            Some(claim) => {
                format!("{}/{}", meta::text(claim, &["namespace"]), meta::text(claim, &["name"]))
            }
            None => String::new(),
        };

        vec![
            canonical_quantity_at(object, &["spec", "capacity", "storage"]).into(),
            abbreviate_access_modes(&strings_at(object, &["spec", "accessModes"])).into(),
            text(&["spec", "persistentVolumeReclaimPolicy"]).into(),
            displayed_phase(object).into(),
            claim.into(),
            storage_class_name(object).into(),
            spec_field_or_placeholder(object, "volumeAttributesClassName").into(),
            text(&["status", "reason"]).into(),
            age(object, now).into(),
            spec_field_or_placeholder(object, "volumeMode").into(),
        ]
    }
}

fn check_immutable(new: &Value, old: &Value, out: &mut Errors) {
    let mut now = volume_source(new);
    let before = volume_source(old);
    // The secret for expansion may be added later, but not changed.
    let secret = ["csi", "controllerExpandSecretRef"];
    if meta::at(old, &secret).is_none() {
        meta::remove(&mut now, &secret);
    }
    if !validate::semantic_eq(&now, &before) {
        let diff = unified_diff(&before, &now);
        out.push(FieldError::forbidden(
            "spec.persistentvolumesource",
            format!("spec.persistentvolumesource is immutable after creation\n{diff}"),
        ));
    }

    validate::immutable_at(new, old, &["volumeMode"], out);
    if !old["nodeAffinity"].is_null() && !same_affinity(&new["nodeAffinity"], &old["nodeAffinity"])
    {
        let detail = "field is immutable, except for updating from beta label to GA";
        out.push(FieldError::invalid("nodeAffinity", new["nodeAffinity"].clone(), detail));
    }

    if new["volumeAttributesClassName"].is_null() && !old["volumeAttributesClassName"].is_null() {
        let detail = "update from non-nil value to nil is forbidden";
        out.push(FieldError::forbidden("spec.volumeAttributesClassName", detail));
    }
}

/// Returns the source fields of a PersistentVolumeSpec.
fn volume_source(spec: &Value) -> Value {
    SOURCES.iter().filter_map(|name| Some((*name, spec.get(name)?.clone()))).collect()
}

/// Compares node affinities, allowing a beta label to be replaced by its GA name.
fn same_affinity(new: &Value, old: &Value) -> bool {
    match (new, old) {
        (Value::Object(now), Value::Object(before)) => {
            now.keys().chain(before.keys()).all(|name| {
                let new = &new[name];
                let old = &old[name];
                let promoted =
                    name == "key" && BETA_LABELS.iter().any(|(beta, ga)| old == beta && new == ga);
                promoted || same_affinity(new, old)
            })
        }
        (Value::Array(new), Value::Array(old)) => {
            new.len() == old.len() && new.iter().zip(old).all(|(new, old)| same_affinity(new, old))
        }
        _ => validate::semantic_eq(new, old),
    }
}
