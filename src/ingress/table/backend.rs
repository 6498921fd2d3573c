//! A port of a Service, its current endpoints, and the TLS that a policy requires for it.

use std::collections::BTreeMap;
use std::fmt;
use std::hash::{BuildHasher, RandomState};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock, OnceLock};

use arc_swap::{ArcSwap, Guard};
use parking_lot::Mutex;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;

use super::names::ObjectName;
use crate::model::published_dashboard;
use crate::stdx::budget::Charge;

/// A port of a Service.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) enum ServicePort {
    Number(u16),
    Name(Arc<str>),
    /// The number of a UDP port. The other variants are TCP ports.
    Udp(u16),
}

impl ServicePort {
    /// Returns the protocol as a Service spells it.
    pub(crate) fn protocol(&self) -> &'static str {
        if matches!(self, Self::Udp(_)) { "UDP" } else { "TCP" }
    }
}

impl fmt::Display for ServicePort {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Number(number) | Self::Udp(number) => write!(out, "{number}"),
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
    pub(crate) port_name: Option<String>,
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

    /// Whether this is the Service through which the published dashboard reaches the masters.
    pub(crate) fn is_dashboard(&self) -> bool {
        published_dashboard::has_name(&self.service.namespace, &self.service.name)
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

/// How to connect to a backend whose certificate is verified.
#[derive(Debug)]
pub(crate) struct BackendTls {
    /// Differs between all values, so that no connection is reused under other rules than it was opened.
    pub(crate) id: usize,
    pub(crate) server_name: ServerName<'static>,
    pub(crate) config: ClientConfig,
}

impl BackendTls {
    pub(crate) fn new(server_name: ServerName<'static>, config: ClientConfig) -> Self {
        static NEXT_ID: AtomicUsize = AtomicUsize::new(0);
        Self { id: NEXT_ID.fetch_add(1, Ordering::Relaxed), server_name, config }
    }
}

/// What a BackendTLSPolicy requires.
#[derive(Clone, Debug)]
pub(crate) enum TlsPolicy {
    Verify(Arc<BackendTls>),
    /// Nothing may be sent to the backend.
    Invalid,
}

/// The policy for one port of a Service, or for all that have none of their own.
#[derive(Clone, Debug)]
pub(crate) struct PortPolicy {
    pub(crate) port_name: Option<String>,
    pub(crate) policy: TlsPolicy,
}

/// The policies of all Services. A change needs no translation and no new table.
#[derive(Default)]
pub(crate) struct TlsPolicies {
    by_service: ArcSwap<BTreeMap<ObjectName, Vec<PortPolicy>>>,
    /// How the published dashboard's route verifies the masters. A host reloads when the CAs change.
    pub(crate) of_masters: OnceLock<Arc<BackendTls>>,
}

impl TlsPolicies {
    pub(crate) fn replace(&self, by_service: BTreeMap<ObjectName, Vec<PortPolicy>>) {
        self.by_service.store(Arc::new(by_service));
    }

    pub(crate) fn of(&self, backend: &Backend) -> Option<TlsPolicy> {
        let by_service = self.by_service.load();
        let policies = by_service.get(&backend.service)?;

        let endpoints = backend.endpoints();
        let of_port = policies.iter().find(|it| it.port_name == endpoints.port_name);
        let found = of_port.or_else(|| policies.iter().find(|it| it.port_name.is_none()))?;
        Some(found.policy.clone())
    }
}
