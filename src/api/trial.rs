//! A private API server that tells how a new cluster would receive an object.
//!
//! It has no listener, controllers or node. Most objects are dry runs, so no Secret reaches the disk, and no
//! webhook or APIService takes effect and makes it open a connection.

use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;

use async_trait::async_trait;
use futures::StreamExt;
use serde_json::json;

use super::authn::{Authenticator, Credentials};
use super::authz::rbac::Rbac;
use super::authz::{Authorizer, Decision};
use super::context::Attributes;
use super::local::LocalClient;
use super::object_store::ObjectStore;
use super::objects::{SharedObjects, StoreObjects};
use super::state::{Api, Parts};
use super::{admission, bootstrap, custom, resources};
use crate::client::{Applied, Client, ListOptions, Target, User, WriteOptions};
use crate::object::status::{Result, Status};
use crate::object::{Gvk, Value, meta};
use crate::stdx::clock::SystemClock;
use crate::stdx::tasks::Tasks;
use crate::store::{self, Store};

const DEFINITIONS: &str = "customresourcedefinitions.apiextensions.k8s.io";
/// The resources that the admission of other objects reads.
const STORED: [&str; 5] = [
    "limitranges",
    "namespaces",
    "priorityclasses.scheduling.k8s.io",
    "runtimeclasses.node.k8s.io",
    "serviceaccounts",
];

/// Only this process can send requests.
struct AllowAll;

#[async_trait]
impl Authenticator for AllowAll {
    async fn authenticate(&self, _credentials: &Credentials) -> Result<Option<User>> {
        Ok(None)
    }
}

#[async_trait]
impl Authorizer for AllowAll {
    async fn authorize(&self, _attributes: &Attributes) -> Decision {
        Decision::Allow(String::new())
    }
}

pub(crate) struct TrialServer {
    api: Arc<Api>,
    client: LocalClient,
}

impl TrialServer {
    /// Starts a server with a new cluster's default objects. It uses `directory` until `tasks` shut down.
    pub(crate) async fn start(
        directory: &Path,
        defaults: &bootstrap::Options,
        tasks: &Tasks,
    ) -> anyhow::Result<Self> {
        // Nothing here has to survive a full disk, and a temporary directory is often small.
        let config = store::Config {
            disk_free_bytes_min: 0,
            ballast_bytes: 0,
            ..store::Config::new(directory)
        };
        let store = Store::open(config, tasks).await?;
        store.leadership().wait_for(|now| now.leader_id.is_some()).await?;

        let objects: SharedObjects = Arc::new(StoreObjects::new(store.clone()));
        let authorizer: Arc<dyn Authorizer> = Arc::new(AllowAll);
        let api = Api::new(Parts {
            data: ObjectStore::new(store),
            kinds: resources::all(),
            virtuals: resources::VIRTUAL.to_vec(),
            authenticator: Arc::new(AllowAll),
            admission: admission::plugins(&objects, &authorizer, &Arc::new(Rbac::load(&objects))),
            authorizers: vec![authorizer],
            create_only: HashMap::new(),
            post_only: HashMap::new(),
            documents: HashMap::new(),
            endpoints: HashMap::new(),
            nodes: None,
            checks: Vec::new(),
            metrics: Vec::new(),
            clock: SystemClock::shared(),
            tasks: tasks.clone(),
        });

        let client = LocalClient::new(api.clone(), bootstrap::apiserver_user(), "trial");
        bootstrap::run(&client, defaults).await?;
        Ok(Self { api, client })
    }

    /// Returns `None` if the kind is not served in this version.
    pub(crate) fn is_namespaced(&self, gvk: &Gvk) -> Option<bool> {
        custom::refresh_registry(&self.api).kind(gvk).map(|kind| kind.namespaced)
    }

    /// Returns a version in which a kind is served.
    pub(crate) fn served_version(&self, group: &str, kind: &str) -> Option<String> {
        let kinds = custom::kinds_for_controllers(&self.api);
        let found = kinds.iter().find(|it| it.gvk.group == group && it.gvk.kind == kind);
        found.map(|it| it.gvk.api_version())
    }

    /// Applies an object of a served kind.
    pub(crate) async fn apply(&self, object: &Value) -> Result<Applied> {
        let target = self.target_of(object)?;
        let resource = target.gvr.group_resource();
        if resource == DEFINITIONS {
            return self.define(&target, object).await;
        }

        let dry_run = !STORED.contains(&resource.as_str());
        let applied = self.client.apply(&target, object, &options(dry_run)).await?;

        // Pods need this account, which a controller would create.
        if resource == "namespaces" {
            let account = json!({"apiVersion": "v1", "kind": "ServiceAccount",
                "metadata": {"namespace": target.name, "name": "default"}});
            self.client.apply(&self.target_of(&account)?, &account, &options(false)).await?;
        }
        Ok(applied)
    }

    fn target_of(&self, object: &Value) -> Result<Target> {
        let registry = custom::refresh_registry(&self.api);
        let kind = meta::gvk(object).and_then(|gvk| registry.kind(&gvk).cloned());
        let kind = kind.ok_or_else(Status::no_such_path)?;

        Ok(Target::object(&kind.gvr(), meta::namespace(object), meta::name(object)))
    }

    /// Stores a definition without its conversion webhook, and waits until its names are settled.
    async fn define(&self, target: &Target, definition: &Value) -> Result<Applied> {
        let mut stored = definition.clone();
        if meta::text(definition, &["spec", "conversion", "strategy"]) == "Webhook" {
            self.client.apply(target, definition, &options(true)).await?;
            meta::remove(&mut stored, &["spec", "conversion"]);
        }
        let applied = self.client.apply(target, &stored, &options(false)).await?;

        let field_selector = format!("metadata.name={}", target.name);
        let selected = ListOptions { field_selector, ..ListOptions::default() };
        let mut changes = self.client.watch(&Target::all(&target.gvr, ""), &selected).await?;
        while changes.next().await.is_some() {
            let current = self.client.get(target).await?;
            if let Some(conflict) = condition(&current, "NamesAccepted", "False") {
                return Err(Status::bad_request(meta::text(conflict, &["message"])));
            }
            if condition(&current, "Established", "True").is_some() {
                return Ok(applied);
            }
        }

        Err(Status::internal("the definition was not established"))
    }
}

fn options(dry_run: bool) -> WriteOptions {
    WriteOptions {
        dry_run,
        field_manager: "trial".to_owned(),
        force: true,
        ..WriteOptions::default()
    }
}

fn condition<'a>(object: &'a Value, name: &str, status: &str) -> Option<&'a Value> {
    let conditions = object["status"]["conditions"].as_array()?;
    conditions.iter().find(|it| it["type"] == name && it["status"] == status)
}
