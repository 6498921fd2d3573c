//! How the data of volumes gets to the new cluster.

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeSpec};
use serde::Deserialize;

use super::decode::decode;
use crate::model::migration::Verdict::{CannotMove, NeedsStep};
use crate::model::migration::{Finding, Inventory, ObjectId};
use crate::model::view::{self, Metadata, Quantities};
use crate::object::csi_migration::Plugin;
use crate::object::storage_class::{BUILT_IN, PROVISIONER};
use crate::object::well_known::annotation;
use crate::object::{Value, meta};
use crate::stdx::encoding::text::shell_word;

const K3S_PROVISIONER: &str = "rancher.io/local-path";

pub(super) const NFS_CLIENT: &str = "Install mount.nfs on the nodes, and let them use the export.";
pub(super) const COPY_HOST_FILES: &str = "If the node is a new host, copy these files to it.";
const IMPORT: &str =
    "Import its data before you apply it (docs/guides/migration.md#move-the-data).";
const KEEP_DRIVER: &str = "Install the storage driver (docs/reference/csi.md). If it keeps data on the old \
                           hosts, as Longhorn does, restore from its backups.";

/// The fields of a PVC that the storage rules read.
#[derive(Default, Deserialize)]
#[serde(default)]
struct PvcView {
    metadata: Metadata,
    spec: PvcSpecView,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct PvcSpecView {
    access_modes: Vec<String>,
    resources: Resources,
    storage_class_name: Option<String>,
    volume_name: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Resources {
    requests: Quantities,
}

/// Whether an object is a PersistentVolume of k3s's local-path provisioner.
pub(in crate::cli::ctl::migration) fn is_k3s_volume(object: &Value) -> bool {
    meta::text(object, &["metadata", "annotations", annotation::PROVISIONED_BY]) == K3S_PROVISIONER
}

pub(in crate::cli::ctl::migration) fn bound_volume<'a>(
    claim: &Value,
    all: &'a Inventory,
) -> Option<&'a Value> {
    all.find("", "PersistentVolume", "", &view::read::<PvcView>(claim).spec.volume_name)
}

fn volume_spec(object: &Value) -> Result<PersistentVolumeSpec, Finding> {
    Ok(decode::<PersistentVolume>(object)?.spec.unwrap_or_default())
}

fn host_path(volume: &PersistentVolumeSpec) -> Option<&str> {
    let local = volume.local.as_ref().map(|local| &local.path);
    local.or(volume.host_path.as_ref().map(|host| &host.path)).map(String::as_str)
}

fn node_of(volume: &PersistentVolumeSpec) -> &str {
    let selector = volume.node_affinity.iter().filter_map(|affinity| affinity.required.as_ref());
    let terms = selector.flat_map(|selector| &selector.node_selector_terms);
    let expressions = terms.flat_map(|term| term.match_expressions.iter().flatten());

    expressions.flat_map(|it| it.values.iter().flatten()).next().map_or("its node", String::as_str)
}

/// Checks a volume of k3s's provisioner that no PVC leads to.
pub(super) fn check_unclaimed(volume: PersistentVolume) -> Option<Finding> {
    let volume = volume.spec?;
    let reason =
        format!("it has no PVC; its data is in {} on {}", host_path(&volume)?, node_of(&volume));
    Some(NeedsStep.because(reason, "Save the data before you remove k3s, if you still need it."))
}

pub(super) fn check_volume(object: &Value) -> Result<Finding, Finding> {
    let volume = volume_spec(object)?;

    Ok(if let Some(path) = host_path(&volume) {
        NeedsStep.because(format!("its data is in {path} on {}", node_of(&volume)), COPY_HOST_FILES)
    } else if let Some(csi) = &volume.csi {
        NeedsStep.because(format!("it belongs to {}", csi.driver), KEEP_DRIVER)
    } else if let Some(plugin) = Plugin::of_json(&object["spec"]) {
        NeedsStep.because(format!("it belongs to {}", plugin.driver), KEEP_DRIVER)
    } else if let Some(flex) = &volume.flex_volume {
        let step =
            "Install the driver on the nodes (docs/reference/csi.md#deprecated-volume-features).";
        NeedsStep.because(format!("it belongs to {}", flex.driver), step)
    } else if volume.nfs.is_some() {
        NeedsStep.because("it is an NFS export", NFS_CLIENT)
    } else if volume.iscsi.is_some() || volume.fc.is_some() {
        let step = "Stop its pods in the old cluster first, and prepare the nodes (docs/reference/csi.md#iscsi-and-fibre-channel).";
        NeedsStep.because("it is a disk that only one cluster may mount", step)
    } else {
        let reason = "Kubernetes has removed the driver of its type";
        CannotMove.because(reason, "Use the storage system's CSI driver (docs/reference/csi.md).")
    })
}

