//! Refuses a change to an existing pod's backup hooks unless the user may run commands in that pod.
//!
//! New pods are not checked, because whoever creates a pod chooses its commands anyway. The hooks of a
//! Compose service can have more privileges than their container, so nobody can change those.

use std::sync::Arc;

use async_trait::async_trait;

use super::{Operation, Plugin, Request};
use crate::api::authz::{Authorizer, Decision};
use crate::api::context::Attributes;
use crate::object::backup_hooks;
use crate::object::compose_hooks::HOOKS;
use crate::object::status::Result;
use crate::object::{Gvr, meta};

pub(super) struct BackupHookAccess(pub(super) Arc<dyn Authorizer>);

#[async_trait]
impl Plugin for BackupHookAccess {
    fn name(&self) -> &'static str {
        "BackupHookAccess"
    }

    async fn validate(&self, request: &Request) -> Result<()> {
        if changed_annotation(request, &[HOOKS]).is_some() {
            let text = format!("the annotation {HOOKS} cannot be changed; replace the pod");
            return Err(request.forbidden(text));
        }
        let Some(key) = changed_annotation(request, &backup_hooks::ALL) else { return Ok(()) };

        let exec = Attributes {
            verb: "create".to_owned(),
            gvr: Some(Gvr::new("", "v1", "pods")),
            subresource: "exec".to_owned(),
            name: request.name.clone(),
            ..request.attributes.clone()
        };
        if matches!(self.0.authorize(&exec).await, Decision::Allow(_)) {
            return Ok(());
        }

        Err(request.forbidden(format!(
            "changing the annotation {key} needs the permission to create pods/exec, because backup hooks \
             run commands in the pod"
        )))
    }
}

fn changed_annotation(request: &Request, keys: &[&'static str]) -> Option<&'static str> {
    // An update of the status can change annotations too, and a Binding adds its own to the pod.
    let is_update = request.operation == Operation::Update
        && request.is_sub("", "pods", &request.attributes.subresource);
    let is_binding = request.is_sub("", "pods", "binding") || request.is("", "bindings");
    let new = request.object.as_ref().filter(|_| is_update || is_binding)?;
    let old = request.old.as_deref().filter(|_| is_update);

    keys.iter().copied().find(|key| {
        let path = ["metadata", "annotations", *key];
        meta::at(new, &path) != old.and_then(|old| meta::at(old, &path))
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::api::admission::tests::{request, update};
    use crate::object::backup_hooks::PRE_HOOK;

    struct ExecInDev;

    #[async_trait]
    impl Authorizer for ExecInDev {
        async fn authorize(&self, attributes: &Attributes) -> Decision {
            if attributes.subresource == "exec" && attributes.namespace == "dev" {
                return Decision::Allow(String::new());
            }
            Decision::NoOpinion(String::new())
        }
    }

    #[tokio::test]
    async fn nobody_can_add_compose_hooks_to_an_existing_pod() {
        let plugin = BackupHookAccess(Arc::new(ExecInDev));
        let plain = json!({"metadata": {"name": "db"}});
        let hooked = json!({"metadata": {"name": "db", "annotations": {HOOKS: "{}"}}});

        assert!(plugin.validate(&request("pods", "", "dev", hooked.clone())).await.is_ok());
        assert!(plugin.validate(&update("pods", "", "dev", hooked, plain)).await.is_err());
    }

    #[tokio::test]
    async fn only_a_change_of_an_existing_pods_hook_needs_exec() {
        let plugin = BackupHookAccess(Arc::new(ExecInDev));
        let plain = json!({"metadata": {"name": "db"}});
        let hooked = json!({"metadata": {"name": "db", "annotations": {PRE_HOOK: "sync"}}});

        for (mut request, subresource, is_allowed) in [
            (request("pods", "", "shop", hooked.clone()), "", true),
            (request("pods", "", "shop", hooked.clone()), "binding", false),
            (update("pods", "", "shop", hooked.clone(), hooked.clone()), "", true),
            (update("pods", "", "shop", hooked.clone(), plain.clone()), "", false),
            (update("pods", "", "shop", hooked.clone(), plain.clone()), "status", false),
            (update("pods", "", "dev", hooked, plain), "", true),
        ] {
            request.attributes.subresource = subresource.to_owned();
            assert_eq!(plugin.validate(&request).await.is_ok(), is_allowed, "{request:?}");
        }
    }
}
