//! The objects of a grant: a ServiceAccount, and what binds it in the granted namespace.
//!
//! - The account is in [`GRANTEES_NAMESPACE`]. In the granted one, the role `edit` could request its
//!   tokens and impersonate it.
//! - Each grant has a new account, so an older token neither outlives it nor gains its role.
//! - The account is deleted first and created last, so a master that is killed in between gives no access.
//! - An object without our label is never changed or deleted.

use bytes::Bytes;
use serde_json::json;

use crate::api::object_store::{Change, ObjectStore, Outcome, decode};
use crate::api::storage::{self, Companion, CompanionChange};
use crate::client::{Client, DeleteOptions, PatchKind, Target, WriteOptions};
use crate::object::annotations::{ACCESS_EXPIRES, ACCESS_UNCONFINED};
use crate::object::grants::GrantRequest;
use crate::object::selector::is_dns_subdomain;
use crate::object::status::{Result, Status};
use crate::object::well_known::{RBAC_GROUP, RBAC_V1};
use crate::object::{Gvr, Value, meta};
use crate::stdx::budget::GRANTEES_NAMESPACE;
use crate::store::View;

/// Marks the objects of a grant, with the granted namespace as its value.
pub(super) const LABEL: &str = "clusterd.io/access-namespace";

const ROLES_THAT_PUSH: [&str; 2] = ["edit", "admin"];

/// A person or job in one namespace.
pub(super) struct Grantee {
    pub namespace: String,
    pub name: String,
}

impl Grantee {
    pub(super) fn new(namespace: &str, name: &str) -> Result<Self> {
        // A namespace has no dot and a name no colon, so two grants never share an object.
        if namespace.contains('.') || !is_dns_subdomain(namespace) {
            let message = format!("{namespace:?} is not the name of a namespace");
            return Err(Status::bad_request(message));
        }

        let grantee = Self { namespace: namespace.to_owned(), name: name.to_owned() };
        if !is_dns_subdomain(&grantee.account_name()) {
            return Err(Status::bad_request(format!(
                "invalid name {name:?}: use lower-case letters, digits, '-' and '.', as in robin.lee"
            )));
        }
        Ok(grantee)
    }

    pub(super) fn of_account(account: &str) -> Option<Self> {
        let (namespace, name) = account.split_once('.')?;
        Self::new(namespace, name).ok()
    }

    pub(super) fn account_name(&self) -> String {
        format!("{}.{}", self.namespace, self.name)
    }

    pub(super) fn binding(&self) -> Target {
        let name = format!("{GRANTEES_NAMESPACE}:{}", self.name);
        rbac_target("rolebindings", &self.namespace, &name)
    }
}

/// What a grant allows, and for how long.
pub(super) struct Terms<'a> {
    pub request: &'a GrantRequest,
    /// Whether the role is a `ClusterRole` or a `Role`.
    pub role_kind: &'static str,
    /// The granted Namespace, whose deletion ends the grant.
    pub owner: &'a Value,
}

pub(super) struct Token {
    pub secret: String,
    pub expires: String,
}

/// The place of one of a grant's objects.
struct Slot {
    target: Target,
    /// The object that was there before the operation.
    earlier: Option<Value>,
    /// The UID of the object that the operation has left there, or "" for none.
    uid: String,
}

impl Slot {
    async fn read(client: &dyn Client, target: Target) -> Result<Self> {
        let earlier = find(client, &target).await?;
        let uid = earlier.as_ref().map_or("", meta::uid).to_owned();
        Ok(Self { target, earlier, uid })
    }

    fn is_changed(&self) -> bool {
        self.uid != self.earlier.as_ref().map_or("", meta::uid)
    }

    async fn create(&mut self, client: &dyn Client, label: &str, object: Value) -> Result<()> {
        let created = create(client, &self.target, label, object).await?;
        meta::uid(&created).clone_into(&mut self.uid);
        Ok(())
    }

    /// Returns the write that brings back the earlier object. Fails if somebody else has made or deleted one.
    fn reversal(&self, stored: &View) -> Result<Companion> {
        let key = key_of(&self.target);
        let entry = stored.get(&key);
        let object = entry.as_ref().map(|entry| decode(&entry.value)).transpose()?;
        if object.as_ref().map_or("", meta::uid) != self.uid {
            return Err(changed_meanwhile());
        }

        let change = match &self.earlier {
            _ if !self.is_changed() => CompanionChange::Keep,
            Some(earlier) => CompanionChange::Put(earlier.clone()),
            None => CompanionChange::Delete,
        };
        Ok(Companion { key, expected: entry.map_or(0, |entry| entry.mod_revision), change })
    }
}

/// The objects of one grant during an operation.
pub(super) struct GrantObjects<'a> {
    client: &'a dyn Client,
    grantee: &'a Grantee,
    account: Slot,
    binding: Slot,
    push_binding: Slot,
    push_role: Slot,
}

