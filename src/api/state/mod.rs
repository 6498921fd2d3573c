//! The state that all requests share ([`Api`]), and the traits through which other components plug in.
//!
//! Handlers depend on this module, never the other way round. A handler that needs state of its own
//! gets it from [`Api::extension`].

mod call;
pub(crate) mod endpoint;
pub(crate) mod max_in_flight;
pub(crate) mod request_metrics;

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use arc_swap::ArcSwap;
use async_trait::async_trait;
use tokio::sync::watch;

pub use self::call::Call;
use self::endpoint::Endpoint;
use self::max_in_flight::Seats;
use self::request_metrics::Figures;
use super::admission::Plugin;
use super::admission::webhook::Webhooks;
use super::authn::Authenticator;
use super::authz::Authorizer;
use super::hooks::{CreateOnly, PostOnly};
use super::kind::Kind;
use super::object_store::Data;
use super::registry::Registry;
use super::resources::Virtual;
use crate::client::node::SharedNodeStreams;
use crate::object::Gvr;
use crate::stdx::clock::SharedClock;
use crate::stdx::limits::START_WAIT;
use crate::stdx::tasks::Tasks;

/// Says whether a part of the process is well, for `/readyz` and `/livez`.
#[async_trait]
pub trait Check: Send + Sync {
    /// Its name in the verbose answer.
    fn name(&self) -> &'static str;
    /// `Err` says what is wrong.
    async fn check(&self) -> Result<(), String>;
    /// Whether `/livez` asks it too: only what a restart would mend.
    fn for_liveness(&self) -> bool {
        false
    }
}

/// Gives a part of `/metrics`, in Prometheus' text form.
pub trait Metrics: Send + Sync {
    /// Appends its lines.
    fn write(&self, out: &mut String);
}

/// Bytes that a path outside of the API answers with, as they are.
#[derive(Clone, Debug)]
pub struct Document {
    /// The media type.
    pub content_type: &'static str,
    /// The content.
    pub bytes: bytes::Bytes,
}

/// What an API server is made of.
pub struct Parts {
    /// The objects.
    pub data: Data,
    /// The served kinds.
    pub kinds: Vec<Kind>,
    /// The resources without objects.
    pub virtuals: Vec<Virtual>,
    /// Who is it?
    pub authenticator: Arc<dyn Authenticator>,
    /// May they? Asked in this order.
    pub authorizers: Vec<Arc<dyn Authorizer>>,
    /// Plug-ins in their order.
    pub admission: Vec<Arc<dyn Plugin>>,
    /// Kinds that are computed, by (group, resource).
    pub create_only: HashMap<(String, String), Arc<dyn CreateOnly>>,
    /// Subresources that are computed, by (group, resource, subresource).
    pub post_only: HashMap<(String, String, String), Arc<dyn PostOnly>>,
    /// Fixed answers, by path (OpenID discovery).
    pub documents: HashMap<String, Document>,
    /// Answers about the machines of the cluster, by path.
    pub endpoints: HashMap<String, Arc<dyn Endpoint>>,
    /// The way to the nodes, for logs, exec and their kin.
    pub nodes: Option<SharedNodeStreams>,
    /// Health.
    pub checks: Vec<Arc<dyn Check>>,
    /// Figures.
    pub metrics: Vec<Arc<dyn Metrics>>,
    /// Time.
    pub clock: SharedClock,
    /// The supervisor.
    pub tasks: Tasks,
}

