//! Finds or creates the PVCs that a restore fills, and chooses their node.

use std::collections::BTreeMap;
use std::time::Duration;

use k8s_openapi::Resource;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use serde_json::json;
use tokio::time::timeout;

use super::run::Run;
use crate::client::{PatchKind, Target, WriteOptions};
use crate::model::local_path::{DRIVER, ENFORCE_SIZE};
use crate::model::new_volume;
use crate::model::stack::claims::is_host_path;
use crate::model::storage::{PvcOrVolume, SELECTED_NODE, requested_storage};
use crate::model::volume_operations::{COPY_OF, CREATED_BY, RESTORE_FROM};
use crate::object::quantity::Quantity;
use crate::object::{Value, storage_class};
use crate::reconcile::{Object, ObjectKey};
use crate::recovery::volumes::error::{Error, Result, Unfit};
use crate::recovery::volumes::placement::Placement;
use crate::recovery::volumes::planner::copy::{DataCopy, Place};
use crate::recovery::volumes::planner::promote::RestorePlan;
use crate::recovery::volumes::volume::{LocalVolume, fetch_object, fetch_optional};
use crate::volume_worker::job::Origin;

const PROVISION_TIMEOUT: Duration = Duration::from_secs(60);

/// A PVC to restore, and the copy that it gets.
pub(super) struct Fill<'a> {
    pub source: &'a DataCopy,
    pub volume: Option<LocalVolume>,
    /// Describes the volume, or the one that is to be created, which has no handle yet.
    pub origin: Origin,
}

impl Fill<'_> {
    /// Whether the source is the volume's own directory on that node.
    pub fn is_in_place_on(&self, node: &str) -> bool {
        let source = self.source;
        source.place == Place::Directory
            && source.node == node
            && source.origin.handle == self.origin.handle
    }
}

/// Returns the volume of a PVC to restore, if the PVC has one.
pub(super) async fn find_volume(run: &Run, key: &ObjectKey) -> Result<Option<LocalVolume>> {
    let client = &run.state.client;
    let claim: Option<PersistentVolumeClaim> = fetch_optional(client, key).await?;

    // An operation can wait for a long time, and a PVC that has taken the name meanwhile has other data.
    if let Some(confirmed) = run.spec().claim_uid.as_deref()
        && *key == run.claim()
        && claim.as_ref().is_none_or(|claim| claim.uid() != confirmed)
    {
        return Err(Error::ClaimReplaced(key.name.clone()));
    }
    let Some(claim) = claim else { return Ok(None) };

    if claim.is_deleting() && *key == run.claim() {
        return Err(Error::Deleting(key.name.clone()));
    }
    if run.spec().to.is_some() && claim.annotation(CREATED_BY) != Some(run.uid()) {
        return Err(Error::ClaimExists(key.name.clone()));
    }

    match claim.phase() {
        "Bound" => LocalVolume::fetch(client, key).await.map(Some),
        _ => Ok(None),
    }
}

/// Returns the fills in the order of their PVCs' names.
pub(super) async fn fills<'a>(
    run: &Run,
    plan: &RestorePlan<'a>,
    volumes: &[LocalVolume],
) -> Result<Vec<Fill<'a>>> {
    let mut fills = vec![fill(run, run.claim(), plan.source, volumes).await?];
    for partner in &plan.partners {
        let claim = ObjectKey::new(run.claim().namespace, &partner.origin.claim);
        fills.push(fill(run, claim, partner, volumes).await?);
    }

    fills.sort_unstable_by(|a, b| a.origin.claim.cmp(&b.origin.claim));
    Ok(fills)
}

