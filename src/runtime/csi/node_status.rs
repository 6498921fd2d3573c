//! Reports CSI state to the API: the CSINode, topology labels, and `status.volumesInUse`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use anyhow::{Context, Result};
use k8s_openapi::api::core::v1 as core;
use serde_json::{Value, json};

use super::drivers::Driver;
use crate::client::{PatchKind, Target};
use crate::object::Gvr;
use crate::reconcile::Object;
use crate::runtime::volumes::record::MountRecord;
use crate::runtime::volumes::state::write_options;
use crate::runtime::{Host, Kubelet};
use crate::stdx::sort::StableSort;

const NODE_IDS: &str = "csi.volume.kubernetes.io/nodeid";
/// On a Node: the attach/detach controller attaches its volumes, and not the kubelet.
pub(in crate::runtime) const CONTROLLER_ATTACHES: &str =
    "volumes.kubernetes.io/controller-managed-attach-detach";

/// Updates the Node and CSINode where they are out of date. A node without drivers makes no request.
pub(in crate::runtime) async fn sync(kubelet: &Kubelet) -> Result<()> {
    let Some(node) = kubelet.nodes.get("", &kubelet.config.name) else { return Ok(()) };

    let listed = node.status.as_ref().and_then(|status| status.volumes_in_use.clone());
    let mut result = Ok(());
    if BTreeSet::from_iter(listed.unwrap_or_default()) != volume_ids_in_use(kubelet) {
        result = report_in_use(kubelet).await;
    }

    let drivers = &kubelet.volumes.drivers;
    let registered = drivers.all();
    let reported = drivers.reported.lock().clone();
    let names: BTreeSet<&String> = registered.keys().chain(reported.keys()).collect();

    for name in names {
        let driver = registered.get(name);
        let wanted = driver.map(|driver| (node.uid().to_owned(), driver.clone()));
        if reported.get(name) == wanted.as_ref() {
            continue;
        }

        match (update_csi_node_driver(kubelet, &node, name, driver.map(Arc::as_ref)).await, wanted)
        {
            (Ok(()), Some(wanted)) => drop(drivers.reported.lock().insert(name.clone(), wanted)),
            (Ok(()), None) => drop(drivers.reported.lock().remove(name)),
            (Err(error), _) => result = Err(error.context(format!("cannot report driver {name}"))),
        }
    }
    result
}

fn volume_ids_in_use(kubelet: &Kubelet) -> BTreeSet<String> {
    kubelet
        .volumes
        .records
        .filter(|record| record.state.in_use)
        .iter()
        .map(MountRecord::id)
        .collect()
}

/// Writes the Node's `status.volumesInUse`, which keeps the attach/detach controller from detaching those
/// volumes.
pub(in crate::runtime) async fn report_in_use(kubelet: &Kubelet) -> Result<()> {
    let _lock = kubelet.volumes.acquire_named_lock("volumesInUse").await;
    let volumes = Some(volume_ids_in_use(kubelet)).filter(|volumes| !volumes.is_empty());
    let target = Target::object(&core::Node::gvr(), "", &kubelet.config.name).sub("status");
    let patch = json!({"status": {"volumesInUse": volumes}});
    let written = kubelet.client.patch(&target, PatchKind::Merge, patch, &write_options()).await;
    written.map(drop).context("cannot update the Node's volumesInUse")
}

fn csi_node_driver_entry(driver: &Driver) -> Value {
    let keys: Vec<&String> =
        driver.info.topology.iter().flat_map(|topology| topology.segments.keys()).collect();
    let mut entry = json!({"name": driver.name, "nodeID": driver.info.node_id});
    if !keys.is_empty() {
        entry["topologyKeys"] = json!(keys);
    }
    if driver.info.max_volumes > 0 {
        entry["allocatable"] = json!({"count": driver.info.max_volumes.min(i32::MAX.into())});
    }
    entry
}

/// Adds or updates one driver's entry in the CSINode, or removes it if `driver` is `None`.
async fn update_csi_node_driver(
    host: &Host,
    node: &core::Node,
    name: &str,
    driver: Option<&Driver>,
) -> Result<()> {
    let client = &host.client;
    let options = write_options();
    let gvr = Gvr::new("storage.k8s.io", "v1", "csinodes");
    let target = Target::object(&gvr, "", node.name());

    let owners =
        json!([{"apiVersion": "v1", "kind": "Node", "name": node.name(), "uid": node.uid()}]);
    let object = match client.get(&target).await {
        Err(status) if status.is_not_found() => {
            let object = json!({"apiVersion": "storage.k8s.io/v1", "kind": "CSINode",
                "metadata": {"name": node.name(), "ownerReferences": owners},
                "spec": {"drivers": []}});
            client.create(&Target::all(&gvr, ""), object, &options).await?
        }
        found => found?,
    };

    let listed = object["spec"]["drivers"].as_array().cloned().unwrap_or_default();
    let (old, mut entries): (Vec<_>, Vec<_>) =
        listed.into_iter().partition(|one| one["name"] == name);
    let patch = |entries: &[Value]| json!({"metadata": {"ownerReferences": owners}, "spec": {"drivers": entries}});
    let new = driver.map(csi_node_driver_entry);

    // The fields of a CSINode driver entry are immutable, so a changed entry is removed and added again.
    if let (Some(old), Some(new)) = (old.first(), &new)
        && (old["nodeID"] != new["nodeID"] || old["topologyKeys"] != new["topologyKeys"])
    {
        client.patch(&target, PatchKind::Merge, patch(&entries), &options).await?;
    }

    entries.extend(new);
    entries.sort_stable_by_key(|one| one["name"].to_string());

    // Write the Node's topology labels first: a provisioner reads them as soon as the driver appears in
    // the CSINode.
    let ids: BTreeMap<&str, &Value> =
        entries.iter().filter_map(|one| Some((one["name"].as_str()?, &one["nodeID"]))).collect();
    let ids = (!ids.is_empty()).then(|| json!(ids).to_string());
    let topology = driver.and_then(|driver| driver.info.topology.clone()).unwrap_or_default();
    let metadata = json!({"metadata": {"labels": topology.segments,
        "annotations": {NODE_IDS: ids}}});
    client.patch(&node.target(), PatchKind::Merge, metadata, &options).await?;

    client.patch(&target, PatchKind::Merge, patch(&entries), &options).await?;
    Ok(())
}
