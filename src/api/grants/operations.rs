//! Grants, lists and revokes. A request is checked before the grant that it replaces is touched.

use std::time::Duration;

use serde_json::json;

use super::kubeconfig::ClusterEntry;
use super::objects::{
    GrantObjects, Grantee, LABEL, Terms, accounts, create, find, namespace_target, rbac_target,
    require_ours,
};
use crate::api::object_store::{ObjectStore, decode};
use crate::client::{Client, ListOptions, Target};
use crate::object::annotations::ACCESS_EXPIRES;
use crate::object::grants::{GrantList, GrantRequest, Issued, LIFETIMES, Listed, Revoked, VIEW};
use crate::object::meta;
use crate::object::status::{Result, Status};
use crate::object::well_known::SYSTEM_NAMESPACE;
use crate::stdx::budget::GRANTEES_NAMESPACE;

/// What a list of grants contains.
#[derive(Clone, Copy)]
pub(super) enum Detail {
    WithRoles,
    WithoutRoles,
}

/// Makes a grant in place of any earlier one. If a step fails, the earlier grant is put back into `store`.
pub(super) async fn grant(
    client: &dyn Client,
    store: &ObjectStore,
    request: &GrantRequest,
) -> Result<Issued> {
    let grantee = Grantee::new(&request.namespace, &request.name)?;
    check_terms(request)?;

    let owner = client.get(&namespace_target(&request.namespace)).await?;
    if meta::is_deleting(&owner) {
        let message = format!("the namespace {} is being deleted", request.namespace);
        return Err(Status::bad_request(message));
    }

    let terms = Terms { request, role_kind: find_role_kind(client, request).await?, owner: &owner };
    let cluster = ClusterEntry::new(client, request).await?;
    let mut objects = GrantObjects::read(client, &grantee).await?;
    objects.require_confirmed(request.replaces.as_deref())?;
    objects.require_replaceable()?;
    if request.dry_run {
        return Ok(Issued { replaces_earlier: objects.existed(), ..Issued::default() });
    }

    ensure_grantees_namespace(client).await?;
    match objects.replace(&terms).await {
        Ok(token) => Ok(Issued {
            kubeconfig: cluster.kubeconfig(&grantee, &token.secret),
            expires: token.expires,
            replaces_earlier: objects.existed(),
        }),
        Err(cause) => {
            let outcome = match objects.put_back(store).await {
                Ok(()) if objects.existed() => "the earlier grant is unchanged".to_owned(),
                Ok(()) => "nothing was granted".to_owned(),
                Err(error) => format!("the grant is incomplete ({error}), so grant again"),
            };
            // Clients show the details of some failures in place of the message.
            Err(Status::failure(cause.code, &cause.reason, format!("{outcome}: {cause}")))
        }
    }
}

/// Ends a grant. With `uid`, it fails if the grant has been replaced since the user saw it.
pub(super) async fn revoke(
    client: &dyn Client,
    grantee: &Grantee,
    uid: Option<&str>,
) -> Result<Revoked> {
    let mut objects = GrantObjects::read(client, grantee).await?;
    objects.require_confirmed(uid)?;

    objects.delete().await?;
    Ok(Revoked { existed: objects.existed(), warnings: objects.foreign_warnings() })
}

/// Returns the grants of one namespace, or of all if `namespace` is empty.
pub(super) async fn list(
    client: &dyn Client,
    namespace: &str,
    detail: Detail,
) -> Result<GrantList> {
    let options = ListOptions { label_selector: LABEL.to_owned(), ..ListOptions::default() };
    let stored = client.list(&Target::all(&accounts(), GRANTEES_NAMESPACE), &options).await?;

    let mut items = Vec::new();
    for bytes in &stored.items {
        let account = decode(bytes)?;
        let Some(grantee) = Grantee::of_account(meta::name(&account)) else { continue };
        if !namespace.is_empty() && grantee.namespace != namespace {
            continue;
        }

        let binding = match detail {
            Detail::WithRoles => find(client, &grantee.binding()).await?,
            Detail::WithoutRoles => None,
        };
        items.push(Listed {
            namespace: grantee.namespace,
            name: grantee.name,
            uid: meta::uid(&account).to_owned(),
            role: binding.map(|binding| meta::text(&binding, &["roleRef", "name"]).to_owned()),
            expires: meta::text(&account, &["metadata", "annotations", ACCESS_EXPIRES]).to_owned(),
        });
    }
    Ok(GrantList { items })
}

fn check_terms(request: &GrantRequest) -> Result<()> {
    let GrantRequest { namespace, role, expiration_seconds, .. } = request;

    if !LIFETIMES.contains(&Duration::from_secs(*expiration_seconds)) {
        return Err(Status::bad_request("a grant must last from 10 minutes to 3650 days"));
    }
    if role.is_empty() {
        return Err(Status::bad_request("a grant needs a role, such as view, edit or admin"));
    }
    if role != VIEW && [GRANTEES_NAMESPACE, SYSTEM_NAMESPACE].contains(&namespace.as_str()) {
        return Err(Status::bad_request(format!(
            "only the role {VIEW} can be granted in {namespace}, whose accounts have rights in other \
             namespaces: choose another namespace"
        )));
    }
    Ok(())
}

/// Returns whether the role is a ClusterRole or a Role, as the name of that kind. A ClusterRole comes first,
/// so that nobody in the namespace can redefine `view`.
async fn find_role_kind(client: &dyn Client, request: &GrantRequest) -> Result<&'static str> {
    let GrantRequest { namespace, role, .. } = request;

    if find(client, &rbac_target("clusterroles", "", role)).await?.is_some() {
        return Ok("ClusterRole");
    }
    if find(client, &rbac_target("roles", namespace, role)).await?.is_some() {
        return Ok("Role");
    }

    Err(Status::bad_request(format!(
        "there is no role {role:?}: use view, edit, admin, or one from `clusterd ctl get \
         clusterroles,roles -n {namespace}`"
    )))
}

/// Creates the namespace of the grantees' ServiceAccounts if it is missing. Fails if somebody else has
/// created a namespace of that name, because its users could act as every grantee.
async fn ensure_grantees_namespace(client: &dyn Client) -> Result<()> {
    let target = namespace_target(GRANTEES_NAMESPACE);
    if let Some(namespace) = find(client, &target).await? {
        return require_ours(&namespace);
    }

    match create(client, &target, "", json!({"apiVersion": "v1", "kind": "Namespace"})).await {
        // A grant through another master was faster.
        Err(status) if status.is_already_exists() => require_ours(&client.get(&target).await?),
        created => created.map(drop),
    }
}
