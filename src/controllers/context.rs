//! What the server hands to the controllers.

use std::sync::Arc;

use super::certificates::Sign;
use super::discovery::Kinds;
use super::kubernetes_service::ApiServers;
use super::node_ipam::PodCidrPool;
use crate::client::SharedClient;
use crate::reconcile::Informers;
use crate::stdx::clock::SharedClock;
use crate::stdx::net::ip::DualStack;

/// Creates a client that is authenticated as the given user.
pub type ClientFor = Arc<dyn Fn(&str) -> SharedClient + Send + Sync>;

/// The dependencies of the controllers.
#[derive(Clone)]
pub struct ManagerContext {
    /// The shared informer factory.
    pub informers: Informers,
    /// Creates each controller's client.
    pub client_for: ClientFor,
    /// The clock for deadlines and object timestamps.
    pub clock: SharedClock,
    /// Discovery, for the controllers that work with objects of any kind.
    pub kinds: Kinds,
    /// The cluster's CA certificate (PEM), published in each namespace.
    pub root_ca: String,
    /// The endpoints of the `kubernetes` Service.
    pub servers: ApiServers,
    /// Where each node gets its pod CIDRs from.
    pub pod_cidrs: DualStack<PodCidrPool>,
    /// Signs approved CSRs with the cluster CA.
    pub sign: Sign,
}
