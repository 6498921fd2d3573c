//! Authorization for admission policies: CEL `authorizer` checks, and access to parameter objects.

use std::sync::Arc;

use super::{GROUP, MUTATING, VALIDATING, params};
use crate::api::admission::Request;
use crate::api::admission::chain::AdmissionContext;
use crate::api::authn::service_account;
use crate::api::authz::{Denied, decide};
use crate::api::context::Attributes;
use crate::api::{object_store, storage};
use crate::client::User;
use crate::object::cel::{AuthorizationAttributes, AuthorizationDecision};
use crate::object::selector::{Selector, parse_fields};
use crate::object::status::{FieldError, Result};
use crate::object::{Gvr, Status, Value, meta};

pub(super) async fn authorize_access(
    cx: &AdmissionContext<'_>,
    user: &Arc<User>,
    access: &AuthorizationAttributes,
) -> AuthorizationDecision {
    let AuthorizationAttributes {
        service_account,
        verb,
        path,
        group,
        resource,
        subresource,
        namespace,
        name,
        field_selector,
        label_selector,
    } = access.clone();
    let attributes = Attributes {
        user: service_account.map_or_else(
            || user.clone(),
            |(namespace, name)| service_account::user(&namespace, &name, "").into(),
        ),
        gvr: path.is_empty().then(|| Gvr::new(group, "*", resource)),
        verb,
        subresource,
        namespace,
        name,
        path,
        // An invalid field or label selector is left out of the authorization check.
        field_selector: Some(field_selector)
            .filter(|it| parse_fields(it).is_ok())
            .unwrap_or_default(),
        label_selector: Some(label_selector)
            .filter(|it| Selector::parse(it).is_ok())
            .unwrap_or_default(),
    };

    match decide(cx.authorizers, &attributes).await {
        Ok(reason) => AuthorizationDecision { allowed: true, reason },
        Err(Denied { reason }) => AuthorizationDecision { allowed: false, reason },
    }
}

/// Requires the author of a policy or binding to have read access to its parameter object (`paramKind`,
/// `paramRef`), because a policy can copy that object into a denial message.
pub(super) async fn check_param_access(cx: &AdmissionContext<'_>, request: &Request) -> Result<()> {
    let Some(spec) = request.object.as_ref().map(|object| &object["spec"]) else { return Ok(()) };
    let changed =
        |field: &str| request.old.as_ref().is_none_or(|old| old["spec"][field] != spec[field]);

    for resources in [VALIDATING, MUTATING] {
        if request.is(GROUP, resources.policies)
            && spec["paramKind"].is_object()
            && changed("paramKind")
        {
            let access = param_read_access(cx, spec, "*", "*");
            let text = |field| meta::text(spec, &["paramKind", field]);
            let cause = format!(
                "must have \"get\" permission on all objects of the referenced paramKind (kind={}, apiVersion={})",
                text("kind"),
                text("apiVersion")
            );
            return require_access(cx, request, &access, "spec.paramKind", &cause).await;
        }

        if request.is(GROUP, resources.bindings)
            && spec["paramRef"].is_object()
            && (changed("paramRef") || changed("policyName"))
        {
            let key =
                storage::key(resources.policies, GROUP, "", meta::text(spec, &["policyName"]));
            let entry = cx.data.fresh().await?.get(&key);
            let policy =
                entry.map_or(Ok(Value::Null), |entry| object_store::decode(&entry.value))?;

            let text = |field| meta::text(spec, &["paramRef", field]);
            let access = param_read_access(cx, &policy["spec"], text("namespace"), text("name"));
            let target = match access.resource.as_str() {
                "*" => {
                    "for all resources, which is required while the policy or its paramKind is unknown"
                }
                _ => "on the object referenced by paramRef",
            };
            let cause = format!("does not have {:?} permission {target}", access.verb);
            return require_access(cx, request, &access, "spec.paramRef", &cause).await;
        }
    }

    Ok(())
}

/// Builds the authorization check for reading a parameter object. Parts of `paramKind` that cannot be
/// resolved become `*`.
fn param_read_access(
    cx: &AdmissionContext<'_>,
    policy_spec: &Value,
    namespace: &str,
    name: &str,
) -> AuthorizationAttributes {
    let kind = params::resolve_param_kind(cx, policy_spec).ok().flatten();
    AuthorizationAttributes {
        verb: if name.is_empty() { "list" } else { "get" }.to_owned(),
        group: meta::gvk(&policy_spec["paramKind"]).map_or("*".to_owned(), |gvk| gvk.group),
        resource: kind.map_or("*".to_owned(), |kind| kind.resource.clone()),
        namespace: namespace.to_owned(),
        name: name.to_owned(),
        ..AuthorizationAttributes::default()
    }
}

async fn require_access(
    cx: &AdmissionContext<'_>,
    request: &Request,
    access: &AuthorizationAttributes,
    field: &str,
    cause: &str,
) -> Result<()> {
    let user = &request.attributes.user;
    if authorize_access(cx, user, access).await.allowed {
        return Ok(());
    }

    let error = FieldError::forbidden(field, format!("user {:?} {cause}", user.name));
    Err(Status::invalid(GROUP, &request.gvk.kind, &request.name, &[error]))
}
