//! What nodes tell a master's diagnosis about their routes, and about their pods' sockets.
//!
//! Nodes answer from the route table that serves requests, and from /proc. They dial nothing. The
//! master decides what its caller may see of an answer.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::SocketAddr;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::interfaces::service::Namespaces;

/// The node service that takes a [`RouteQuery`].
pub(crate) const ROUTE_SERVICE: &str = "routes";
/// The path of [`ROUTE_SERVICE`] that returns a [`Traffic`].
pub(crate) const TRAFFIC_PATH: &str = "/traffic";
/// The path of [`ROUTE_SERVICE`] that returns a [`Table`].
pub(crate) const TABLE_PATH: &str = "/table";

/// The node service that takes a list of pod UIDs, and returns [`PodSockets`].
pub(crate) const SOCKET_SERVICE: &str = "sockets";
/// The most pods whose sockets a node reads for one call.
pub(crate) const SOCKET_PODS_MAX: usize = 128;

/// The sockets of pods, by the pod's UID. A pod whose sockets cannot be read has no entry.
pub(crate) type PodSockets = BTreeMap<String, BTreeSet<Socket>>;

/// A listening TCP socket, or an unconnected UDP socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Socket {
    pub is_udp: bool,
    pub address: SocketAddr,
    /// Whether several clients have given up while they waited for the program to accept their connections.
    #[serde(default)]
    pub is_stuck: bool,
}

impl fmt::Display for Socket {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}{}", self.address, if self.is_udp { "/UDP" } else { "" })
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) struct RouteQuery {
    pub namespaces: Namespaces,
    pub url: Option<Url>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Url {
    pub is_https: bool,
    /// In lower case, without a trailing dot.
    pub host: String,
    pub port: u16,
    pub path: String,
    pub query: Option<String>,
}

/// An Ingress, a Gateway or a route.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct RouteId {
    pub kind: String,
    pub namespace: String,
    pub name: String,
}

/// What differs between the nodes that serve routes.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Traffic {
    /// The number of objects in the node's table.
    pub objects: usize,
    /// The error for each listener's port that is not bound.
    pub unbound: BTreeMap<u16, String>,
    pub failing: Vec<FailingRule>,
    /// The rules whose backend redirects requests to their own URL.
    pub looping: Vec<FailingRule>,
    /// The rules that have answered nothing but 404, apart from server errors.
    pub not_found: Vec<FailingRule>,
}

/// A host and path whose requests keep failing.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct FailingRule {
    pub route: RouteId,
    pub rule: String,
    pub percent: u64,
    /// The seconds since the first and the last failed request.
    pub first_error_age: Option<u64>,
    pub last_error_age: Option<u64>,
    /// Whether the application has failed for a single path, which is not the rule's front page.
    pub is_one_path: bool,
    /// This and the following fields describe the last failed request.
    pub status: u16,
    pub endpoint: Option<SocketAddr>,
    /// Why the ingress got no response. It is `None` if there was one.
    pub failure: Option<String>,
    pub failure_kind: FailureKind,
}

/// The failures of a request for which diagnosis has its own advice.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum FailureKind {
    /// The route's namespace may not connect to the backend's address.
    Confined,
    /// The backend closed the connection, or did not answer with HTTP.
    Dropped,
    /// The backend did not respond in time.
    Timeout,
    #[default]
    #[serde(other)]
    Other,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Table {
    /// Sorted by ID. For a URL, only the objects that have its host.
    pub objects: Vec<Served>,
    pub matched: Option<Matched>,
}

/// What one object has in the table.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Served {
    pub id: RouteId,
    /// The first few hosts and paths.
    pub rules: BTreeSet<String>,
    pub ports: BTreeSet<u16>,
    pub backends: BTreeSet<Backend>,
    pub certificates: Vec<Offer>,
    /// Whether a rule answers 503, because its access control cannot be applied.
    pub is_closed: bool,
    pub warnings: Vec<String>,
    /// It names the object of another namespace.
    pub conflict: Option<String>,
}

/// The rule that takes a GET request for a URL.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Matched {
    /// The object, with only this rule.
    pub served: Served,
    /// `None` unless the ingress terminates TLS, perhaps after its redirect to HTTPS.
    pub has_valid_certificate: Option<bool>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Backend {
    pub namespace: String,
    pub service: String,
    /// A number or a name.
    pub port: String,
    pub protocol: String,
}

/// A TLS Secret that an object offers for a host.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Offer {
    pub host: String,
    pub secret: String,
    pub fault: Option<CertificateFault>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum CertificateFault {
    Missing,
    Invalid(String),
    Expired(Timestamp),
    /// With the first few names that it has.
    OtherNames(Vec<String>),
}

/// Returns the text by which [`Served`] and [`FailingRule`] name a rule.
pub(crate) fn rule_name(host: &str, path: &str) -> String {
    format!("{host}{:.200}", if path.is_empty() { "/" } else { path })
}
