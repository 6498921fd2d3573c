//! The objects of a grant: a ServiceAccount, and what binds it in the granted namespace.
//!
//! - The account is in [`GRANTEES_NAMESPACE`]. In the granted one, the role `edit` could request its
//!   tokens and impersonate it.
//! - Each grant has a new account, so an older token neither outlives it nor gains its role.
//! - The account is deleted first and created last, so an interrupted command gives no access.
//! - An object without our label is never changed or deleted.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use serde_json::json;

use crate::cli::ctl::output::notice;
use crate::cli::ctl::session::Session;
use crate::client::{Client, DeleteOptions, ListOptions, PatchKind, Target, WriteOptions};
use crate::object::annotations::{ACCESS_EXPIRES, ACCESS_UNCONFINED};
use crate::object::selector::is_dns_subdomain;
use crate::object::well_known::{RBAC_GROUP, RBAC_V1};
use crate::object::{Gvr, Value, meta};
use crate::stdx::budget::GRANTEES_NAMESPACE;

/// Marks the objects that this command made, with the granted namespace as its value.
const LABEL: &str = "clusterd.io/access-namespace";

const ROLES_THAT_PUSH: [&str; 2] = ["edit", "admin"];

/// A person or job in one namespace.
pub(super) struct Grantee<'a> {
    client: &'a dyn Client,
    namespace: &'a str,
    account: Target,
    binding: Target,
    push_binding: Target,
    push_role: Target,
}

/// What a grant allows, and for how long.
pub(super) struct Terms<'a> {
    pub role: &'a str,
    /// The result of [`Grantee::check`].
    pub role_kind: &'static str,
    pub lifetime: Duration,
    /// Whether the grantee may write even while the namespace is not confined.
    pub unconfined: bool,
}

/// The result of granting.
pub(super) struct Issued {
    pub token: String,
    pub expires: String,
    pub replaces_earlier: bool,
}

/// A grant as it is stored.
pub(super) struct Listed {
    pub namespace: String,
    pub name: String,
    /// The granted role, or `None` if the binding was deleted.
    pub role: Option<String>,
    pub expires: String,
}

impl<'a> Grantee<'a> {
    pub(super) fn new(client: &'a dyn Client, namespace: &'a str, name: &str) -> Result<Self> {
        // A namespace has no dot and a name no colon, so two grants never share an object.
        let account = format!("{namespace}.{name}");
        let binding = format!("{GRANTEES_NAMESPACE}:{name}");
        let push = format!("{binding}:images");
        ensure!(!namespace.contains('.'), "{namespace:?} is not the name of a namespace");
        ensure!(
            is_dns_subdomain(&account),
            "invalid name {name:?}: use lower-case letters, digits, '-' and '.', as in robin.lee"
        );

        let accounts = Gvr::new("", "v1", "serviceaccounts");
        Ok(Self {
            client,
            namespace,
            account: Target::object(&accounts, GRANTEES_NAMESPACE, &account),
            binding: rbac_target("rolebindings", namespace, &binding),
            push_binding: rbac_target("rolebindings", namespace, &push),
            push_role: rbac_target("roles", namespace, &push),
        })
    }

    /// Returns the grant's objects in the order of their deletion.
    fn targets(&self) -> [&Target; 4] {
        [&self.account, &self.binding, &self.push_binding, &self.push_role]
    }

