//! Tests the operations on an API server whose authorizer refuses a chosen request.

use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};

use futures::FutureExt;
use serde_json::json;

use super::objects::{GrantObjects, Terms, accounts, create, namespace_target, rbac_target};
use super::*;
use crate::api::authn::{Authenticator, Credentials};
use crate::api::authz::{Authorizer, Decision};
use crate::api::context::Attributes;
use crate::api::object_store::{ObjectStore, decode};
use crate::api::resources;
use crate::api::state::Parts;
use crate::client::fake::flaky::FlakyClient;
use crate::client::{Client, DeleteOptions, ListOptions, Target};
use crate::object::grants::{Issued, Listed, Trust};
use crate::object::{Value, meta};
use crate::stdx::clock::SystemClock;
use crate::stdx::tasks::Tasks;
use crate::store::{Config, Store};

/// Allows as many requests as its counter says, and refuses all later ones.
struct Countdown(AtomicUsize);

#[async_trait]
impl Authenticator for Countdown {
    async fn authenticate(&self, _credentials: &Credentials) -> Result<Option<User>> {
        Ok(None)
    }
}

#[async_trait]
impl Authorizer for Countdown {
    async fn authorize(&self, _attributes: &Attributes) -> Decision {
        let Some(left) = self.0.load(Ordering::SeqCst).checked_sub(1) else {
            return Decision::Deny("refused".to_owned());
        };
        self.0.store(left, Ordering::SeqCst);
        Decision::Allow(String::new())
    }
}

/// A server with the namespace `shop`, in which robin has the role `edit`.
struct Cluster {
    api: Arc<Api>,
    allowed: Arc<Countdown>,
    /// Its token requests fail, because the server has no signing key.
    without_tokens: LocalClient,
    /// Answers token requests itself.
    client: Arc<FlakyClient>,
    _directory: tempfile::TempDir,
}

impl Cluster {
    async fn start() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let tasks = Tasks::new();
        let store = Store::open(Config::new(directory.path()), &tasks).await.unwrap();
        let allowed = Arc::new(Countdown(AtomicUsize::new(usize::MAX)));
        let api = Api::new(Parts {
            data: ObjectStore::new(store),
            kinds: resources::all(),
            virtuals: Vec::new(),
            authenticator: allowed.clone(),
            authorizers: vec![allowed.clone() as Arc<dyn Authorizer>],
            admission: Vec::new(),
            create_only: HashMap::new(),
            post_only: HashMap::new(),
            documents: HashMap::new(),
            endpoints: HashMap::new(),
            nodes: None,
            checks: Vec::new(),
            metrics: Vec::new(),
            clock: SystemClock::shared(),
            tasks,
        });

        let local = LocalClient::new(api.clone(), User::default(), "test");
        create(&local, &namespace_target("shop"), "", json!({})).await.unwrap();
        for role in ["view", "edit", "admin"] {
            create(&local, &rbac_target("clusterroles", "", role), "", json!({})).await.unwrap();
        }

        let client = FlakyClient::new(Arc::new(local.clone()));
        let cluster = Self { api, allowed, without_tokens: local, client, _directory: directory };
        assert!(!cluster.grant(&request("edit")).await.unwrap().replaces_earlier);
        cluster
    }

    async fn grant(&self, request: &GrantRequest) -> Result<Issued> {
        operations::grant(&*self.client, &self.api.data, request).await
    }

    async fn list(&self) -> Vec<Listed> {
        operations::list(&*self.client, "", Detail::WithRoles).await.unwrap().items
    }

    /// Returns the objects of all grants, without their resource versions.
    async fn objects(&self) -> Vec<Value> {
        let mut objects = Vec::new();
        let roles = rbac_target("roles", "", "");
        for target in [Target::all(&accounts(), ""), rbac_target("rolebindings", "", ""), roles] {
            for bytes in self.client.list(&target, &ListOptions::default()).await.unwrap().items {
                let mut object = decode(&bytes).unwrap();
                meta::remove(&mut object, &["metadata", "resourceVersion"]);
                objects.push(object);
            }
        }
        objects
    }
}

fn request(role: &str) -> GrantRequest {
    GrantRequest {
        namespace: "shop".to_owned(),
        name: "robin".to_owned(),
        role: role.to_owned(),
        expiration_seconds: 3600,
        servers: vec!["https://192.0.2.1:6443".to_owned()],
        trust: Some(Trust::default()),
        ..GrantRequest::default()
    }
}

fn robin() -> Grantee {
    Grantee::new("shop", "robin").unwrap()
}

#[tokio::test]
async fn a_renewal_that_fails_at_any_step_changes_nothing() {
    let cluster = Cluster::start().await;
    let before = cluster.objects().await;
    assert_eq!(before.len(), 4);

    let mut steps = 0;
    let issued = loop {
        cluster.allowed.0.store(steps, Ordering::SeqCst);
        let result = cluster.grant(&request("admin")).await;
        cluster.allowed.0.store(usize::MAX, Ordering::SeqCst);

        match result {
            Ok(issued) => break issued,
            Err(status) => assert_eq!(status.code, 403, "{status}"),
        }
        assert_eq!(cluster.objects().await, before, "after {steps} requests");
        steps += 1;
    };

    assert!(steps >= 16 && issued.replaces_earlier, "{steps}");
    assert!(issued.kubeconfig.contains("fake-token"));
    let listed = cluster.list().await.remove(0);
    assert_eq!(listed.role.as_deref(), Some("admin"));
    assert_eq!(listed.expires, issued.expires);
    assert_ne!(listed.uid, meta::uid(&before[0]));
    assert!(!json!(cluster.objects().await).to_string().contains("fake-token"));
    cluster.api.tasks.shutdown().await;
}

