//! ControllerRef management: adopts matching orphans and releases owned objects that no longer match.
//!
//! A merge patch replaces the whole `ownerReferences` list, so each patch has the resourceVersion as
//! precondition (upstream's `controller_ref_manager.go` merges by uid instead).

use std::sync::Arc;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, OwnerReference};
use serde_json::json;

use crate::object::selector::Selector;
use crate::object::status::Result;
use crate::object::{Status, Value, meta};
use crate::reconcile::change::Pass;
use crate::reconcile::errors::transient_conflict;
use crate::reconcile::{Change, MetadataRef, Object};

/// Whether a controller keeps, adopts, releases or ignores an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum OwnershipDecision {
    Owned,
    Ignore,
    Adopt,
    Release,
}

fn decide_ownership<C: Object, T: Object>(
    owner: &C,
    selector: &Selector,
    object: &T,
) -> OwnershipDecision {
    let matches = selector.matches_labels(MetadataRef::of(object).rest.labels.as_ref());
    match object.controller() {
        Some(controller) if controller.uid != owner.uid() => OwnershipDecision::Ignore,
        Some(_) if matches => OwnershipDecision::Owned,
        Some(_) if owner.is_deleting() => OwnershipDecision::Ignore,
        Some(_) => OwnershipDecision::Release,
        None if matches && !owner.is_deleting() && !object.is_deleting() => {
            OwnershipDecision::Adopt
        }
        None => OwnershipDecision::Ignore,
    }
}

/// Adopts the orphans in `objects` that match the selector and releases the owned objects that do not.
/// Returns the objects that `owner` then controls. `objects` must be in the owner's namespace.
/// `finalizer` is added on adoption and removed on release.
pub async fn claim_objects<C: Object, T: Object>(
    pass: &Pass,
    owner: &C,
    selector: &Selector,
    objects: Vec<Arc<T>>,
    finalizer: Option<&str>,
) -> Result<Vec<Arc<T>>> {
    let mut owned = Vec::new();
    let mut checked = false;

    for object in objects {
        match decide_ownership(owner, selector, &*object) {
            OwnershipDecision::Owned => owned.push(object),
            OwnershipDecision::Ignore => {}
            OwnershipDecision::Adopt => {
                if !checked {
                    check_can_adopt(pass, owner).await?;
                    checked = true;
                }
                if let Some(adopted) = adopt(pass, owner, &*object, finalizer).await? {
                    owned.push(adopted);
                }
            }
            OwnershipDecision::Release => release(pass, owner, &*object, finalizer).await?,
        }
    }

    Ok(owned)
}

/// Rereads the owner before the first adoption, since it may have been deleted after it was cached.
async fn check_can_adopt<C: Object>(pass: &Pass, owner: &C) -> Result<()> {
    let fresh = pass.client().get(&owner.target()).await?;
    let key = owner.key();
    if meta::uid(&fresh) != owner.uid() {
        return Err(transient_conflict(format!("original {} {key} is gone", C::KIND)));
    }
    if meta::is_deleting(&fresh) {
        return Err(transient_conflict(format!("{key} has just been deleted")));
    }
    Ok(())
}

async fn adopt<C: Object, T: Object>(
    pass: &Pass,
    owner: &C,
    object: &T,
    finalizer: Option<&str>,
) -> Result<Option<Arc<T>>> {
    let mut owners: Vec<OwnerReference> =
        MetadataRef::of(object).rest.owner_references.clone().unwrap_or_default();
    owners.retain(|reference| reference.uid != owner.uid());
    owners.push(owner.owner_reference());

    let mut metadata = json!({"ownerReferences": owners});
    if let Some(finalizer) = finalizer {
        metadata["finalizers"] = finalizers_patch_value(object, finalizer, true);
    }

    match pass.apply(Change::merge_exact(object, json!({"metadata": metadata}))).await {
        Ok(adopted) => {
            T::from_value(adopted).map(|it| Some(Arc::new(it))).map_err(Status::internal)
        }
        Err(status) if status.is_not_found() => Ok(None),
        Err(status) => Err(status),
    }
}

