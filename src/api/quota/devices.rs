//! Finds the extended resources that a ResourceClaim is charged, which depend on other objects.

use crate::api::storage::{self, Lookup};
use crate::object::device_quota::{DeviceDemand, GROUP, requesting_pod};
use crate::object::quota::{Amounts, usage};
use crate::object::raw_json::member;
use crate::object::{Value, meta};

/// Returns the extended resources that a claim uses when it is created, or frees when it is deleted.
pub(super) fn extended_usage(view: &dyn Lookup, claim: &Value, is_new: bool) -> Amounts {
    let paid = match requesting_pod(claim) {
        None => Amounts::new(),
        Some(owner) if is_new => paid_by(view, meta::namespace(claim), owner),
        // The pod is usually gone, and its share unknown. The quota controller counts again.
        Some(_) => return Amounts::new(),
    };

    let resource_of = |class: &str| {
        let (class, _) = view.get(&storage::key("deviceclasses", GROUP, "", class))?;
        serde_json::from_slice(member(member(&class, "spec")?, "extendedResourceName")?).ok()
    };
    DeviceDemand::of(claim).extended_usage(&resource_of, &paid)
}

/// Returns a pod's usage if no stored claim has had it deducted. Anyone can name a pod as the owner.
fn paid_by(view: &dyn Lookup, namespace: &str, owner: &Value) -> Amounts {
    let uid = meta::text(owner, &["uid"]);
    let stored = view.get(&storage::key("pods", "", namespace, meta::text(owner, &["name"])));
    let pod = stored.and_then(|(pod, _)| serde_json::from_slice::<Value>(&pod).ok());

    match pod {
        Some(pod) if meta::uid(&pod) == uid && !has_claim(view, namespace, uid) => {
            usage("", "pods", &pod)
        }
        _ => Amounts::new(),
    }
}

fn has_claim(view: &dyn Lookup, namespace: &str, pod_uid: &str) -> bool {
    let prefix = storage::namespace_prefix("resourceclaims", GROUP, namespace);

    let mut is_found = false;
    view.scan(prefix.as_bytes(), &mut |_, claim| {
        // Few claims mention the pod, and only those are decoded.
        if str::from_utf8(claim).is_ok_and(|text| text.contains(pod_uid)) {
            let claim: Value = serde_json::from_slice(claim).unwrap_or_default();
            is_found = requesting_pod(&claim).is_some_and(|owner| owner["uid"] == pod_uid);
        }
        !is_found
    });
    is_found
}