#[tokio::test]
async fn a_refused_token_leaves_the_earlier_grant_and_no_new_one() {
    let cluster = Cluster::start().await;
    let before = cluster.objects().await;

    for (name, outcome) in [("robin", "the earlier grant is unchanged"), ("kim", "nothing was")] {
        let request = GrantRequest { name: name.to_owned(), ..request("view") };
        let result = operations::grant(&cluster.without_tokens, &cluster.api.data, &request).await;

        let message = result.err().unwrap().message;
        assert!(message.starts_with(outcome), "{message}");
        assert_eq!(cluster.objects().await, before);
    }
    cluster.api.tasks.shutdown().await;
}

#[tokio::test]
async fn a_grant_that_is_revoked_during_a_failing_renewal_is_not_put_back() {
    let cluster = Cluster::start().await;
    let grantee = robin();
    let owner = cluster.client.get(&namespace_target("shop")).await.unwrap();
    let request = request("view");
    let terms = Terms { request: &request, role_kind: "ClusterRole", owner: &owner };

    let mut objects = GrantObjects::read(&cluster.without_tokens, &grantee).await.unwrap();
    assert!(objects.replace(&terms).await.is_err());
    operations::revoke(&*cluster.client, &grantee, None).await.unwrap();

    assert_eq!(objects.put_back(&cluster.api.data).await.unwrap_err().code, 409);
    assert!(cluster.objects().await.is_empty());
    cluster.api.tasks.shutdown().await;
}

#[tokio::test]
async fn only_the_confirmed_grant_is_replaced_or_revoked() {
    let cluster = Cluster::start().await;
    let replacing = |uid: &str| GrantRequest { replaces: Some(uid.to_owned()), ..request("view") };
    let first = cluster.list().await.remove(0).uid;

    assert_eq!(cluster.grant(&replacing("")).await.err().unwrap().code, 409);
    assert!(cluster.grant(&replacing(&first)).await.is_ok());
    let refusal = operations::revoke(&*cluster.client, &robin(), Some(&first)).await.unwrap_err();
    assert_eq!(refusal.code, 409);

    let second = cluster.list().await.remove(0).uid;
    assert!(operations::revoke(&*cluster.client, &robin(), Some(&second)).await.unwrap().existed);
    assert!(cluster.objects().await.is_empty());
    cluster.api.tasks.shutdown().await;
}

#[tokio::test]
async fn a_bad_request_and_a_dry_run_change_nothing() {
    let cluster = Cluster::start().await;
    let before = cluster.objects().await;

    for (request, text) in [
        (request("typo"), "there is no role"),
        (request(""), "needs a role"),
        (GrantRequest { name: "Robin".to_owned(), ..request("view") }, "invalid name"),
        (GrantRequest { namespace: String::new(), ..request("view") }, "name of a namespace"),
        (GrantRequest { namespace: "kube-system".to_owned(), ..request("edit") }, "only the role"),
        (GrantRequest { expiration_seconds: u64::MAX, ..request("view") }, "3650 days"),
        (GrantRequest { servers: Vec::new(), ..request("view") }, "address of the API"),
    ] {
        let status = cluster.grant(&request).await.err().unwrap();
        assert!(status.code == 400 && status.message.contains(text), "{status}");
    }

    let checked = cluster.grant(&GrantRequest { dry_run: true, ..request("view") }).await.unwrap();
    assert!(checked.replaces_earlier && checked.kubeconfig.is_empty());
    assert_eq!(cluster.objects().await, before);
    cluster.api.tasks.shutdown().await;
}

#[tokio::test]
async fn a_grant_whose_binding_was_deleted_is_listed_without_a_role() {
    let cluster = Cluster::start().await;
    cluster.client.delete(&robin().binding(), &DeleteOptions::default()).await.unwrap();

    assert_eq!(cluster.list().await[0].role, None);
    let other = operations::list(&*cluster.client, "blog", Detail::WithRoles).await.unwrap();
    assert!(other.items.is_empty());
    cluster.api.tasks.shutdown().await;
}

#[tokio::test]
async fn a_change_ends_although_its_request_is_dropped() {
    let cluster = Cluster::start().await;
    let service = GrantService::new(cluster.api.clone());
    let client = cluster.client.clone();
    let user = User::default();

    let change = async move { operations::revoke(&*client, &robin(), None).await };
    assert!(service.run_to_end(&user, change).now_or_never().is_none());

    // The next change waits for the first.
    service.run_to_end(&user, async { Ok(()) }).await.unwrap();
    assert!(cluster.objects().await.is_empty());
    cluster.api.tasks.shutdown().await;
}
