//! The `Client` trait, through which all components access API objects, in process or over HTTPS.
//!
//! A controller does not need to know whether it runs next to the API server: both transports go through
//! the same authentication, authorization and admission. `list` and `watch` return the server's
//! serialized bytes, so a caller that needs typed objects decodes them only once.
//!
//! | module | contents |
//! |---|---|
//! | `http` | the client over HTTPS; the in-process one is `api::local` |
//! | `connections`, `servers` | the connection pool, and failover between masters |
//! | `kubeconfig`, `credentials` | kubeconfig files, exec plugins and token files |
//! | `pages` | reading a long list page by page |
//! | `changes` | waiting until some objects have changed |
//! | `watch_cache` | the last known objects on disk, for a start without masters |
//! | `node_feed` | Nodes, Services and EndpointSlices as compressed differences |
//! | `detour` | another way to the API while the usual one does not answer |
//! | `member`, `member_clients` | the credentials and clients of a federation's members |
//! | `error`, `request_metrics` | the errors that callers act on; request counts |
//! | `fake` | an in-memory API server for tests |

pub(crate) mod changes;
mod connections;
pub(crate) mod credentials;
pub(crate) mod detour;
pub(crate) mod error;
#[cfg(test)]
pub(crate) mod fake;
#[cfg(test)]
mod fake_tests;
pub mod http;
pub mod kubeconfig;
pub(crate) mod member;
pub(crate) mod member_clients;
pub(crate) mod node_feed;
pub(crate) mod pages;
pub(crate) mod request_metrics;
pub(crate) mod servers;
pub(crate) mod watch_cache;

use std::collections::BTreeMap;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::BoxStream;

pub(crate) use connections::AGENT_ALPN;
pub use connections::REVISION;

use crate::object::status::{Result, Status};
use crate::object::{Gvr, Value};

/// Identifies the object, subresource or collection that an API request addresses.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Target {
    /// The group, version and resource.
    pub gvr: Gvr,
    /// The namespace, or `None` for cluster-scoped resources and for lists over all namespaces.
    pub namespace: Option<String>,
    /// The object name, or "" for a collection.
    pub name: String,
    /// The subresource, such as "status" or "scale", or "" for the object itself.
    pub subresource: String,
}

impl Target {
    /// Addresses a collection. An empty `namespace` means all namespaces, or a cluster-scoped resource.
    pub fn all(gvr: &Gvr, namespace: &str) -> Self {
        Self::object(gvr, namespace, "")
    }

    /// Addresses one object. `namespace` is "" for cluster-scoped resources.
    pub fn object(gvr: &Gvr, namespace: &str, name: &str) -> Self {
        Self {
            gvr: gvr.clone(),
            namespace: (!namespace.is_empty()).then(|| namespace.to_owned()),
            name: name.to_owned(),
            subresource: String::new(),
        }
    }

    /// Addresses a subresource of this object.
    pub fn sub(mut self, subresource: &str) -> Self {
        self.subresource = subresource.to_owned();
        self
    }
}

/// Options of a list or watch request.
#[derive(Clone, Debug, Default)]
pub struct ListOptions {
    /// A label selector in query string syntax, or "" to match everything.
    pub label_selector: String,
    /// A field selector in query string syntax, or "" to match everything.
    pub field_selector: String,
    /// The `resourceVersion` parameter: "" (most recent), "0" (any) or a revision.
    pub resource_version: String,
    /// The `resourceVersionMatch` parameter: "", "Exact" or "NotOlderThan".
    pub resource_version_match: String,
    /// Maximum number of items per page, or 0 for no limit.
    pub limit: u64,
    /// The continue token from the previous page.
    pub continue_token: String,
    /// For watches: send the existing objects first, followed by a bookmark that marks their end.
    pub send_initial_events: bool,
    /// For watches: send bookmarks.
    pub allow_bookmarks: bool,
    /// For watches: the timeout in seconds, or 0 for the server's default.
    pub timeout_seconds: u64,
}

/// Options of a create, update or patch request.
#[derive(Clone, Debug, Default)]
pub struct WriteOptions {
    /// Validate the request without persisting it.
    pub dry_run: bool,
    /// The manager name to record in `managedFields`.
    pub field_manager: String,
    /// For server-side apply: take ownership of conflicting fields.
    pub force: bool,
    /// The `fieldValidation` parameter: "", "Ignore", "Warn" or "Strict".
    pub field_validation: String,
}

/// How a deletion propagates to dependents.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Propagation {
    /// The owner is deleted at once, and the garbage collector deletes its dependents afterwards.
    Background,
    /// The dependents are deleted before their owner.
    Foreground,
    /// Dependents are orphaned.
    Orphan,
}

/// Options of a delete request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeleteOptions {
    /// The grace period, or `None` for the object's default.
    pub grace_period_seconds: Option<i64>,
    /// The propagation policy, or `None` for the kind's default.
    pub propagation: Option<Propagation>,
    /// Precondition: the object must have this UID.
    pub uid: Option<String>,
    /// Precondition: the object must have this resource version.
    pub resource_version: Option<String>,
    /// Validate the request without deleting anything.
    pub dry_run: bool,
}

