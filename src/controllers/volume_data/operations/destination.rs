//! Finds or creates the claim that a restore fills, and chooses its node.

use std::time::Duration;

use k8s_openapi::Resource;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use serde_json::json;
use tokio::time::timeout;

use super::run::Run;
use crate::client::{PatchKind, Target, WriteOptions};
use crate::controllers::volume_data::catalog::Entry;
use crate::controllers::volume_data::error::{Error, Result};
use crate::controllers::volume_data::placement::Placement;
use crate::controllers::volume_data::volume::{LocalVolume, fetch_optional};
use crate::model::local_path::DRIVER;
use crate::model::storage::{ClaimOrVolume, SELECTED_NODE};
use crate::model::volume_operations::{CREATED_BY, RESTORE_FROM};
use crate::object::quantity::Quantity;
use crate::object::{Value, storage_class};
use crate::reconcile::Object;

const PROVISION_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the volume of the claim to fill, if that has one.
pub(super) async fn find_volume(run: &Run) -> Result<Option<LocalVolume>> {
    let client = &run.state.client;
    let key = run.claim();
    let claim: Option<PersistentVolumeClaim> = fetch_optional(client, &key).await?;
    let Some(claim) = claim else { return Ok(None) };

    if claim.is_deleting() {
        return Err(Error::Deleting(key.name));
    }
    if run.spec().to.is_some() && claim.annotation(CREATED_BY) != Some(run.uid()) {
        return Err(Error::ClaimExists(key.name));
    }

    match claim.phase() {
        "Bound" => LocalVolume::fetch(client, &key).await.map(Some),
        _ => Ok(None),
    }
}

/// Has the provisioner create a volume without waiting for a pod. No pod gets it before it is filled.
pub(super) async fn provision(run: &Run, source: &Entry) -> Result<LocalVolume> {
    let state = &run.state;
    let key = run.claim();
    let existing: Option<PersistentVolumeClaim> = fetch_optional(&state.client, &key).await?;

    let class = match &existing {
        Some(claim) => claim.class(),
        None if is_local_path(run, &source.origin().storage_class) => {
            &source.origin().storage_class
        }
        None => storage_class::BUILT_IN,
    };
    if !is_local_path(run, class) {
        return Err(Error::NotLocalPath(key.name));
    }

    let placement = Placement::new(state, &key, class);
    let node = match &run.spec().node {
        Some(node) => placement.check(node).map(|()| node.clone())?,
        None => placement.choose("", Some(&preferred_node(run, source)))?,
    };
    run.save().await?;

    let options = WriteOptions::default();
    let annotations =
        json!({SELECTED_NODE: node, RESTORE_FROM: source.name(), CREATED_BY: run.uid()});
    match &existing {
        None => {
            let target = Target::all(&PersistentVolumeClaim::gvr(), &key.namespace);
            let claim = new_claim(&key.name, class, source, &annotations);
            state.client.create(&target, claim, &options).await?;
        }
        Some(claim) if claim.annotation(SELECTED_NODE).is_none() => {
            let version = &claim.metadata.resource_version;
            let patch =
                json!({"metadata": {"resourceVersion": version, "annotations": annotations}});
            state.client.patch(&claim.target(), PatchKind::Merge, patch, &options).await?;
        }
        Some(_) => {}
    }

    let bound = timeout(PROVISION_TIMEOUT, wait_until_bound(run)).await;
    let volume = bound.map_err(|_| Error::NotProvisioned(key.name))??;

    // The volume has the annotation now. On an exported copy of the claim, it would repeat the restore.
    let patch = json!({"metadata": {"annotations": {RESTORE_FROM: null}}});
    state.client.patch(&volume.claim.target(), PatchKind::Merge, patch, &options).await?;
    Ok(volume)
}

fn is_local_path(run: &Run, class: &str) -> bool {
    run.state.caches.classes.get("", class).is_some_and(|class| class.provisioner == DRIVER)
}

/// Prefers the node of the other volumes of the pods that wait, and then the node that the data came from.
fn preferred_node(run: &Run, source: &Entry) -> String {
    let companion = run.state.companions(&run.claim()).pop();
    companion.map_or_else(|| source.spec().node, |volume| volume.origin.node)
}

/// The claim has no `dataSourceRef`, which is immutable, so that its original manifest still applies to it.
fn new_claim(name: &str, class: &str, source: &Entry, annotations: &Value) -> Value {
    let origin = source.origin();
    let storage = Quantity::from_bytes(origin.capacity_bytes).to_string();

    json!({
        "apiVersion": PersistentVolumeClaim::API_VERSION,
        "kind": PersistentVolumeClaim::KIND,
        "metadata": {"name": name, "annotations": annotations},
        "spec": {
            "accessModes": [origin.access_mode],
            "resources": {"requests": {"storage": storage}},
            "storageClassName": class,
        },
    })
}

async fn wait_until_bound(run: &Run) -> Result<LocalVolume> {
    let mut changes = run.state.caches.claims.changes();
    loop {
        match LocalVolume::fetch(&run.state.client, &run.claim()).await {
            Err(Error::Unbound(_)) if changes.changed().await.is_ok() => {}
            result => return result,
        }
    }
}

pub(super) fn choose_node(run: &Run, volume: &LocalVolume) -> Result<String> {
    let state = &run.state;
    if let Some(node) = run.status().node {
        return Ok(node);
    }

    let current = volume.node();
    let placement = Placement::new(state, &run.claim(), &volume.origin.storage_class);
    match &run.spec().node {
        Some(node) if node != current => placement.check(node).map(|()| node.clone()),
        _ if state.is_node_up(current) => Ok(current.to_owned()),
        None if state.is_node_given_up(current) => placement.choose(current, None),
        // A node that is only down may return with newer data than any backup has.
        _ => Err(Error::NodeDown(current.to_owned())),
    }
}
