//! Traits that connect the kubelet, the pod network and the API server.
//!
//! They are defined here because of the module layering: `runtime` and `net` may not import each other,
//! and `api` may import neither. `roles` wires the implementations together.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use http::{Request, Response};
use http_body_util::BodyExt;
use http_body_util::combinators::UnsyncBoxBody;
use k8s_openapi::api::core::v1::Pod;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncWrite};

use crate::object::status::Result;
use crate::stdx::net::ip::{Family, HasFamily};

/// Identifies a pod. The UID distinguishes it from a later pod with the same name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct PodRef {
    /// The pod's namespace.
    pub namespace: String,
    /// The pod's name.
    pub name: String,
    /// The pod's UID.
    pub uid: String,
}

/// A mapping from a host port to a pod port (`ports[].hostPort`).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PortMapping {
    /// The host address to bind. `None` is all addresses; `0.0.0.0` and `::` are all of one family.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host_ip: Option<IpAddr>,
    /// The port's protocol: "TCP", "UDP" or "SCTP".
    pub protocol: String,
    /// The port on the node (`hostPort`).
    pub host_port: u16,
    /// The port in the pod (`containerPort`).
    pub pod_port: u16,
}

impl PortMapping {
    /// Returns the address to bind in `family`, which is the unspecified one for all addresses. Returns
    /// `None` if the mapping is only for the other family.
    pub(crate) fn host_ip_in(&self, family: Family) -> Option<IpAddr> {
        let address = self.host_ip.unwrap_or(family.unspecified());
        (address.family() == family).then_some(address)
    }
}

/// Sets up the interface, address and routes of pods, like a CNI plugin. Implemented by `net`.
#[async_trait]
pub trait SandboxNetwork: Send + Sync + 'static {
    /// Connects a pod's network namespace, at the path `netns` (such as `/proc/PID/ns/net`), to the pod
    /// network. Returns the pod's IPs, of which there is at least one.
    ///
    /// The call is idempotent, also after a process restart or with the namespace of a recreated sandbox:
    /// it repairs whatever is missing. A pod keeps its addresses as long as its network namespace is the
    /// same. The host `ports` are forwarded to the pod until it is detached.
    async fn attach(
        &self,
        pod: &PodRef,
        netns: &Path,
        ports: &[PortMapping],
    ) -> anyhow::Result<Vec<IpAddr>>;

    /// Releases all network resources of the pod `uid`. Succeeds if there are none, or if its network
    /// namespace no longer exists.
    async fn detach(&self, uid: &str) -> anyhow::Result<()>;

    /// Returns the UIDs of the attached pods, so that the kubelet can detach deleted ones.
    async fn list(&self) -> Vec<String>;

    /// Receives all pods of the node after each change, and before a new one is attached. Network policies
    /// need their labels and ports. `is_complete` is false until all sources of pods have been read.
    fn set_pods(&self, _pods: Vec<Arc<Pod>>, _is_complete: bool) {}

    /// Waits for what [`Self::attach`] needs to know about a pod, such as its network policies. The
    /// kubelet calls it while it creates the sandbox.
    async fn prepare(&self, _pod: &PodRef) -> anyhow::Result<()> {
        Ok(())
    }

    /// Whether pods must reach nothing outside the cluster, as in a rehearsed restore.
    fn is_confined(&self) -> bool {
        false
    }

    /// Returns why no new pod can be attached, which makes the node NotReady.
    fn not_ready_reason(&self) -> Option<String> {
        None
    }

    /// Waits until the network has become ready or not ready. Only one task may wait.
    async fn readiness_changed(&self) {
        std::future::pending::<()>().await;
    }
}

/// A reference-counted [`SandboxNetwork`].
pub type SharedPodNetwork = Arc<dyn SandboxNetwork>;

/// The streaming body of a kubelet API request or response. It may never end, as with `logs --follow`.
pub type NodeBody = UnsyncBoxBody<Bytes, std::io::Error>;

/// Creates a kubelet API request or response body from an in-memory buffer.
pub fn full_body(bytes: impl Into<Bytes>) -> NodeBody {
    http_body_util::Full::new(bytes.into()).map_err(|never| match never {}).boxed_unsync()
}

/// A bidirectional byte stream over any transport.
pub trait ByteStream: AsyncRead + AsyncWrite + Unpin + Send + 'static {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send + 'static> ByteStream for T {}

/// A connection to a pod or port on a node.
pub type Connection = Box<dyn ByteStream>;

/// Access to the kubelet API of a node: `/containerLogs/NS/POD/CONTAINER`, `/exec/NS/POD/CONTAINER`,
/// `/attach/…`, `/portForward/NS/POD`, `/stats/summary` and `/metrics…`.
///
/// An upgrade request carries the `hyper::upgrade::OnUpgrade` extension from hyper's server. If the
/// response is `101 Switching Protocols`, the implementation takes over that connection and the caller
/// only forwards the response, so a local node needs no extra copy. An implementation for remote nodes
/// joins the two upgraded connections itself.
#[async_trait]
pub trait NodeStreams: Send + Sync + 'static {
    /// Sends a request to the kubelet API of `node`. The caller must already have authorized it.
    async fn call(&self, node: &str, request: Request<NodeBody>) -> Result<Response<NodeBody>>;

    /// Opens a TCP connection from `node`, typically to one of its pods. The default implementation
    /// connects from this machine.
    async fn connect(&self, _node: &str, to: SocketAddr) -> std::io::Result<Connection> {
        connect_directly(to).await
    }
}

/// Opens a TCP connection from this machine.
pub(crate) async fn connect_directly(to: SocketAddr) -> std::io::Result<Connection> {
    Ok(Box::new(crate::stdx::net::connector::dial(to).await?))
}

/// A reference-counted [`NodeStreams`].
pub type SharedNodeStreams = Arc<dyn NodeStreams>;
