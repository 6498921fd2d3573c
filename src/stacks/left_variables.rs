//! Keeps the variables of a removed stack for as long as its data, which is useless without its passwords.

use serde_json::json;

use super::data::merge;
use super::error::Result;
use super::live::Live;
use super::objects::{PVC, SECRET};
use super::scope::Scope;
use crate::client::Target;
use crate::model::stack::kind::StackStatus;
use crate::model::stack::parts::{DATA_OF, LEFT_BY, Parts, REFERENCE, SECRET_TYPE};
use crate::object::meta;

/// Hands the latest private data over to the stack's PVCs, so that it is deleted with the last of them.
pub(super) async fn leave(scope: &Scope, live: &Live, status: &StackStatus) -> Result<()> {
    let claims = live.claims.iter().filter(|claim| !meta::is_deleting(claim));
    let owners = Vec::from_iter(claims.map(|claim| {
        json!({"apiVersion": "v1", "kind": PVC.name, "name": meta::name(claim), "uid": meta::uid(claim)})
    }));
    let Some(parts) = status.variables_source() else { return Ok(()) };
    if owners.is_empty() {
        return Ok(());
    }

    let own = scope.select(&[SECRET], &format!("{DATA_OF}={}", scope.object_name)).await?;
    // A user can write any name into the reference, and must not get other Secrets deleted that way.
    for secret in own.iter().filter(|secret| secret["type"] == SECRET_TYPE) {
        if parts.secret_names().any(|name| name == meta::name(secret)) {
            let patch = json!({"metadata": {
                "labels": {DATA_OF: null, LEFT_BY: scope.name},
                "annotations": {REFERENCE: json!(parts).to_string()},
                "ownerReferences": owners,
            }});
            let target = Target::object(&SECRET.gvr(), &scope.namespace, meta::name(secret));
            merge(scope, &target, patch).await?;
        }
    }
    forget_all_but(scope, parts).await
}

/// Deletes what earlier stacks of this name have left, now that `current` has the variables. `ctl`
/// reads the variables that were left, and copies them into the private data of the next deployment.
pub(super) async fn forget_all_but(scope: &Scope, current: &Parts) -> Result<()> {
    for secret in scope.select(&[SECRET], &format!("{LEFT_BY}={}", scope.name)).await? {
        let name = meta::name(&secret);
        if secret["type"] == SECRET_TYPE && current.secret_names().all(|kept| kept != name) {
            scope.delete(SECRET, &secret, "a later revision has the variables").await?;
        }
    }
    Ok(())
}
