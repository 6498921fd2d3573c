//! Keeps the users of a Stack from gaining each other's rights through it.

use std::sync::Arc;

use async_trait::async_trait;

use super::{Plugin, Request};
use crate::api::authz::{Authorizer, Decision};
use crate::api::context::Attributes;
use crate::object::annotations::STACK_LABEL;
use crate::object::stack::{CONTROLLER, GROUP, PLURAL};
use crate::object::status::Result;
use crate::object::{Gvr, Value, meta};

/// The fields of a spec that go with a rollback.
const ROLLBACK_FIELDS: [&str; 3] = ["request", "prune", "rollback"];

pub(super) struct StackAuthor(pub(super) Arc<dyn Authorizer>);

#[async_trait]
impl Plugin for StackAuthor {
    fn name(&self) -> &'static str {
        "StackAuthor"
    }

    async fn validate(&self, request: &Request) -> Result<()> {
        if request.is_sub(GROUP, PLURAL, "status") {
            return self.check_status_writer(request).await;
        }

        let Some(new) = request.object.as_ref() else { return Ok(()) };
        if !request.is(GROUP, PLURAL) {
            return Ok(());
        }

        // The label selects the objects that the controller changes in the author's name.
        let old = request.old.as_deref();
        let label = |stack: &Value| stack["metadata"]["labels"][STACK_LABEL].clone();
        if old.is_some_and(|old| label(old) != label(new)) {
            return Err(request.forbidden(format!("the label {STACK_LABEL} cannot be changed")));
        }
        if old.is_some_and(|old| meta::owners(old) != meta::owners(new))
            || (old.is_none() && !meta::owners(new).is_empty())
        {
            self.check_owner_writer(request).await?;
        }
        if old.is_some_and(|old| old["spec"] == new["spec"]) {
            return Ok(());
        }

        let mut fields = new["spec"].as_object().into_iter().flatten().map(|(name, _)| name);
        if new["spec"]["rollback"].is_object()
            && let Some(field) = fields.find(|name| !ROLLBACK_FIELDS.contains(&name.as_str()))
        {
            let text = format!("spec.rollback restores a whole revision, so remove spec.{field}");
            return Err(request.forbidden(text));
        }

        let mut fields = new["spec"].as_object().into_iter().flatten().map(|(name, _)| name);
        if new["spec"]["operation"].is_object()
            && let Some(field) =
                fields.find(|name| !["request", "operation"].contains(&name.as_str()))
        {
            return Err(request
                .forbidden(format!("spec.operation deploys nothing, so remove spec.{field}")));
        }
        old.map_or(Ok(()), |old| check_change(request, new, old))
    }
}

impl StackAuthor {
    /// The garbage collector deletes a Stack whose owner is gone, and may remove anything.
    async fn check_owner_writer(&self, request: &Request) -> Result<()> {
        let mut attributes = Attributes::everything(request.attributes.user.clone());
        attributes.namespace.clone_from(&request.attributes.namespace);
        attributes.verb = "delete".to_owned();

        for (group, resource) in [("apps", "deployments"), ("", "services"), ("", "secrets")] {
            attributes.gvr = Some(Gvr::new(group, "v1", resource));
            if !matches!(self.0.authorize(&attributes).await, Decision::Allow(_)) {
                return Err(request.forbidden(format!(
                    "to give a Stack an owner, you must be allowed to delete {resource}"
                )));
            }
        }
        Ok(())
    }

    /// The status names the user as whom the controller acts.
    async fn check_status_writer(&self, request: &Request) -> Result<()> {
        let user = &request.attributes.user;
        let everything = Attributes::everything(user.clone());
        if user.name == CONTROLLER
            || matches!(self.0.authorize(&everything).await, Decision::Allow(_))
        {
            return Ok(());
        }
        Err(request.forbidden("only a cluster administrator may write the status of a Stack"))
    }
}

fn check_change(request: &Request, new: &Value, old: &Value) -> Result<()> {
    if meta::is_deleting(old) {
        return Err(
            request.forbidden("the stack is being removed; deploy it again once it is gone")
        );
    }

    // A patch keeps the fields that it does not name. So a project that the cluster has refused to one user
    // would run with the rights of the next one who changes any other field.
    let author = meta::text(old, &["status", "submitted", "user"]);
    let deployment = &old["status"]["deployment"];
    let was_accepted =
        deployment["generation"] == meta::generation(old) && deployment["record"].is_object();
    let is_patched =
        old["spec"]["project"].is_object() && new["spec"]["request"] == old["spec"]["request"];

    if is_patched && !was_accepted && author != request.attributes.user.name {
        return Err(request.forbidden(format!(
            "the cluster has not accepted the spec of {author:?}, and all of it would now run with your \
             rights; review it, and change spec.request to accept that"
        )));
    }
    Ok(())
}
