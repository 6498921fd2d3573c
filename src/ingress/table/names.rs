//! The names of the objects and listeners that routes refer to.

use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use crate::model::ownership::naming::Holder;
use crate::reconcile::ObjectKey;

/// The namespace and name of a Service or Secret.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct ObjectName {
    pub(crate) namespace: Arc<str>,
    pub(crate) name: Arc<str>,
}

impl ObjectName {
    pub(crate) fn new(namespace: &str, name: &str) -> Self {
        Self { namespace: namespace.into(), name: name.into() }
    }
}

impl fmt::Display for ObjectName {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}/{}", self.namespace, self.name)
    }
}

/// The object that a [`RouteSet`] was translated from.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct Source {
    pub(crate) kind: &'static str,
    pub(crate) namespace: Arc<str>,
    pub(crate) name: Arc<str>,
}

impl Source {
    pub(crate) fn to_holder(&self) -> Holder {
        Holder::new(self.kind, ObjectKey::new(&*self.namespace, &*self.name))
    }

    pub(crate) fn new(kind: &'static str, namespace: &str, name: &str) -> Self {
        Self { kind, namespace: namespace.into(), name: name.into() }
    }
}

/// What a listener does with its clients. A port for `Https` also serves `Tls` and `Passthrough`, by the
/// server name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) enum Scheme {
    Http,
    Https,
    /// Terminates TLS, and forwards the bytes in it.
    Tls,
    /// Forwards TLS without decrypting it.
    Passthrough,
    Tcp,
    Udp,
}

impl Scheme {
    /// Returns the scheme for which the port is bound. Listeners with the same one can share a port.
    pub(crate) const fn of_socket(self) -> Self {
        match self {
            Self::Tls | Self::Passthrough => Self::Https,
            other => other,
        }
    }

    pub(crate) const fn as_str(self) -> &'static str {
        match self {
            Self::Http => "http",
            Self::Https => "https",
            Self::Tls => "tls",
            Self::Passthrough => "passthrough",
            Self::Tcp => "tcp",
            Self::Udp => "udp",
        }
    }
}

/// A port that serves routes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct Listener {
    /// A Gateway's own address. Connections to it get only the routes of this listener.
    pub(crate) address: Option<IpAddr>,
    pub(crate) port: u16,
    pub(crate) scheme: Scheme,
}

impl Listener {
    pub(crate) const HTTP: Self = Self { address: None, port: 80, scheme: Scheme::Http };
    pub(crate) const HTTPS: Self = Self { address: None, port: 443, scheme: Scheme::Https };
    pub(crate) const PASSTHROUGH: Self = Self { scheme: Scheme::Passthrough, ..Self::HTTPS };

    /// Returns the listener for the name that Traefik's entry point has in k3s.
    pub(crate) fn of_entry_point(name: &str) -> Option<Self> {
        match name {
            "web" => Some(Self::HTTP),
            "websecure" => Some(Self::HTTPS),
            _ => None,
        }
    }
}