pub(super) fn check_class(class: &Value) -> Option<Finding> {
    match meta::text(class, &["provisioner"]) {
        K3S_PROVISIONER => {
            let step =
                format!("Change its provisioner to {PROVISIONER} (docs/reference/storage.md).");
            Some(NeedsStep.because("it uses k3s's provisioner", step))
        }
        other if other == PROVISIONER || other.ends_with("/no-provisioner") => None,
        other => Some(NeedsStep.because(format!("it belongs to {other}"), KEEP_DRIVER)),
    }
}

pub(super) struct PvcRules<'a> {
    pub original: &'a Inventory,
    pub default_class: &'a str,
}

impl PvcRules<'_> {
    pub(super) fn check(&self, id: &ObjectId, object: &Value) -> Option<Finding> {
        let claim: PvcView = view::read(object);

        match bound_volume(object, self.original) {
            Some(volume) if is_k3s_volume(volume) => Some(import_command(id, &claim.spec, volume)),
            // The volume has the finding.
            Some(_) => None,
            None => Some(self.check_class_of(&claim)),
        }
    }

    pub(super) fn check_templates(&self, stateful_set: &Value) -> Vec<Finding> {
        let templates = meta::at(stateful_set, &["spec", "volumeClaimTemplates"]);
        let templates: Vec<PvcView> = templates.map(view::read).unwrap_or_default();
        templates.iter().map(|claim| self.check_class_of(claim)).collect()
    }

    fn check_class_of(&self, claim: &PvcView) -> Finding {
        let name = &claim.metadata.name;
        let class_name = claim.spec.storage_class_name.as_deref().unwrap_or(self.default_class);
        let class = self.original.find("storage.k8s.io", "StorageClass", "", class_name);
        let is_local = class_name == BUILT_IN
            || class.is_some_and(|class| meta::text(class, &["provisioner"]) == K3S_PROVISIONER);

        if class_name.is_empty() {
            let step = "Create the PersistentVolume that has its data.";
            NeedsStep.because(format!("the PVC {name} has no class"), step)
        } else if !is_local {
            NeedsStep.because(format!("the PVC {name} has the class {class_name}"), KEEP_DRIVER)
        } else if claim.spec.access_modes.iter().any(|mode| mode.ends_with("Many")) {
            let step = "Use ReadWriteOnce, or the class of NFS or a CSI driver.";
            NeedsStep.because(format!("the PVC {name} is shared between nodes"), step)
        } else {
            NeedsStep.because(format!("the PVC {name} would start empty"), IMPORT)
        }
    }
}

/// The command makes a PVC with the same spec, so that the exported one can be applied over it.
fn import_command(id: &ObjectId, claim: &PvcSpecView, volume: &Value) -> Finding {
    let volume = volume_spec(volume).unwrap_or_default();
    let Some(path) = host_path(&volume) else {
        return NeedsStep.because("it would start empty", IMPORT);
    };

    let size = claim.resources.requests.get("storage").map(ToString::to_string).unwrap_or_default();
    let class = claim.storage_class_name.as_deref().unwrap_or(BUILT_IN);
    let mut arguments =
        vec![path, &id.name, "-n", &id.namespace, "--size", &size, "--storage-class", class];
    if let Some(mode) = claim.access_modes.iter().find(|mode| *mode != "ReadWriteOnce") {
        arguments.extend(["--access-mode", mode]);
    }

    let arguments: Vec<String> = arguments.into_iter().map(shell_word).collect();
    let step =
        format!("Before you apply it, run: clusterd ctl volume import {}", arguments.join(" "));
    NeedsStep.because(format!("its data is on {}", node_of(&volume)), step)
}
