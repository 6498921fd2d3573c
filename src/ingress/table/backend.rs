//! A port of a Service, and its current endpoints.

use std::fmt;
use std::hash::{BuildHasher, RandomState};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock};

use arc_swap::{ArcSwap, Guard};
use parking_lot::Mutex;

use super::names::ObjectName;
use crate::stdx::budget::Charge;

/// A port of a Service.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) enum ServicePort {
    Number(u16),
    Name(Arc<str>),
}

impl fmt::Display for ServicePort {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Number(number) => write!(out, "{number}"),
            Self::Name(name) => out.write_str(name),
        }
    }
}

/// Where the requests for a port of a Service go.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Endpoints {
    /// Whether the Service and its port exist.
    pub(crate) service_exists: bool,
    /// The ready endpoints, sorted. If there are none, the terminating ones that still serve.
    pub(crate) addresses: Vec<SocketAddr>,
    /// The cluster IP and port.
    pub(crate) cluster_address: Option<SocketAddr>,
    pub(crate) app_protocol: Option<String>,
    /// The host name of an ExternalName Service.
    pub(crate) external_name: Option<String>,
    /// Whether the addresses may be other than those of pods in the Service's namespace. Connections to
    /// them must obey network policies and the host's firewall.
    pub(crate) is_chosen_by_tenant: bool,
}

/// Stands for a namespace where requests compare and copy it. Tenants cannot predict it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct NamespaceId(u64);

impl NamespaceId {
    pub(crate) fn of(namespace: &str) -> Self {
        static HASHER: LazyLock<RandomState> = LazyLock::new(RandomState::new);
        Self(HASHER.hash_one(namespace))
    }
}

/// A port of a Service, shared by all routes to it.
#[derive(Debug)]
pub(crate) struct Backend {
    pub(crate) service: ObjectName,
    pub(crate) port: ServicePort,
    pub(crate) namespace_id: NamespaceId,
    endpoints: ArcSwap<Endpoints>,
    next_index: AtomicUsize,
    /// For the endpoints beyond those that are part of a backend's own cost.
    pub(super) charge: Mutex<Option<Box<Charge>>>,
}

impl Backend {
    /// Creates a backend without endpoints.
    pub(super) fn new(service: ObjectName, port: ServicePort) -> Self {
        Self {
            namespace_id: NamespaceId::of(&service.namespace),
            service,
            port,
            endpoints: ArcSwap::default(),
            next_index: AtomicUsize::new(0),
            charge: Mutex::default(),
        }
    }

    pub(crate) fn endpoints(&self) -> Guard<Arc<Endpoints>> {
        self.endpoints.load()
    }

    pub(crate) fn set_endpoints(&self, endpoints: Endpoints) {
        if **self.endpoints() != endpoints {
            self.endpoints.store(Arc::new(endpoints));
        }
    }

    /// Advances the round-robin counter.
    pub(crate) fn next_index(&self) -> usize {
        self.next_index.fetch_add(1, Ordering::Relaxed)
    }
}