/// The supported patch types.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PatchKind {
    /// A JSON patch (`application/json-patch+json`).
    Json,
    /// A JSON merge patch (`application/merge-patch+json`).
    Merge,
    /// A strategic merge patch (`application/strategic-merge-patch+json`).
    Strategic,
    /// A server-side apply patch (`application/apply-patch+yaml`).
    Apply,
}

impl PatchKind {
    /// Returns the `Content-Type` of this patch type.
    pub const fn content_type(self) -> &'static str {
        match self {
            Self::Json => "application/json-patch+json",
            Self::Merge => "application/merge-patch+json",
            Self::Strategic => "application/strategic-merge-patch+json",
            Self::Apply => "application/apply-patch+yaml",
        }
    }
}

/// A page of a list. The items are the stored bytes (canonical JSON, `resourceVersion` filled in).
#[derive(Clone, Debug, Default)]
pub struct List {
    /// The revision at which the list was read.
    pub resource_version: u64,
    /// The token for the next page, or "" on the last page.
    pub continue_token: String,
    /// The objects, as JSON.
    pub items: Vec<Bytes>,
}

/// A watch event. Objects are serialized as JSON.
#[derive(Clone, Debug, PartialEq)]
pub enum WatchEvent {
    /// The object was created or started to match the selectors.
    Added(Bytes),
    /// The object was modified.
    Modified(Bytes),
    /// The object was deleted or stopped matching. Holds its last state, at the revision of the event.
    Deleted(Bytes),
    /// A watch bookmark: all events up to its revision have been sent.
    Bookmark {
        /// The revision from which the watch can be resumed.
        resource_version: u64,
        /// Whether this bookmark ends the initial events (`k8s.io/initial-events-end`).
        initial_events_end: bool,
    },
}

/// A stream of watch events. It ends after an error, such as 410 Gone, or when the watch times out.
pub type Watch = BoxStream<'static, Result<WatchEvent>>;

/// A Kubernetes API client, authenticated as one user.
#[async_trait]
pub trait Client: Send + Sync + 'static {
    /// Reads one object or subresource.
    async fn get(&self, target: &Target) -> Result<Value>;
    /// Reads a page of a collection.
    async fn list(&self, target: &Target, options: &ListOptions) -> Result<List>;
    /// Watches a collection.
    async fn watch(&self, target: &Target, options: &ListOptions) -> Result<Watch>;
    /// Creates an object, or posts to a subresource (binding, eviction, token).
    async fn create(&self, target: &Target, body: Value, options: &WriteOptions) -> Result<Value>;
    /// Replaces an object or subresource.
    async fn update(&self, target: &Target, body: Value, options: &WriteOptions) -> Result<Value>;
    /// Patches an object or subresource.
    async fn patch(
        &self,
        target: &Target,
        kind: PatchKind,
        body: Value,
        options: &WriteOptions,
    ) -> Result<Value>;
    /// Deletes an object. Returns the object if it is still terminating. Otherwise the kind decides
    /// between its last state and a Status.
    async fn delete(&self, target: &Target, options: &DeleteOptions) -> Result<Value>;
    /// Deletes all objects of a collection that match the selectors.
    async fn delete_collection(
        &self,
        target: &Target,
        options: &DeleteOptions,
        list_options: &ListOptions,
    ) -> Result<()>;
    /// Applies an object. A client in the server's process also returns the server's warnings.
    async fn apply(
        &self,
        target: &Target,
        object: &Value,
        options: &WriteOptions,
    ) -> Result<Applied> {
        let object = self.patch(target, PatchKind::Apply, object.clone(), options).await?;
        Ok(Applied { object, warnings: Vec::new() })
    }

    /// Reads from an aggregated API with its own query parameters, such as `metricLabelSelector`. Not
    /// every client supports this.
    async fn get_with_parameters(
        &self,
        _target: &Target,
        _parameters: &[(&str, &str)],
    ) -> Result<Value> {
        Err(Status::no_such_path())
    }
}

/// A reference-counted [`Client`].
pub type SharedClient = Arc<dyn Client>;

/// An object after server-side apply, and the warnings about it.
pub struct Applied {
    /// The object as it is stored, or would be after a dry run.
    pub object: Value,
    /// What a client over HTTP would get in `Warning` headers.
    pub warnings: Vec<String>,
}

/// An authenticated user, like upstream's `user.Info`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct User {
    /// The user name, such as "system:admin".
    pub name: String,
    /// The user's UID, or "" if it has none.
    pub uid: String,
    /// The groups that the user belongs to.
    pub groups: Vec<String>,
    /// Additional attributes, such as `authentication.kubernetes.io/credential-id`.
    pub extra: BTreeMap<String, Vec<String>>,
}