impl<'a> GrantObjects<'a> {
    pub(super) async fn read(client: &'a dyn Client, grantee: &'a Grantee) -> Result<Self> {
        let account = Target::object(&accounts(), GRANTEES_NAMESPACE, &grantee.account_name());
        let push_name = format!("{}:images", grantee.binding().name);
        let push = |resource: &str| rbac_target(resource, &grantee.namespace, &push_name);

        Ok(Self {
            client,
            grantee,
            account: Slot::read(client, account).await?,
            binding: Slot::read(client, grantee.binding()).await?,
            push_binding: Slot::read(client, push("rolebindings")).await?,
            push_role: Slot::read(client, push("roles")).await?,
        })
    }

    fn earlier(&self) -> impl Iterator<Item = &Value> {
        let slots = [&self.account, &self.binding, &self.push_binding, &self.push_role];
        slots.into_iter().filter_map(|slot| slot.earlier.as_ref())
    }

    /// Returns whether any object of the grant existed before the operation.
    pub(super) fn existed(&self) -> bool {
        self.earlier().any(is_ours)
    }

    /// Returns a warning for each object that has one of the grant's names, but is somebody else's.
    pub(super) fn foreign_warnings(&self) -> Vec<String> {
        let foreign = self.earlier().filter(|object| !is_ours(object));
        foreign.map(|object| format!("{}, so it stays", describe_foreign(object))).collect()
    }

    /// Fails unless the grant is the one that the user was shown. The UID "" stands for no grant.
    pub(super) fn require_confirmed(&self, uid: Option<&str>) -> Result<()> {
        let account = self.account.earlier.as_ref().filter(|account| is_ours(account));
        if uid.is_none_or(|uid| uid == account.map_or("", meta::uid)) {
            return Ok(());
        }

        let Grantee { namespace, name } = self.grantee;
        let message = format!(
            "nothing was changed, because somebody has just granted or revoked the access of {name} to \
             the namespace {namespace}: look at the list of grants, and try again"
        );
        Err(Status::failure(409, "Conflict", message))
    }

    /// Fails if an object is somebody else's, or would outlast its deletion.
    pub(super) fn require_replaceable(&self) -> Result<()> {
        for object in self.earlier() {
            require_ours(object)?;

            if let Some(finalizer) = meta::finalizers(object).first() {
                return Err(Status::bad_request(format!(
                    "{} cannot be replaced: remove its finalizer {finalizer}, and try again",
                    describe(object)
                )));
            }
        }
        Ok(())
    }

    /// Deletes the earlier objects that are ours.
    pub(super) async fn delete(&mut self) -> Result<()> {
        let Self { client, account, binding, push_binding, push_role, .. } = self;

        for slot in [account, binding, push_binding, push_role] {
            if slot.earlier.as_ref().is_some_and(is_ours) {
                let uid = Some(slot.uid.clone());
                client.delete(&slot.target, &DeleteOptions { uid, ..Default::default() }).await?;
                slot.uid.clear();
            }
        }
        Ok(())
    }

    /// Deletes the earlier objects, creates the new ones, and returns a token of the new account.
    pub(super) async fn replace(&mut self, terms: &Terms<'_>) -> Result<Token> {
        let GrantRequest { namespace, role, expiration_seconds, .. } = terms.request;
        let client = self.client;
        self.delete().await?;

        let binding = new_binding(self.grantee, terms.role_kind, role);
        self.binding.create(client, namespace, binding).await?;
        if ROLES_THAT_PUSH.contains(&role.as_str()) {
            self.push_role.create(client, namespace, new_push_role()).await?;
            let binding = new_binding(self.grantee, "Role", &self.push_role.target.name);
            self.push_binding.create(client, namespace, binding).await?;
        }
        self.account.create(client, namespace, new_account(terms)).await?;

        // The UIDs keep the next two requests off an account that was made through another master.
        let Slot { target, uid, .. } = &self.account;
        let options = WriteOptions::default();
        let request = json!({
            "apiVersion": "authentication.k8s.io/v1",
            "kind": "TokenRequest",
            "metadata": {"uid": uid},
            "spec": {"expirationSeconds": expiration_seconds},
        });
        let response = client.create(&target.clone().sub("token"), request, &options).await?;
        let expires = meta::text(&response, &["status", "expirationTimestamp"]).to_owned();

        let record = json!({"metadata": {"uid": uid, "annotations": {ACCESS_EXPIRES: expires}}});
        client.patch(target, PatchKind::Merge, record, &options).await?;
        Ok(Token { secret: meta::text(&response, &["status", "token"]).to_owned(), expires })
    }

