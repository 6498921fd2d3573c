//! Resolves a pod's volume to the storage to mount, following a PVC to its PersistentVolume.

use std::collections::BTreeMap;

use anyhow::{Context, Result, bail, ensure};
use k8s_openapi::api::core::v1 as core;
use k8s_openapi::apimachinery::pkg::api::resource;

use super::flex::driver::check_name;
use super::record::is_implied;
use super::record::{MountProgress, MountRecord, SanSource, VolumeBackend};
use crate::client::Target;
use crate::model::local_path;
use crate::model::storage::affinity_admits;
use crate::model::volume_copies::origin_of;
use crate::object::csi_migration::{self, Migrated};
use crate::object::quantity::Quantity;
use crate::object::rehearsal::RUN_UNCONFINED;
use crate::reconcile::Object;
use crate::runtime::pod::model::PodModel;
use crate::runtime::{Host, csi};

/// Gets one object from the API server.
pub(crate) async fn get_api_object<T: Object>(
    host: &Host,
    namespace: &str,
    name: &str,
) -> Result<T> {
    Ok(T::from_value(host.client.get(&Target::object(&T::gvr(), namespace, name)).await?)?)
}

/// Returns the text values of the Secret that a volume refers to, if it refers to one.
pub(crate) async fn load_secret_data(
    host: &Host,
    reference: &Option<core::SecretReference>,
) -> Result<BTreeMap<String, String>> {
    let Some(reference) = reference.clone() else { return Ok(BTreeMap::new()) };
    let namespace = reference.namespace.unwrap_or_default();
    let name = reference.name.unwrap_or_default();
    let secret: core::Secret = get_api_object(host, &namespace, &name)
        .await
        .with_context(|| format!("failed to fetch the Secret {namespace}/{name}"))?;

    let mut values = BTreeMap::new();
    for (key, value) in secret.data.unwrap_or_default() {
        let Ok(value) = String::from_utf8(value.0) else {
            bail!("key {key} of the Secret {namespace}/{name} must be UTF-8 text");
        };
        values.insert(key, value);
    }
    Ok(values)
}

/// The bytes of `storage` in a resource list, or 0.
pub(super) fn storage_bytes(list: Option<&BTreeMap<String, resource::Quantity>>) -> i64 {
    let text = list.and_then(|list| list.get("storage"));
    text.and_then(|text| Quantity::parse(&text.0).ok()).map_or(0, |size| size.units())
}

/// Returns the name of the PVC that a volume uses, if any.
pub(super) fn claim_name(model: &PodModel, volume: &core::Volume) -> Option<String> {
    let named = volume.persistent_volume_claim.as_ref().map(|source| source.claim_name.clone());
    named.or_else(|| {
        volume.ephemeral.as_ref().map(|_| format!("{}-{}", model.pod.name(), volume.name))
    })
}

/// Whether a pod's PVC volume source sets `readOnly`.
pub(super) fn claims_read_only(volume: &core::Volume) -> bool {
    volume.persistent_volume_claim.as_ref().is_some_and(|source| source.read_only == Some(true))
}

/// Builds the mount record for a pod's volume that is not mounted yet.
pub(super) async fn resolve_mount_record(
    host: &Host,
    model: &PodModel,
    volume: &core::Volume,
) -> Result<MountRecord> {
    let record = match claim_name(model, volume) {
        Some(claim) => mount_record_from_claim(host, model, volume, &claim)
            .await
            .with_context(|| format!("error processing PVC {}/{claim}", model.pod.namespace()))?,
        None => match csi_migration::inline(volume, model.pod.namespace()) {
            Some(migrated) => migrated_mount_record(model, volume, migrated?),
            None => new_mount_record(model, volume, inline_volume_source(model, volume)?),
        },
    };

    // The host itself connects to these, so the confinement of pods does not cover them.
    if host.network.is_confined()
        && matches!(
            record.source,
            VolumeBackend::Nfs(_) | VolumeBackend::San(_) | VolumeBackend::Flex(_)
        )
    {
        ensure!(
            model.pod.annotation(RUN_UNCONFINED) == Some("true"),
            "this cluster is a rehearsal, and its original may be using this storage: to mount it \
             anyway, create the pod with the annotation {RUN_UNCONFINED}=true"
        );
    }
    if let VolumeBackend::Flex(source) = &record.source {
        check_name(&source.driver)?;
    }

    let name = &volume.name;
    for unit in &model.units {
        ensure!(
            !record.block || unit.spec.volume_mounts.iter().flatten().all(|one| one.name != *name),
            "volume {name} has volumeMode Block, but is specified in volumeMounts"
        );
        ensure!(
            record.block || unit.spec.volume_devices.iter().flatten().all(|one| one.name != *name),
            "volume {name} has volumeMode Filesystem, but is specified in volumeDevices"
        );
    }
    Ok(record)
}

