//! Prunes one object that has left this master's manifests.

use super::ManifestsContext;
use super::holders::Holders;
use super::inventory::ObjectId;
use crate::client::pages::Pages;
use crate::client::{DeleteOptions, ListOptions, Propagation, Target};
use crate::controllers::ServedKind;
use crate::object::status::Result;
use crate::object::{Value, meta};

const PAGE_ITEMS: u64 = 200;
/// A file that is renamed or cut short must not erase a volume.
const VOLUME_KINDS: [&str; 2] = ["PersistentVolumeClaim", "PersistentVolume"];

/// The result of pruning an object that was removed from the manifests.
pub(super) enum Pruned {
    Deleted,
    /// The object is kept, for the given reason, and this master stops tracking it.
    Released(String),
    /// The object is a Namespace or a CustomResourceDefinition, and deleting it would delete the named
    /// object with it.
    InUse(String),
    /// The object does not exist, or it is not the one that this master applied.
    Absent,
}

pub(super) async fn prune(
    context: &ManifestsContext,
    id: &ObjectId,
    kinds: &[ServedKind],
) -> Result<Pruned> {
    let kind = kinds.iter().find(|kind| kind.gvr.group == id.group && kind.kind == id.kind);
    let Some(kind) = kind else { return Ok(Pruned::Absent) };
    let target = Target::object(&kind.gvr, &id.namespace, &id.name);
    let live = match context.client.get(&target).await {
        Err(status) if status.is_not_found() => return Ok(Pruned::Absent),
        found => found?,
    };

    let mut holders = Holders::read(&live, context);
    if holders.masters.remove(&context.master).is_none() || meta::is_deleting(&live) {
        return Ok(Pruned::Absent);
    }

    let holds_data = id.group.is_empty() && VOLUME_KINDS.contains(&id.kind.as_str());
    let reason_to_keep = match holders.masters.keys().next() {
        Some(master) => Some(format!("master {master} has it in its manifests")),
        None if holds_data => Some("it may have data; delete it yourself".to_owned()),
        None => (!holders.created).then(|| "it was not created from a manifest".to_owned()),
    };
    if let Some(reason) = reason_to_keep {
        holders.write(context, &target, &live).await?;
        return Ok(Pruned::Released(reason));
    }

    if let Some(dependent) = find_dependent(context, id, kinds).await? {
        return Ok(Pruned::InUse(dependent));
    }
    let options = DeleteOptions {
        propagation: Some(Propagation::Background),
        uid: Some(meta::uid(&live).to_owned()),
        resource_version: Some(meta::resource_version(&live).to_owned()),
        ..DeleteOptions::default()
    };
    context.client.delete(&target, &options).await.map(|_| Pruned::Deleted)
}

/// Returns an object that would be deleted with a Namespace or a CustomResourceDefinition.
async fn find_dependent(
    context: &ManifestsContext,
    id: &ObjectId,
    kinds: &[ServedKind],
) -> Result<Option<String>> {
    for kind in kinds.iter().filter(|kind| kind.deletable) {
        let target = if id.is_namespace() && kind.namespaced {
            Target::all(&kind.gvr, &id.name)
        } else if id.is_definition() && kind.gvr.group_resource() == id.name {
            Target::all(&kind.gvr, "")
        } else {
            continue;
        };

        let options = ListOptions { limit: PAGE_ITEMS, ..ListOptions::default() };
        let mut pages = Pages::new(&*context.client, &target, options);
        while let Some(page) = pages.next_page().await? {
            for item in &page.items {
                let object: Value = serde_json::from_slice(item).unwrap_or_default();
                let is_derived = id.is_namespace() && is_derived(kind, &object);
                if !is_derived && !meta::is_deleting(&object) {
                    return Ok(Some(format!("{} {}", kind.kind, meta::name(&object))));
                }
            }
        }
    }
    Ok(None)
}

/// Returns whether an object exists only because of its namespace or of another object.
fn is_derived(kind: &ServedKind, object: &Value) -> bool {
    match (kind.gvr.group.as_str(), kind.kind.as_str(), meta::name(object)) {
        ("" | "events.k8s.io", "Event", _)
        | ("", "Endpoints", _)
        | ("", "ServiceAccount", "default")
        | ("", "ConfigMap", "kube-root-ca.crt") => true,
        _ => !meta::owners(object).is_empty(),
    }
}