pub(super) async fn fill<'a>(
    run: &Run,
    key: ObjectKey,
    source: &'a DataCopy,
    volumes: &[LocalVolume],
) -> Result<Fill<'a>> {
    if let Some(volume) = volumes.iter().find(|volume| volume.origin.claim == key.name) {
        if volume.is_bound_path() && volume.origin.host_path != source.origin.host_path {
            return Err(Error::OtherPath);
        }
        return Ok(Fill { source, origin: volume.origin.clone(), volume: Some(volume.clone()) });
    }

    // Only a node or an administrator may create a volume that stands for a path.
    if is_host_path(&key.name) {
        return Err(Error::OtherPath);
    }

    let classes = &run.state.caches.classes;
    let unbound: Option<PersistentVolumeClaim> = fetch_optional(&run.state.client, &key).await?;
    let ObjectKey { namespace, name: claim } = key;
    let mut origin = Origin {
        namespace,
        claim,
        handle: String::new(),
        host_path: None,
        ..source.origin.clone()
    };
    if let Some(claim) = &unbound {
        claim.class().clone_into(&mut origin.storage_class);
        origin.capacity_bytes = requested_storage(claim).units();
    }

    let is_usable = match classes.get("", &origin.storage_class) {
        Some(class) => class.provisioner == DRIVER,
        None => {
            !origin.storage_class.is_empty() && origin.storage_class == source.origin.storage_class
        }
    };
    if !is_usable {
        let has_built_in =
            classes.get("", storage_class::BUILT_IN).is_some_and(|it| it.provisioner == DRIVER);
        if unbound.is_some() || !has_built_in {
            return Err(Error::NotLocalPath(origin.claim));
        }

        let former =
            std::mem::replace(&mut origin.storage_class, storage_class::BUILT_IN.to_owned());
        run.warn(format!(
            "{former:?} is no local-path class, so PVC {} gets the built-in one",
            origin.claim
        ));
    }

    if let Some(class) = classes.get("", &origin.storage_class) {
        origin.enforce_size = new_volume::enforces_size(&class);
    }
    Ok(Fill { source, origin, volume: None })
}

pub(super) fn choose_node(run: &Run, plan: &RestorePlan<'_>, fills: &[Fill<'_>]) -> Result<String> {
    let state = &run.state;
    if let Some(node) = run.status().node {
        return Ok(node);
    }

    let origins: Vec<_> = fills.iter().map(|fill| &fill.origin).collect();
    let placement = Placement::new(state, &origins);
    let current = fills.iter().find_map(|fill| fill.volume.as_ref()).map_or("", LocalVolume::node);

    match &run.spec().node {
        // The pods of a stack that is being restored are about to be replaced, so they do not count.
        Some(node) if !run.spec().backups.is_empty() => {
            state.is_node_up(node).then(|| node.clone()).ok_or_else(|| Error::node_down(node))
        }
        Some(node) if node != current => placement.check(node).map(|()| node.clone()),
        None if plan.adopts => Ok(plan.source.node.clone()),
        _ if state.is_node_up(current) => Ok(current.to_owned()),
        None if state.is_node_given_up(current) => {
            placement.choose(current, Some(&preferred_node(run, plan.source)))
        }
        _ => Err(Error::node_down(current)),
    }
}

/// Returns the best node for a restored volume: that of its pods' other volumes, or else the node that the
/// data came from.
fn preferred_node(run: &Run, source: &DataCopy) -> String {
    let mut nodes = run.state.companions(&run.claim()).into_iter().map(|volume| volume.origin.node);
    nodes.find(|node| run.state.is_node_up(node)).unwrap_or_else(|| source.node.clone())
}

