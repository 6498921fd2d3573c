//! Creates the claims of generic ephemeral volumes. The pod owns them, so they are deleted with it.

use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use super::{Loop, Plan, State, keys_of, warning};
use crate::reconcile::storage::{check_owner, claims_of};
use crate::reconcile::{Change, Object, ObjectKey};

pub(super) const LOOP: Loop = Loop {
    name: "ephemeral-volume-controller",
    account: "ephemeral-volume-controller",
    keys: |state| state.pods.list("").iter().flat_map(|pod| key_if_ephemeral(state, pod)).collect(),
    watch: |on| {
        on.object(|state| &state.pods, key_if_ephemeral);
        on.object(|state| &state.claims, |state, claim| keys_of(&state.pods_naming(&claim.key())));
    },
    plan,
};

fn key_if_ephemeral(_: &State, pod: &Pod) -> Vec<ObjectKey> {
    Vec::from_iter(claims_of(pod).iter().any(|(_, ephemeral)| *ephemeral).then(|| pod.key()))
}

fn plan(state: &State, key: &ObjectKey) -> Option<Plan> {
    let pod = &*state.pods.get_by_key(key).filter(|pod| !pod.is_deleting())?;
    let changes = pod.spec.as_ref()?.volumes.iter().flatten().filter_map(|volume| {
        let template = volume.ephemeral.as_ref()?.volume_claim_template.as_ref()?;
        let name = format!("{}-{}", pod.name(), volume.name);
        if let Some(claim) = state.claims.get(pod.namespace(), &name) {
            let error = check_owner(&claim, pod).err()?;
            return Some(warning(
                pod,
                "FailedBinding",
                &format!("ephemeral volume {}: {error}", volume.name),
            ));
        }
        let given = template.metadata.clone().unwrap_or_default();
        let metadata = ObjectMeta {
            name: Some(name),
            namespace: pod.metadata.namespace.clone(),
            labels: given.labels,
            annotations: given.annotations,
            owner_references: Some(vec![pod.owner_reference()]),
            ..ObjectMeta::default()
        };
        let spec = Some(template.spec.clone());
        Some(Change::create(&PersistentVolumeClaim { metadata, spec, status: None }))
    });
    let on_failure =
        Some(warning(pod, "FailedBinding", "cannot create the claim of an ephemeral volume"));
    Some(Plan { on_failure, ..Plan::from_changes(changes) })
}