fn new_mount_record(model: &PodModel, volume: &core::Volume, source: VolumeBackend) -> MountRecord {
    let read_only = match &source {
        VolumeBackend::Nfs(source) => source.read_only,
        VolumeBackend::Csi(source) => source.read_only,
        VolumeBackend::Flex(source) => source.read_only,
        VolumeBackend::San(source) => Some(source.is_read_only()),
        _ => None,
    };

    MountRecord {
        pod: model.pod.uid().to_owned(),
        volume: volume.name.clone(),
        name: volume.name.clone(),
        claim: None,
        source,
        host_path: None,
        migrated: false,
        block: false,
        read_only: read_only == Some(true),
        options: Vec::new(),
        access_modes: vec!["ReadWriteOnce".to_owned()],
        capacity: 0,
        state: MountProgress::default(),
    }
}

fn migrated_mount_record(
    model: &PodModel,
    volume: &core::Volume,
    migrated: Migrated,
) -> MountRecord {
    let record = new_mount_record(model, volume, VolumeBackend::Csi(migrated.source));
    MountRecord { migrated: true, access_modes: migrated.access_modes, ..record }
}

fn inline_volume_source(model: &PodModel, volume: &core::Volume) -> Result<VolumeBackend> {
    if let Some(source) = &volume.nfs {
        return Ok(VolumeBackend::Nfs(source.clone()));
    }
    if let Some(source) = &volume.fc {
        return Ok(VolumeBackend::San(SanSource::FibreChannel(source.clone())));
    }
    if let Some(source) = &volume.iscsi {
        return Ok(VolumeBackend::San(inline_iscsi_source(model, source.clone())));
    }
    if let Some(source) = volume.flex_volume.clone() {
        return Ok(VolumeBackend::Flex(core::FlexPersistentVolumeSource {
            driver: source.driver,
            fs_type: source.fs_type,
            options: source.options,
            read_only: source.read_only,
            secret_ref: source.secret_ref.map(|secret| secret_of_pod(model, secret)),
        }));
    }

    let source = volume.csi.clone().context("the volume has no source")?;
    let secret = source.node_publish_secret_ref.map(|secret| secret_of_pod(model, secret));
    Ok(VolumeBackend::Csi(core::CSIPersistentVolumeSource {
        volume_handle: format!("csi-{}", csi::sha256_hex(&[model.pod.uid(), &volume.name])),
        driver: source.driver,
        fs_type: source.fs_type,
        read_only: source.read_only,
        volume_attributes: source.volume_attributes,
        node_publish_secret_ref: secret,
        ..Default::default()
    }))
}

fn inline_iscsi_source(model: &PodModel, source: core::ISCSIVolumeSource) -> SanSource {
    SanSource::Iscsi(core::ISCSIPersistentVolumeSource {
        chap_auth_discovery: source.chap_auth_discovery,
        chap_auth_session: source.chap_auth_session,
        fs_type: source.fs_type,
        initiator_name: source.initiator_name,
        iqn: source.iqn,
        iscsi_interface: source.iscsi_interface,
        lun: source.lun,
        portals: source.portals,
        read_only: source.read_only,
        secret_ref: source.secret_ref.map(|secret| secret_of_pod(model, secret)),
        target_portal: source.target_portal,
    })
}

fn secret_of_pod(model: &PodModel, secret: core::LocalObjectReference) -> core::SecretReference {
    let namespace = Some(model.pod.namespace().to_owned());
    core::SecretReference { name: Some(secret.name), namespace }
}

