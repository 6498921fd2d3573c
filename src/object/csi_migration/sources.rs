//! The handle, attributes, Secrets and access mode that each driver expects.

use k8s_openapi::api::core::v1::SecretReference;

use super::{Migrated, MigrationError};
use crate::object::well_known::label;
use crate::object::{Value, meta};

type Outcome = Result<(), MigrationError>;

/// Where a volume is defined.
#[derive(Clone, Copy)]
pub(super) enum Origin<'a> {
    Inline { name: &'a str, namespace: &'a str },
    Persistent(&'a Value),
}

impl<'a> Origin<'a> {
    /// Returns a field of the PersistentVolume, unless it is empty.
    fn text(self, path: &[&str]) -> Option<&'a str> {
        match self {
            Self::Inline { .. } => None,
            Self::Persistent(volume) => Some(meta::text(volume, path)).filter(|it| !it.is_empty()),
        }
    }
}

impl Migrated {
    fn set_attribute(&mut self, key: &str, value: impl Into<String>) {
        self.source.volume_attributes.get_or_insert_default().insert(key.to_owned(), value.into());
    }

    fn set_access_mode(&mut self, mode: &str) {
        self.access_modes = vec![mode.to_owned()];
    }
}

pub(super) fn aws_ebs(disk: &Value, _: Origin<'_>, out: &mut Migrated) -> Outcome {
    let mut id = meta::text(disk, &["volumeID"]);
    if let Some(zone_and_id) = id.strip_prefix("aws://") {
        id = zone_and_id.split_once('/').map_or("", |(_, path)| path.trim_matches('/'));
        if !id.starts_with("vol-") || id.contains('/') {
            return Err(MigrationError::EbsVolumeId);
        }
    }

    out.source.volume_handle = id.to_owned();
    out.set_attribute("partition", disk["partition"].as_i64().unwrap_or(0).to_string());
    Ok(())
}

pub(super) fn azure_disk(disk: &Value, _: Origin<'_>, out: &mut Migrated) -> Outcome {
    if disk["kind"].as_str().is_some_and(|kind| !kind.eq_ignore_ascii_case("Managed")) {
        return Err(MigrationError::UnmanagedDisk);
    }

    out.source.volume_handle = meta::text(disk, &["diskURI"]).to_owned();
    out.set_attribute("kind", "Managed");
    for field in ["cachingMode", "fsType"] {
        if let Some(value) = disk[field].as_str() {
            out.set_attribute(&field.to_lowercase(), value);
        }
    }
    Ok(())
}

pub(super) fn azure_file(file: &Value, origin: Origin<'_>, out: &mut Migrated) -> Outcome {
    let share = meta::text(file, &["shareName"]);
    let secret = meta::text(file, &["secretName"]);
    let account = secret
        .split_once("azure-storage-account-")
        .and_then(|(_, rest)| rest.rsplit_once("-secret"))
        .map_or(secret, |(account, _)| account);

    let name;
    let namespace;
    match origin {
        Origin::Inline { name: of_volume, namespace: of_pod } => {
            name = of_volume;
            namespace = of_pod;
            out.set_access_mode("ReadWriteMany");
        }
        Origin::Persistent(volume) => {
            let of_claim = meta::text(volume, &["spec", "claimRef", "namespace"]);
            name = meta::name(volume);
            namespace = file["secretNamespace"].as_str().unwrap_or(of_claim);
        }
    }

    let group = origin
        .text(&["metadata", "annotations", "kubernetes.io/azure-file-resource-group"])
        .unwrap_or("");
    out.source.volume_handle = [group, account, share, name, namespace].join("#");
    out.source.node_stage_secret_ref = Some(secret_reference(namespace, secret));
    out.set_attribute("sharename", share);
    Ok(())
}

pub(super) fn cinder(disk: &Value, _: Origin<'_>, out: &mut Migrated) -> Outcome {
    out.source.volume_handle = meta::text(disk, &["volumeID"]).to_owned();
    Ok(())
}

pub(super) fn gce_disk(disk: &Value, origin: Origin<'_>, out: &mut Migrated) -> Outcome {
    let zones = [label::BETA_ZONE, label::ZONE]
        .into_iter()
        .find_map(|key| origin.text(&["metadata", "labels", key]));
    let location = gce_location(zones.unwrap_or("UNSPECIFIED"))?;
    let name = meta::text(disk, &["pdName"]);
    out.source.volume_handle = format!("projects/UNSPECIFIED/{location}/disks/{name}");

    let partition = disk["partition"].as_i64().filter(|number| *number != 0);
    out.set_attribute("partition", partition.map(|it| it.to_string()).unwrap_or_default());

    // The in-tree plugin accepted ReadWriteMany, but a disk never had several writers.
    let is_only_read = match origin {
        Origin::Inline { .. } => disk["readOnly"] == true,
        Origin::Persistent(_) => out.access_modes == ["ReadOnlyMany"],
    };
    out.set_access_mode(if is_only_read { "ReadOnlyMany" } else { "ReadWriteOnce" });
    Ok(())
}

/// A regional disk has several zones, as in `europe-west1-b__europe-west1-c`.
fn gce_location(zones: &str) -> Result<String, MigrationError> {
    if !zones.contains("__") {
        return Ok(format!("zones/{zones}"));
    }

    let mut regions = zones.split("__").map(|zone| Some(zone.rsplit_once('-')?.0));
    match regions.next().flatten() {
        Some(first) if regions.all(|other| other == Some(first)) => Ok(format!("regions/{first}")),
        _ => Err(MigrationError::Zones),
    }
}

pub(super) fn portworx(disk: &Value, origin: Origin<'_>, out: &mut Migrated) -> Outcome {
    out.source.volume_handle = meta::text(disk, &["volumeID"]).to_owned();

    match origin {
        Origin::Inline { .. } if disk["readOnly"] == true => out.set_access_mode("ReadOnlyMany"),
        Origin::Inline { .. } => {}
        Origin::Persistent(volume) => {
            let secret = portworx_secret(volume);
            out.source.node_stage_secret_ref.clone_from(&secret);
            out.source.node_publish_secret_ref.clone_from(&secret);
            out.source.node_expand_secret_ref = secret;
        }
    }
    Ok(())
}

/// Returns the Secret that the annotations of a Portworx PersistentVolume name.
pub(crate) fn portworx_secret(volume: &Value) -> Option<SecretReference> {
    volume["spec"]["portworxVolume"].as_object()?;

    let annotations = &volume["metadata"]["annotations"];
    let namespace = annotations["openstorage.io/auth-secret-namespace"].as_str()?;
    let name = annotations["openstorage.io/auth-secret-name"].as_str()?;
    Some(secret_reference(namespace, name))
}

pub(super) fn vsphere(disk: &Value, _: Origin<'_>, out: &mut Migrated) -> Outcome {
    out.source.volume_handle = meta::text(disk, &["volumePath"]).to_owned();
    if let Some(policy) = disk["storagePolicyName"].as_str().filter(|name| !name.is_empty()) {
        out.set_attribute("storagepolicyname", policy);
    }
    Ok(())
}

fn secret_reference(namespace: &str, name: &str) -> SecretReference {
    SecretReference { namespace: Some(namespace.to_owned()), name: Some(name.to_owned()) }
}
