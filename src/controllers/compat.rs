//! The released entry points, which have no options: every controller is enabled, and pods have IPv4.

use super::{
    ApiServers, ClientFor, ControllerOptions, DEFAULT_NODE_PREFIX_LENGTH, Entry, Kinds,
    ManagerContext, OptionalControllers, PodCidrPool, Sign, controller_entries, run_with_options,
};
use crate::reconcile::Informers;
use crate::stdx::clock::SharedClock;
use crate::stdx::net::cidr::Cidr;
use crate::stdx::net::ip::DualStack;
use crate::stdx::tasks::Tasks;

pub(super) const ALL_ENABLED: OptionalControllers = OptionalControllers {
    cron_jobs: true,
    local_storage: true,
    load_balancer: true,
    network_policy: true,
    failover_after: None,
};

/// The dependencies of the controllers.
#[derive(Clone)]
pub struct ControllerContext {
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
    /// The cluster CIDR, from which each node gets its pod CIDR.
    pub cluster_cidr: Cidr,
    /// Signs approved CSRs with the cluster CA.
    pub sign: Sign,
}

fn manager_context(context: &ControllerContext) -> ManagerContext {
    let ControllerContext {
        informers,
        client_for,
        clock,
        kinds,
        root_ca,
        servers,
        cluster_cidr,
        sign,
    } = context.clone();
    let pod_cidrs = DualStack::single(PodCidrPool {
        cluster: cluster_cidr.into(),
        node_prefix_length: DEFAULT_NODE_PREFIX_LENGTH,
    });

    ManagerContext { informers, client_for, clock, kinds, root_ca, servers, pod_cidrs, sign }
}

/// Builds all controllers. Their background tasks run under `tasks`.
pub fn all(context: &ControllerContext, tasks: &Tasks) -> Vec<Entry> {
    controller_entries(&manager_context(context), ALL_ENABLED, ControllerOptions::default(), tasks)
}

/// Runs all controllers until `tasks` shut down. The caller is responsible for leader election.
pub fn run(context: &ControllerContext, tasks: &Tasks) {
    let context = manager_context(context);
    run_with_options(&context, ALL_ENABLED, ControllerOptions::default(), tasks);
}