async fn mount_record_from_claim(
    host: &Host,
    model: &PodModel,
    volume: &core::Volume,
    name: &str,
) -> Result<MountRecord> {
    let pod = &model.pod;
    let namespace = pod.namespace();
    let claim: core::PersistentVolumeClaim = get_api_object(host, namespace, name)
        .await
        .context("failed to fetch PVC from API server")?;
    ensure!(!claim.is_deleting(), "PVC is being deleted");
    ensure!(
        volume.ephemeral.is_none() || claim.controller().is_some_and(|of| of.uid == pod.uid()),
        "PVC {namespace}/{name} was not created for pod {namespace}/{} (pod is not owner)",
        pod.name()
    );

    let status = claim.status.clone().unwrap_or_default();
    let bound = claim.spec.as_ref().and_then(|spec| spec.volume_name.clone()).unwrap_or_default();
    ensure!(status.phase.as_deref() == Some("Bound") && !bound.is_empty(), "PVC is not bound");
    let found: core::PersistentVolume = get_api_object(host, "", &bound)
        .await
        .with_context(|| format!("failed to fetch PV {bound} from API server"))?;
    let spec = found.spec.clone().unwrap_or_default();
    let owner = spec.claim_ref.as_ref().and_then(|claim| claim.uid.as_deref());
    ensure!(owner == Some(claim.uid()), "PV {bound} is not bound to this PVC");

    if spec.node_affinity.is_some() {
        let node = host.nodes.get("", &host.config.name).context("the Node is not registered")?;
        ensure!(
            affinity_admits(&found, &node),
            "NodeAffinity check failed for volume {bound:?} : no matching NodeSelectorTerms"
        );
    }

    let mut record = match csi_migration::persistent(&found) {
        Some(migrated) => migrated_mount_record(model, volume, migrated?),
        None => MountRecord {
            access_modes: spec.access_modes.clone().unwrap_or_default(),
            ..new_mount_record(model, volume, persistent_volume_source(host, &spec)?)
        },
    };

    // A pod that lists the same PVC in two volumes gets one mount, which is writable if either volume is.
    let uses = model.spec().volumes.iter().flatten();
    let mut uses = uses.filter(|one| claim_name(model, one).as_deref() == Some(name));
    record.read_only |= !is_implied(&volume.name) && uses.all(claims_read_only);

    // Only a pod that has been admitted with the path may use it, and `fsGroup` must not change its files.
    record.host_path = origin_of(&found).and_then(|origin| origin.host_path);
    if let Some(path) = &record.host_path {
        ensure!(is_implied(&volume.name), "it stands for {}: use a hostPath", path.display());
        record.read_only = true;
    }

    record.block = spec.volume_mode.as_deref() == Some("Block");
    ensure!(
        !record.block
            || matches!(
                record.source,
                VolumeBackend::Local(_) | VolumeBackend::San(_) | VolumeBackend::Csi(_)
            ),
        "PV {bound}: volumeMode Block needs a local, iscsi or fc volume, or a CSI driver"
    );

    record.capacity = storage_bytes(status.capacity.as_ref().or(spec.capacity.as_ref()));
    record.options = spec.mount_options.unwrap_or_default();
    record.name = bound;
    record.claim = Some(name.to_owned());
    Ok(record)
}

fn persistent_volume_source(
    host: &Host,
    spec: &core::PersistentVolumeSpec,
) -> Result<VolumeBackend> {
    if let Some(source) = spec.csi.as_ref().filter(|source| source.driver == local_path::DRIVER) {
        let attribute = |key: &str| source.volume_attributes.as_ref()?.get(key).cloned();
        let handle = source.volume_handle.clone();
        ensure!(
            local_path::is_valid_volume_handle(&handle),
            "volumeHandle {handle:?} must be a DNS label"
        );

        let node = attribute(local_path::NODE_ATTRIBUTE).unwrap_or_default();
        ensure!(node == host.config.name, "the volume's data is on node {node:?}");
        let enforce_size = attribute(local_path::ENFORCE_SIZE).as_deref() == Some("true");
        return Ok(VolumeBackend::LocalPath { handle, enforce_size });
    }

    if let Some(source) = &spec.flex_volume {
        return Ok(VolumeBackend::Flex(source.clone()));
    }
    if let Some(source) = &spec.fc {
        return Ok(VolumeBackend::San(SanSource::FibreChannel(source.clone())));
    }
    if let Some(mut source) = spec.iscsi.clone() {
        if let Some(secret) = source.secret_ref.as_mut().filter(|it| it.namespace.is_none()) {
            secret.namespace = spec.claim_ref.as_ref().and_then(|claim| claim.namespace.clone());
        }
        return Ok(VolumeBackend::San(SanSource::Iscsi(source)));
    }

    Ok(match (&spec.csi, &spec.local, &spec.host_path, &spec.nfs) {
        (Some(source), ..) => VolumeBackend::Csi(source.clone()),
        (_, Some(source), ..) => VolumeBackend::Local(source.clone()),
        (_, _, Some(source), _) => VolumeBackend::HostPath(source.clone()),
        (.., Some(source)) => VolumeBackend::Nfs(source.clone()),
        _ => bail!("the PV's type is not supported: use csi, local, hostPath, nfs, iscsi or fc"),
    })
}
