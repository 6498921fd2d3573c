//! Stores what the leader must remember about volumes after their deletion, in ConfigMaps that no node or
//! tenant can write.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use k8s_openapi::api::core::v1::ConfigMap;
use serde_json::json;

use super::error::Result;
use super::state::State;
use super::volume::fetch_optional;
use crate::client::{PatchKind, Target, WriteOptions};
use crate::model::volume_copies::INVENTORY_DIGEST;
use crate::object::Value;
use crate::object::selector::is_dns_label;
use crate::object::well_known::SYSTEM_NAMESPACE;
use crate::reconcile::{Object, ObjectKey};

/// For each node, the namespaces that have had data on it, separated by commas.
const NAMESPACES: &str = "volume-namespaces";
/// For the handle of each deleted volume that has backups, when the cluster first found it gone.
const DELETIONS: &str = "volume-deletions";
/// The handles of the volumes that this datastore has known, for as long as they or their backups exist.
pub(super) const HANDLES: &str = "volume-handles";
/// For the current month, such as `2027-01`, the bytes that scheduled restore tests have downloaded.
const DOWNLOADS: &str = "volume-test-downloads";
/// The annotation with the ID of the cluster that has kept a record. After a restore, the record has a gap.
const CLUSTER: &str = "volume.clusterd.io/cluster";

/// The entry of a node whose copies are older than the record. The namespaces in that node's next inventory
/// replace the entry.
const ANY: &str = "*";
/// The length above which a node's list loses the namespaces that no longer have data on the node.
const NAMESPACES_BEFORE_PRUNING: usize = 100;

type Entries = BTreeMap<String, String>;

/// Returns the namespaces for which a node is trusted to list copies, after adding those of its `current`
/// volumes to the record. `stated` are the namespaces that the node's inventory names.
pub(super) async fn namespaces_on(
    state: &State,
    node: &str,
    current: BTreeSet<String>,
    stated: BTreeSet<String>,
) -> Result<BTreeSet<String>> {
    let trust_all = || {
        let mut nodes = state.caches.nodes.list("");
        nodes.retain(|node| node.annotation(INVENTORY_DIGEST).is_some());
        nodes.iter().map(|node| (node.name().to_owned(), ANY.to_owned())).collect()
    };
    let old = read(state, NAMESPACES, &trust_all).await?.remove(node).unwrap_or_default();

    let mut namespaces: BTreeSet<_> = old.split(',').map(|name| name.trim().to_owned()).collect();
    if namespaces.remove(ANY) {
        namespaces.extend(stated);
    } else if namespaces.len() > NAMESPACES_BEFORE_PRUNING {
        namespaces.retain(|name| stated.contains(name));
    }
    namespaces.extend(current);
    namespaces.retain(|name| is_dns_label(name));

    let new = Vec::from_iter(namespaces.iter().cloned()).join(",");
    if new != old {
        patch(state, NAMESPACES, json!({"data": {node: Some(new).filter(|it| !it.is_empty())}}))
            .await?;
    }
    Ok(namespaces)
}

/// Replaces the times in `deleted` by those at which its volumes were first found gone.
pub(super) async fn date_deletions(
    state: &State,
    deleted: &mut BTreeMap<String, Timestamp>,
) -> Result<()> {
    let mut old = read(state, DELETIONS, &Entries::new).await?;

    let mut changes = BTreeMap::new();
    for (handle, time) in deleted {
        match old.remove(handle).and_then(|text| text.parse().ok()) {
            Some(earlier) => *time = earlier,
            None => _ = changes.insert(handle.clone(), Some(*time)),
        }
    }
    changes.extend(old.into_keys().map(|handle| (handle, None)));

    if changes.is_empty() {
        Ok(())
    } else {
        patch(state, DELETIONS, json!({"data": changes})).await
    }
}

/// Adds `known` to the recorded handles, and returns them all. With `in_use`, it drops those that are not in
/// that set and have no volume.
pub(super) async fn remember_handles(
    state: &State,
    known: BTreeSet<String>,
    in_use: Option<&BTreeSet<String>>,
) -> Result<BTreeSet<String>> {
    let _updating = state.record_updates.lock().await;
    let mut handles: BTreeSet<String> =
        read(state, HANDLES, &Entries::new).await?.into_keys().collect();

    let mut changes = BTreeMap::new();
    for handle in &handles {
        if in_use.is_some_and(|used| !used.contains(handle))
            && state.volume_with_handle(handle).is_none()
        {
            changes.insert(handle.clone(), None);
        }
    }
    for handle in known {
        if handles.insert(handle.clone()) {
            changes.insert(handle, Some(String::new()));
        }
    }

    if !changes.is_empty() {
        patch(state, HANDLES, json!({"data": changes})).await?;
    }
    Ok(handles)
}

/// Changes the bytes that scheduled restore tests have downloaded this month, unless `change` fails.
pub(super) async fn count_downloads(
    state: &State,
    change: impl FnOnce(u64) -> Result<u64>,
) -> Result<()> {
    let _counting = state.record_updates.lock().await;
    let month = state.clock.now().strftime("%Y-%m").to_string();
    let old = read(state, DOWNLOADS, &Entries::new).await?;
    let bytes = change(old.get(&month).and_then(|text| text.parse().ok()).unwrap_or(0))?;

    let mut changes: BTreeMap<_, _> = old.into_keys().map(|month| (month, None)).collect();
    changes.insert(month, Some(bytes.to_string()));
    patch(state, DOWNLOADS, json!({"data": changes})).await
}

/// Reads a record. If the record is missing or was written before a restore of the cluster, it is first reset
/// to the `initial` entries.
async fn read(
    state: &State,
    name: &str,
    initial: &(dyn Fn() -> Entries + Sync),
) -> Result<Entries> {
    let cluster = (state.identity)().id;
    let key = ObjectKey::new(SYSTEM_NAMESPACE, name);
    let mut map: ConfigMap = fetch_optional(&state.client, &key).await?.unwrap_or_default();
    if map.annotation(CLUSTER) == Some(&cluster) {
        return Ok(map.data.unwrap_or_default());
    }

    map.metadata.name = Some(key.name);
    map.metadata.annotations = Some([(CLUSTER.to_owned(), cluster)].into());
    map.data = Some(initial());

    let options = WriteOptions::default();
    let all = Target::all(&ConfigMap::gvr(), SYSTEM_NAMESPACE);
    match map.metadata.resource_version {
        Some(_) => state.client.update(&map.target(), map.to_value(), &options).await?,
        None => state.client.create(&all, map.to_value(), &options).await?,
    };
    Ok(map.data.unwrap_or_default())
}

async fn patch(state: &State, name: &str, body: Value) -> Result<()> {
    let target = Target::object(&ConfigMap::gvr(), SYSTEM_NAMESPACE, name);
    state.client.patch(&target, PatchKind::Merge, body, &WriteOptions::default()).await?;
    Ok(())
}
