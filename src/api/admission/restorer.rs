//! Marks the restores that an administrator asks for.
//!
//! Only those may take data of an earlier namespace with the same name. The leader carries a restore out
//! later and with its own rights, so it learns who asked from [`BY_ADMINISTRATOR`].

use std::sync::Arc;

use async_trait::async_trait;
use serde_json::json;

use super::{Plugin, Request};
use crate::api::authz::{Authorizer, Decision};
use crate::api::context::Attributes;
use crate::object::status::Result;
use crate::object::storage_class::{BY_ADMINISTRATOR, DATA_CONTROLLER, RESTORE_FROM};
use crate::object::{Value, meta};

const GROUP: &str = "storage.clusterd.io";
const MARK: [&str; 3] = ["metadata", "annotations", BY_ADMINISTRATOR];

pub(super) struct RestoreAuthor(pub(super) Arc<dyn Authorizer>);

#[async_trait]
impl Plugin for RestoreAuthor {
    fn name(&self) -> &'static str {
        "RestoreAuthor"
    }

    async fn admit(&self, request: &mut Request) -> Result<()> {
        // An update of the status can change annotations too.
        let subresource = &request.attributes.subresource;
        let source_of: fn(&Value) -> Option<Value> =
            if request.is_sub("", "persistentvolumeclaims", subresource) {
                source_of_claim
            } else if request.is_sub(GROUP, "volumeoperations", subresource) {
                source_of_operation
            } else {
                return Ok(());
            };

        let Some(object) = &request.object else { return Ok(()) };
        let source = source_of(object);
        let is_marked = match request.old.as_deref() {
            _ if source.is_none() => false,
            Some(old) if source_of(old) == source => meta::at(old, &MARK).is_some(),
            // Whoever changes a restore that another user has asked for has not chosen all of it.
            Some(_) => false,
            None => self.is_administrator(&request.attributes).await,
        };

        let Some(object) = &mut request.object else { return Ok(()) };
        if is_marked {
            meta::set(object, &MARK, "true");
        } else {
            meta::remove(object, &MARK);
        }
        Ok(())
    }
}

impl RestoreAuthor {
    /// The leader's controller does not count, because it acts for whoever has created a PVC.
    async fn is_administrator(&self, attributes: &Attributes) -> bool {
        let everything = Attributes::everything(attributes.user.clone());
        attributes.user.name != DATA_CONTROLLER
            && matches!(self.0.authorize(&everything).await, Decision::Allow(_))
    }
}

/// Returns the fields that name the copy from which a PVC is filled, if there is such a copy.
fn source_of_claim(claim: &Value) -> Option<Value> {
    let annotation = &claim["metadata"]["annotations"][RESTORE_FROM];
    let reference = &claim["spec"]["dataSourceRef"];

    let has_source = !annotation.is_null() || reference["apiGroup"] == GROUP;
    has_source.then(|| json!([annotation, reference]))
}

fn source_of_operation(operation: &Value) -> Option<Value> {
    let kind = meta::text(operation, &["spec", "type"]);
    let is_restore = ["Restore", "RestoreImages", "Undelete"].contains(&kind);
    is_restore.then(|| operation["spec"].clone())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::admission::tests::{request, update};
    use crate::api::authz::tests::user;

    struct AllButAnn;

    #[async_trait]
    impl Authorizer for AllButAnn {
        async fn authorize(&self, attributes: &Attributes) -> Decision {
            match attributes.user.name.as_str() {
                "ann" => Decision::NoOpinion(String::new()),
                _ => Decision::Allow(String::new()),
            }
        }
    }

    async fn is_marked(mut request: Request, name: &str) -> bool {
        request.attributes.user = Arc::new(user(name, &[]));
        RestoreAuthor(Arc::new(AllButAnn)).admit(&mut request).await.unwrap();
        meta::at(request.object.as_ref().unwrap(), &MARK).is_some()
    }

    #[tokio::test]
    async fn only_what_an_administrator_has_asked_for_is_marked() {
        let marked = |backup: &str| {
            let annotations = json!({BY_ADMINISTRATOR: "true", RESTORE_FROM: backup});
            let spec = json!({"type": "Restore", "backup": backup});
            json!({"metadata": {"annotations": annotations}, "spec": spec})
        };

        for (resource, group) in [("volumeoperations", GROUP), ("persistentvolumeclaims", "")] {
            let creation = || request(resource, group, "team", marked("a"));
            assert!(is_marked(creation(), "root").await);
            assert!(!is_marked(creation(), "ann").await);
            assert!(!is_marked(creation(), DATA_CONTROLLER).await);

            assert!(
                is_marked(update(resource, group, "team", marked("a"), marked("a")), "ann").await
            );
            assert!(
                !is_marked(update(resource, group, "team", marked("a"), marked("b")), "ann").await
            );
        }
    }
}
