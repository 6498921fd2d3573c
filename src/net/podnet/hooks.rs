//! What the pod network calls while it attaches and detaches pods. `policy` and `dns` implement it.

use std::fs::File;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use async_trait::async_trait;
use k8s_openapi::api::core::v1::Pod;

use crate::model::network_policy::Protocol;
use crate::stdx::net::ip::DualStack;

/// Enforces NetworkPolicies and confinement for the node's pods.
#[async_trait]
pub(in crate::net) trait PolicyHooks: Send + Sync {
    /// Returns false with `--disable network-policy`, and `None` until that is known.
    fn is_enabled(&self) -> Option<bool>;

    /// Replaces the kubelet's pods.
    fn set_pods(&self, pods: Vec<Arc<Pod>>, is_complete: bool);

    /// Requests a sync after a pod's address was allocated or released.
    fn addresses_changed(&self);

    /// Waits until the caches have the policies and the confinement that a namespace has now. Pods arrive by
    /// another watch, so a pod can arrive before an older policy.
    async fn wait_for_policies(&self, namespace: &str) -> anyhow::Result<()>;

    /// Applies the rules of a new pod, which has its addresses but cannot use them yet. Blocks.
    fn apply_to_new_pod(&self, namespace: &str) -> anyhow::Result<()>;

    /// Whether a namespace is confined, or may be because the namespaces have not been loaded yet.
    fn may_be_confined(&self, namespace: &str) -> bool;

    /// Whether the ingress may connect to `target`, which is no Service's address, for a confined namespace.
    /// `is_routed_here` says whether the kernel would deliver the packets to this host. Blocks.
    fn confinement_allows(
        &self,
        namespace: &str,
        target: SocketAddr,
        protocol: Protocol,
        is_routed_here: bool,
    ) -> bool;
}

/// Gives the pods of stacks Docker's resolver.
pub(in crate::net) trait ResolverHooks: Send + Sync {
    /// Receives all pods of the node.
    fn set_pods(&self, pods: &[Arc<Pod>]);

    /// Sets up the resolver of a pod that wants one. Blocks, and is idempotent.
    fn attach(&self, uid: &str, addresses: DualStack<IpAddr>, netns: File) -> anyhow::Result<()>;

    /// Forgets the pod that had an address.
    fn detach(&self, address: IpAddr);
}