    /// Takes back what a failed [`Self::replace`] has changed, in one transaction.
    ///
    /// The earlier token is valid only for its account's UID, which no request can choose. So this writes to
    /// the store directly. It writes only what the caller has just deleted, and nothing if somebody else has
    /// revoked or replaced the grant since.
    pub(super) async fn put_back(&self, store: &ObjectStore) -> Result<()> {
        let slots = [&self.account, &self.binding, &self.push_binding, &self.push_role];
        let Some(first) = slots.iter().position(|slot| slot.is_changed()) else { return Ok(()) };

        let stored = store.fresh().await?;
        let reversals = slots.iter().map(|slot| slot.reversal(&stored));
        let mut companions = reversals.collect::<Result<Vec<_>>>()?;
        let Companion { key, expected, .. } = companions.remove(first);

        // Nothing would delete an object in a namespace that has been emptied.
        for name in [self.grantee.namespace.as_str(), GRANTEES_NAMESPACE] {
            let key = key_of(&namespace_target(name));
            let entry = stored.get(&key).ok_or_else(changed_meanwhile)?;
            if meta::is_deleting(&decode(&entry.value)?) {
                return Err(changed_meanwhile());
            }
            let expected = entry.mod_revision;
            companions.push(Companion { key, expected, change: CompanionChange::Keep });
        }

        let change = Change {
            key: &key,
            expected,
            value: slots[first].earlier.as_ref(),
            expires_at_ms: None,
            term: None,
            patient: false,
            companions,
        };
        match store.commit(change).await? {
            Outcome::Stored(_) | Outcome::Removed(_) => Ok(()),
            Outcome::Conflict(_) | Outcome::Taken => Err(changed_meanwhile()),
        }
    }
}

fn changed_meanwhile() -> Status {
    Status::failure(409, "Conflict", "somebody else has changed it or its namespace meanwhile")
}

fn new_binding(grantee: &Grantee, role_kind: &str, role: &str) -> Value {
    json!({
        "apiVersion": RBAC_V1,
        "kind": "RoleBinding",
        "roleRef": {"apiGroup": RBAC_GROUP, "kind": role_kind, "name": role},
        "subjects": [{
            "kind": "ServiceAccount",
            "namespace": GRANTEES_NAMESPACE,
            "name": grantee.account_name(),
        }],
    })
}

fn new_push_role() -> Value {
    json!({
        "apiVersion": RBAC_V1,
        "kind": "Role",
        "rules": [{
            "apiGroups": ["clusterd.io"],
            "resources": ["images"],
            "verbs": ["create", "list", "delete"],
        }],
    })
}

fn new_account(terms: &Terms<'_>) -> Value {
    let mut account = json!({
        "apiVersion": "v1",
        "kind": "ServiceAccount",
        "metadata": {"ownerReferences": [{
            "apiVersion": "v1",
            "kind": "Namespace",
            "name": meta::name(terms.owner),
            "uid": meta::uid(terms.owner),
        }]},
    });

    if terms.request.unconfined {
        meta::set(&mut account, &["metadata", "annotations", ACCESS_UNCONFINED], "true");
    }
    account
}

pub(super) fn accounts() -> Gvr {
    Gvr::new("", "v1", "serviceaccounts")
}

pub(super) fn namespace_target(name: &str) -> Target {
    Target::object(&Gvr::new("", "v1", "namespaces"), "", name)
}

pub(super) fn rbac_target(resource: &str, namespace: &str, name: &str) -> Target {
    Target::object(&Gvr::new(RBAC_GROUP, "v1", resource), namespace, name)
}

fn key_of(target: &Target) -> Bytes {
    let namespace = target.namespace.as_deref().unwrap_or("");
    storage::key(&target.gvr.resource, &target.gvr.group, namespace, &target.name)
}

/// Creates `object` under the name of `target`, with our label.
pub(super) async fn create(
    client: &dyn Client,
    target: &Target,
    label: &str,
    mut object: Value,
) -> Result<Value> {
    meta::set(&mut object, &["metadata", "name"], target.name.as_str());
    meta::set(&mut object, &["metadata", "labels", LABEL], label);

    let collection = Target { name: String::new(), ..target.clone() };
    client.create(&collection, object, &WriteOptions::default()).await
}

pub(super) async fn find(client: &dyn Client, target: &Target) -> Result<Option<Value>> {
    match client.get(target).await {
        Err(status) if status.is_not_found() => Ok(None),
        other => other.map(Some),
    }
}

pub(super) fn require_ours(object: &Value) -> Result<()> {
    if is_ours(object) {
        return Ok(());
    }

    Err(Status::bad_request(format!(
        "{}, which needs that name: delete it if it is unused, and try again",
        describe_foreign(object)
    )))
}

fn is_ours(object: &Value) -> bool {
    meta::labels(object).is_some_and(|labels| labels.contains_key(LABEL))
}

fn describe(object: &Value) -> String {
    let path = format!("{}/{}", meta::namespace(object), meta::name(object));
    format!("the {} {}", meta::text(object, &["kind"]), path.trim_start_matches('/'))
}

fn describe_foreign(object: &Value) -> String {
    format!("{} was not made by `access grant`", describe(object))
}