    /// Fails if the role is missing, or if a name of the grant's objects is taken. Returns the role's kind.
    pub(super) async fn check(&self, role: &str) -> Result<&'static str> {
        let role_kind = self.find_role_kind(role).await?;
        for target in self.targets() {
            exists_as_ours(self.client, target).await?;
        }
        Ok(role_kind)
    }

    /// Replaces any earlier grant. `owner` is the granted Namespace, whose deletion ends the grant.
    pub(super) async fn grant(&self, owner: &Value, terms: &Terms<'_>) -> Result<Issued> {
        ensure_grantees_namespace(self.client).await?;

        let replaces_earlier = self.revoke().await?;
        let issuing = async {
            self.bind(&self.binding, terms.role_kind, terms.role).await?;
            if ROLES_THAT_PUSH.contains(&terms.role) {
                self.allow_pushing().await?;
            }
            self.create_account(owner, terms).await
        };
        let response = issuing.await.context("the grant is incomplete, and gives no access")?;

        Ok(Issued {
            token: meta::text(&response, &["status", "token"]).to_owned(),
            expires: expiry(&response).to_owned(),
            replaces_earlier,
        })
    }

    /// Deletes the grant's objects, and returns whether there were any.
    pub(super) async fn revoke(&self) -> Result<bool> {
        let mut existed = false;

        for target in self.targets() {
            let Some(object) = find(self.client, target).await? else { continue };
            if !is_ours(&object) {
                notice!("Warning: {}, so it stays", describe_foreign(&object));
                continue;
            }

            let uid = Some(meta::uid(&object).to_owned());
            self.client.delete(target, &DeleteOptions { uid, ..DeleteOptions::default() }).await?;
            existed = true;
        }
        Ok(existed)
    }

    /// Returns whether `role` names a ClusterRole or a Role, as the name of that kind. A ClusterRole comes
    /// first, so that nobody in the namespace can redefine `view`.
    async fn find_role_kind(&self, role: &str) -> Result<&'static str> {
        if find(self.client, &rbac_target("clusterroles", "", role)).await?.is_some() {
            return Ok("ClusterRole");
        }
        if find(self.client, &rbac_target("roles", self.namespace, role)).await?.is_some() {
            return Ok("Role");
        }

        bail!(
            "there is no role {role:?}: use view, edit, admin, or one from `clusterd ctl get \
             clusterroles,roles -n {}`",
            self.namespace
        )
    }

    async fn bind(&self, binding: &Target, role_kind: &str, role: &str) -> Result<()> {
        let object = json!({
            "apiVersion": RBAC_V1,
            "kind": "RoleBinding",
            "roleRef": {"apiGroup": RBAC_GROUP, "kind": role_kind, "name": role},
            "subjects": [{
                "kind": "ServiceAccount",
                "namespace": GRANTEES_NAMESPACE,
                "name": self.account.name,
            }],
        });
        create(self.client, binding, self.namespace, object).await
    }

    async fn allow_pushing(&self) -> Result<()> {
        let role = json!({
            "apiVersion": RBAC_V1,
            "kind": "Role",
            "rules": [{
                "apiGroups": ["clusterd.io"],
                "resources": ["images"],
                "verbs": ["create", "list", "delete"],
            }],
        });
        create(self.client, &self.push_role, self.namespace, role).await?;

        self.bind(&self.push_binding, "Role", &self.push_role.name).await
    }

    /// Creates the ServiceAccount, requests a token for it, and returns the server's TokenRequest.
    async fn create_account(&self, owner: &Value, terms: &Terms<'_>) -> Result<Value> {
        let mut account = json!({
            "apiVersion": "v1",
            "kind": "ServiceAccount",
            "metadata": {"ownerReferences": [{
                "apiVersion": "v1",
                "kind": "Namespace",
                "name": meta::name(owner),
                "uid": meta::uid(owner),
            }]},
        });
        if terms.unconfined {
            meta::set(&mut account, &["metadata", "annotations", ACCESS_UNCONFINED], "true");
        }
        create(self.client, &self.account, self.namespace, account).await?;

        let options = WriteOptions::default();
        let request = json!({
            "apiVersion": "authentication.k8s.io/v1",
            "kind": "TokenRequest",
            "spec": {"expirationSeconds": terms.lifetime.as_secs()},
        });
        let token = self.account.clone().sub("token");
        let response = self.client.create(&token, request, &options).await?;

        let record = json!({"metadata": {"annotations": {ACCESS_EXPIRES: expiry(&response)}}});
        self.client.patch(&self.account, PatchKind::Merge, record, &options).await?;
        Ok(response)
    }
}