/// Returns a volume for each fill. A new one is created without waiting for a pod, and no pod gets it before
/// it is filled.
pub(super) async fn provision(
    run: &Run,
    fills: &[Fill<'_>],
    node: &str,
) -> Result<Vec<LocalVolume>> {
    let mut volumes = Vec::new();
    for fill in fills {
        match &fill.volume {
            Some(volume) => volumes.push(volume.clone()),
            None => volumes.push(provision_one(run, fill, node).await?),
        }
    }

    Ok(volumes)
}

async fn provision_one(run: &Run, fill: &Fill<'_>, node: &str) -> Result<LocalVolume> {
    let client = &run.state.client;
    let key = ObjectKey::new(&fill.origin.namespace, &fill.origin.claim);
    run.save().await?;

    let options = WriteOptions::default();
    let annotations =
        [(SELECTED_NODE, node), (RESTORE_FROM, &fill.source.name()), (CREATED_BY, run.uid())]
            .map(|(key, value)| (key.to_owned(), value.to_owned()));
    let annotations = BTreeMap::from(annotations);

    match fetch_optional::<PersistentVolumeClaim>(client, &key).await? {
        None => {
            let target = Target::all(&PersistentVolumeClaim::gvr(), &key.namespace);
            client.create(&target, new_claim(fill, annotations), &options).await?;
        }
        Some(claim) if claim.annotation(SELECTED_NODE).is_none() => {
            let version = &claim.metadata.resource_version;
            let patch =
                json!({"metadata": {"resourceVersion": version, "annotations": annotations}});
            client.patch(&claim.target(), PatchKind::Merge, patch, &options).await?;
        }
        Some(_) => {}
    }
    if run.state.caches.classes.get("", &fill.origin.storage_class).is_none() {
        provision_without_class(run, &key, &fill.origin, node).await?;
    }

    let bound = timeout(PROVISION_TIMEOUT, wait_until_bound(run, &key)).await;
    let volume = bound.map_err(|_| Error::NotProvisioned(key.name))??;

    // The volume has the annotation now. On an exported copy of the PVC, it would repeat the restore.
    let patch = json!({"metadata": {"annotations": {RESTORE_FROM: null}}});
    client.patch(&volume.claim.target(), PatchKind::Merge, patch, &options).await?;
    Ok(volume)
}

/// Returns the manifest of a restored PVC. It has no `dataSourceRef`, which is immutable, so that the PVC's
/// original manifest can still be applied to it.
fn new_claim(fill: &Fill<'_>, mut annotations: BTreeMap<String, String>) -> Value {
    let origin = &fill.origin;
    let storage = Quantity::from_bytes(origin.capacity_bytes).to_string();

    // Under another name, it must not pass for a part of the original's release.
    let is_original = origin.claim == fill.source.origin.claim;
    if is_original {
        annotations = origin.annotations.clone().into_iter().chain(annotations).collect();
    } else {
        annotations.insert(COPY_OF.to_owned(), fill.source.origin.claim.clone());
    }
    let labels = is_original.then_some(&origin.labels);

    json!({
        "apiVersion": PersistentVolumeClaim::API_VERSION,
        "kind": PersistentVolumeClaim::KIND,
        "metadata": {"name": origin.claim, "labels": labels, "annotations": annotations},
        "spec": {
            "accessModes": [origin.access_mode],
            "resources": {"requests": {"storage": storage}},
            "storageClassName": origin.storage_class,
        },
    })
}

/// Creates the volume of a PVC whose StorageClass does not exist. A PVC's class is immutable, and may come
/// back only with the chart that is to own the PVC. So the PVC keeps the class's name, and its volume gets
/// the reclaim policy that cannot lose data.
async fn provision_without_class(
    run: &Run,
    key: &ObjectKey,
    origin: &Origin,
    node: &str,
) -> Result<()> {
    let state = &run.state;
    let absent = Error::UnfitNode { node: node.to_owned(), reason: Unfit::Absent };
    let node = state.caches.nodes.get("", node).ok_or(absent)?;
    let claim = fetch_object(&state.client, key).await?;

    let mut class = StorageClass {
        reclaim_policy: Some("Retain".to_owned()),
        parameters: Some([(ENFORCE_SIZE.to_owned(), origin.enforce_size.to_string())].into()),
        ..StorageClass::default()
    };
    class.metadata.name = Some(origin.storage_class.clone());
    run.warn(format!(
        "StorageClass {:?} does not exist: PVC {} has no standby until you create it, and its volume \
         has the reclaim policy Retain",
        origin.storage_class, origin.claim
    ));

    let target = Target::all(&PersistentVolume::gvr(), "");
    match state
        .client
        .create(&target, new_volume::manifest(&claim, &class, &node), &WriteOptions::default())
        .await
    {
        Err(status) if !status.is_already_exists() => Err(status.into()),
        _ => Ok(()),
    }
}

async fn wait_until_bound(run: &Run, claim: &ObjectKey) -> Result<LocalVolume> {
    let mut changes = run.state.caches.claims.changes();
    loop {
        match LocalVolume::fetch(&run.state.client, claim).await {
            Err(Error::Unbound(_)) if changes.changed().await.is_ok() => {}
            result => return result,
        }
    }
}
