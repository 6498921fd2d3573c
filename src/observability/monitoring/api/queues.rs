//! The turns in which queries run, on a master and on a node.
//!
//! Users, the cluster's own rules, and the rules and autoscalers of namespaces never wait for each other.
//! Within each queue, the tenant that has used the least time goes first.

use crate::stdx::budget::{Tenant, Turn, Turns};

#[derive(Clone)]
pub(super) struct Queues {
    pub(super) users: Turns,
    pub(super) cluster_controllers: Turns,
    pub(super) tenant_controllers: Turns,
}

impl Queues {
    pub(super) async fn acquire(&self, tenant: &Tenant, is_for_controller: bool) -> Turn {
        let turns = match (is_for_controller, tenant) {
            (false, _) => &self.users,
            (true, Tenant::System) => &self.cluster_controllers,
            (true, _) => &self.tenant_controllers,
        };
        turns.acquire(tenant).await
    }
}

/// Returns what identifies a tenant in requests to nodes.
pub(super) fn tenant_id(tenant: &Tenant) -> String {
    match tenant {
        Tenant::System => String::new(),
        other => other.to_string(),
    }
}

/// Returns a tenant that stands for the one with this [`tenant_id`] in a node's queues.
pub(super) fn tenant_with_id(id: &str) -> Tenant {
    if id.is_empty() { Tenant::System } else { Tenant::user(id) }
}