/// Returns the grants of one namespace, or of all.
pub(super) async fn list(session: &Session, namespace: Option<&str>) -> Result<Vec<Listed>> {
    let label_selector = namespace.map_or_else(|| LABEL.to_owned(), |it| format!("{LABEL}={it}"));
    let options = ListOptions { label_selector, ..ListOptions::default() };
    let kind = session.kind("serviceaccounts").await?;
    let target = session.target(kind, GRANTEES_NAMESPACE, "");
    let (accounts, _) = session.list(kind, &target, &options).await?;

    let mut grants = Vec::new();
    for account in &accounts {
        let Some((namespace, name)) = meta::name(account).split_once('.') else { continue };
        let grantee = Grantee::new(&session.http, namespace, name)?;
        let binding = find(&session.http, &grantee.binding).await?;

        grants.push(Listed {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            role: binding.map(|binding| meta::text(&binding, &["roleRef", "name"]).to_owned()),
            expires: meta::text(account, &["metadata", "annotations", ACCESS_EXPIRES]).to_owned(),
        });
    }
    Ok(grants)
}

pub(super) fn namespace_target(name: &str) -> Target {
    Target::object(&Gvr::new("", "v1", "namespaces"), "", name)
}

fn rbac_target(resource: &str, namespace: &str, name: &str) -> Target {
    Target::object(&Gvr::new(RBAC_GROUP, "v1", resource), namespace, name)
}

fn expiry(token_request: &Value) -> &str {
    meta::text(token_request, &["status", "expirationTimestamp"])
}

/// Creates the namespace of the grantees' ServiceAccounts if it is missing. Fails if somebody else has
/// created a namespace of that name, because its users could act as every grantee.
async fn ensure_grantees_namespace(client: &dyn Client) -> Result<()> {
    let target = namespace_target(GRANTEES_NAMESPACE);
    if exists_as_ours(client, &target).await? {
        return Ok(());
    }

    let created =
        create(client, &target, "", json!({"apiVersion": "v1", "kind": "Namespace"})).await;
    // Another grant may have been faster.
    if created.is_err() && exists_as_ours(client, &target).await? {
        return Ok(());
    }
    created
}

/// Creates `object` under the name of `target`, with our label.
async fn create(
    client: &dyn Client,
    target: &Target,
    label: &str,
    mut object: Value,
) -> Result<()> {
    meta::set(&mut object, &["metadata", "name"], target.name.as_str());
    meta::set(&mut object, &["metadata", "labels", LABEL], label);

    let collection = Target { name: String::new(), ..target.clone() };
    client.create(&collection, object, &WriteOptions::default()).await?;
    Ok(())
}

pub(super) async fn find(client: &dyn Client, target: &Target) -> Result<Option<Value>> {
    match client.get(target).await {
        Err(status) if status.is_not_found() => Ok(None),
        other => Ok(Some(other?)),
    }
}

/// Returns whether the object exists, and fails if it is somebody else's.
async fn exists_as_ours(client: &dyn Client, target: &Target) -> Result<bool> {
    let Some(object) = find(client, target).await? else { return Ok(false) };

    ensure!(
        is_ours(&object),
        "{}, which needs that name: delete it if it is unused, and try again",
        describe_foreign(&object)
    );
    Ok(true)
}

fn is_ours(object: &Value) -> bool {
    meta::labels(object).is_some_and(|labels| labels.contains_key(LABEL))
}

fn describe_foreign(object: &Value) -> String {
    let kind = meta::text(object, &["kind"]);
    let path = format!("{}/{}", meta::namespace(object), meta::name(object));
    format!("the {kind} {} was not made by `access grant`", path.trim_start_matches('/'))
}