async fn release<C: Object, T: Object>(
    pass: &Pass,
    owner: &C,
    object: &T,
    finalizer: Option<&str>,
) -> Result<()> {
    let mut owners: Vec<OwnerReference> =
        MetadataRef::of(object).rest.owner_references.clone().unwrap_or_default();
    owners.retain(|reference| reference.uid != owner.uid());
    let owners = if owners.is_empty() { Value::Null } else { json!(owners) };

    let mut metadata = json!({"ownerReferences": owners});
    if let Some(finalizer) = finalizer {
        metadata["finalizers"] = finalizers_patch_value(object, finalizer, false);
    }

    match pass.apply(Change::merge_exact(object, json!({"metadata": metadata}))).await {
        Err(status) if !status.is_not_found() && status.code != 422 => Err(status),
        _ => Ok(()),
    }
}

/// Returns the object's finalizer list with one finalizer added or removed, for use in a merge patch.
pub fn finalizers_patch_value<T: Object>(object: &T, finalizer: &str, present: bool) -> Value {
    let mut finalizers = MetadataRef::of(object).rest.finalizers.clone().unwrap_or_default();
    finalizers.retain(|name| name != finalizer);
    if present {
        finalizers.push(finalizer.to_owned());
    }
    if finalizers.is_empty() { Value::Null } else { json!(finalizers) }
}

/// Converts a `LabelSelector` to a matcher. An invalid selector, which API validation rejects, matches
/// nothing.
pub fn selector_of(selector: &LabelSelector) -> Selector {
    let value = serde_json::to_value(selector).unwrap_or_default();
    Selector::from_label_selector(&value).unwrap_or_else(|_| Selector::nothing())
}

#[cfg(test)]
mod tests {
    use super::*;
    use k8s_openapi::api::apps::v1::ReplicaSet;
    use k8s_openapi::api::core::v1::Pod;

    fn pod(labels: Value, owner: Option<&str>) -> Pod {
        let owners: Vec<Value> = owner
            .iter()
            .map(|uid| {
                json!({"uid": uid, "controller": true, "kind": "ReplicaSet",
                "apiVersion": "apps/v1", "name": "x"})
            })
            .collect();
        let pod = json!({"metadata": {"name": "p", "labels": labels, "ownerReferences": owners}});
        serde_json::from_value(pod).unwrap()
    }

    #[test]
    fn ownership_follows_the_selector_and_ignores_other_owners() {
        let mut set = ReplicaSet::default();
        set.metadata.uid = Some("me".to_owned());
        let selector = Selector::parse("a=b").unwrap();
        let cases = [
            (json!({"a": "b"}), Some("me"), OwnershipDecision::Owned),
            (json!({"a": "c"}), Some("me"), OwnershipDecision::Release),
            (json!({"a": "b"}), Some("other"), OwnershipDecision::Ignore),
            (json!({"a": "b"}), None, OwnershipDecision::Adopt),
            (json!({}), None, OwnershipDecision::Ignore),
        ];
        for (labels, owner, expected) in cases {
            assert_eq!(
                decide_ownership(&set, &selector, &pod(labels.clone(), owner)),
                expected,
                "{labels}"
            );
        }
        set.metadata.deletion_timestamp =
            Some(k8s_openapi::apimachinery::pkg::apis::meta::v1::Time(jiff::Timestamp::UNIX_EPOCH));
        assert_eq!(
            decide_ownership(&set, &selector, &pod(json!({"a": "b"}), None)),
            OwnershipDecision::Ignore
        );
        assert_eq!(
            decide_ownership(&set, &selector, &pod(json!({}), Some("me"))),
            OwnershipDecision::Ignore
        );
    }
}
