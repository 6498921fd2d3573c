//! Refuses a VolumeOperation that clones the data of another namespace, unless its creator may read that
//! data. The leader makes the clone later and with its own rights.

use std::sync::Arc;

use async_trait::async_trait;

use super::{Plugin, Request};
use crate::api::authz::{Authorizer, Decision};
use crate::api::context::Attributes;
use crate::object::status::Result;
use crate::object::{Gvr, meta};

const GROUP: &str = "storage.clusterd.io";
const OPERATIONS: &str = "volumeoperations";

pub(super) struct VolumeCloneAccess(pub(super) Arc<dyn Authorizer>);

#[async_trait]
impl Plugin for VolumeCloneAccess {
    fn name(&self) -> &'static str {
        "VolumeCloneAccess"
    }

    async fn validate(&self, request: &Request) -> Result<()> {
        if !request.is(GROUP, OPERATIONS) {
            return Ok(());
        }

        let Some(object) = request.object.as_ref() else { return Ok(()) };
        let namespace = meta::text(object, &["spec", "sourceNamespace"]);
        let is_unchanged = request.old.as_deref().is_some_and(|old| old["spec"] == object["spec"]);
        if namespace.is_empty() || is_unchanged {
            return Ok(());
        }
        if namespace == request.attributes.namespace {
            return Err(request.forbidden(
                "sourceNamespace must be another namespace: within one, make a Checkpoint, and \
                 restore it into a new PVC",
            ));
        }

        // A pod can mount any PVC of its namespace, and an operation can pause that namespace's pods.
        for gvr in [Gvr::new("", "v1", "pods"), Gvr::new(GROUP, "v1alpha1", OPERATIONS)] {
            let creation = Attributes {
                verb: "create".to_owned(),
                gvr: Some(gvr),
                namespace: namespace.to_owned(),
                name: String::new(),
                ..request.attributes.clone()
            };
            if !matches!(self.0.authorize(&creation).await, Decision::Allow(_)) {
                return Err(request.forbidden(format!(
                    "cloning the PVCs of namespace {namespace:?} needs the permission to create \
                     pods and {OPERATIONS} there"
                )));
            }
        }
        Ok(())
    }
}