/// A running API server, shared by all its requests.
pub struct Api {
    /// The objects.
    pub data: Data,
    /// The served kinds; a request keeps what it began with.
    pub registry: ArcSwap<Registry>,
    /// Time.
    pub clock: SharedClock,
    /// The supervisor.
    pub tasks: Tasks,
    pub(super) virtuals: Vec<Virtual>,
    pub(super) authenticator: Arc<dyn Authenticator>,
    pub(super) authorizers: Vec<Arc<dyn Authorizer>>,
    pub(super) admission: Vec<Arc<dyn Plugin>>,
    pub(super) create_only: HashMap<(String, String), Arc<dyn CreateOnly>>,
    pub(super) post_only: HashMap<(String, String, String), Arc<dyn PostOnly>>,
    pub(super) documents: HashMap<String, Document>,
    pub(super) endpoints: HashMap<String, Arc<dyn Endpoint>>,
    pub(super) nodes: Option<SharedNodeStreams>,
    pub(super) checks: Vec<Arc<dyn Check>>,
    pub(super) metrics: Vec<Arc<dyn Metrics>>,
    pub(super) webhooks: Webhooks,
    pub(super) policies: super::admission::policy::Policies,
    pub(super) seats: Seats,
    pub(super) figures: Figures,
    extensions: parking_lot::Mutex<http::Extensions>,
    draining: AtomicBool,
    held: watch::Sender<bool>,
}

impl Api {
    /// Builds the state without starting any task; see [`Api::new`].
    pub(super) fn from_parts(parts: Parts) -> Self {
        Self {
            data: parts.data,
            registry: ArcSwap::from_pointee(Registry::new(parts.kinds)),
            clock: parts.clock,
            tasks: parts.tasks,
            virtuals: parts.virtuals,
            authenticator: parts.authenticator,
            authorizers: parts.authorizers,
            admission: parts.admission,
            create_only: parts.create_only,
            post_only: parts.post_only,
            documents: parts.documents,
            endpoints: parts.endpoints,
            nodes: parts.nodes,
            checks: parts.checks,
            metrics: parts.metrics,
            webhooks: Webhooks::default(),
            policies: Default::default(),
            seats: Seats::default(),
            figures: Figures::default(),
            extensions: parking_lot::Mutex::default(),
            draining: AtomicBool::new(false),
            held: watch::Sender::new(false),
        }
    }

    /// Returns this server's instance of `T`, which is created on first use. Higher modules keep their
    /// caches and connection pools here, so that this module need not know their types.
    pub(super) fn extension<T: Default + Send + Sync + 'static>(&self) -> Arc<T> {
        self.extensions.lock().get_or_insert_default::<Arc<T>>().clone()
    }

    /// Until [`Api::release`], the network is told only about health. For a master that is not
    /// part of its cluster yet: an empty state must not be taken for the cluster's.
    pub fn hold(&self) {
        self.held.send_replace(true);
    }

    /// From now on requests are answered.
    pub fn release(&self) {
        self.held.send_replace(false);
    }

    pub(super) fn endpoint_at(&self, path: &str) -> Option<Arc<dyn Endpoint>> {
        self.endpoints.get(path.trim_end_matches('/')).cloned()
    }

    pub(super) fn is_held(&self) -> bool {
        *self.held.borrow()
    }

    /// Whether the start that is under way ends within [`START_WAIT`].
    pub(super) async fn is_released_soon(&self) -> bool {
        let mut held = self.held.subscribe();
        tokio::time::timeout(START_WAIT, held.wait_for(|held| !held)).await.is_ok()
    }

    /// From now on `/readyz` says no, so that clients go elsewhere before connections end.
    pub fn begin_shutdown(&self) {
        self.draining.store(true, Ordering::Release);
    }

    /// Whether the resource is served, stored or computed.
    pub(super) fn is_served(&self, gvr: &Gvr) -> bool {
        let computed = |one: &Virtual| {
            (one.gvk.0, one.gvk.1, one.resource) == (&*gvr.group, &*gvr.version, &*gvr.resource)
        };
        self.registry.load().resource(gvr).is_some() || self.virtuals.iter().any(computed)
    }

    pub(super) fn is_draining(&self) -> bool {
        self.draining.load(Ordering::Acquire) || self.tasks.stop_token().is_cancelled()
    }
}
