//! What the masters and the nodes tell each other about floating addresses.
//!
//! The leader (`controllers::floating`) names a few candidates for each address, in [`Assignments`] on
//! their Nodes. The candidates elect the owner among themselves (`net::floating`), and say what came of it
//! in a [`Report`].

mod pool;
mod settings;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use k8s_openapi::api::core::v1::Node;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

pub(crate) use self::pool::AddressRange;
pub(crate) use self::settings::{CONFIG_MAP, NAMESPACE, Settings, SettingsCache};
use crate::reconcile::Object;
use crate::stdx::net::ip::DualStack;

/// On a Node: its [`Assignments`].
pub(crate) const ASSIGNMENTS_ANNOTATION: &str = crate::object::node_identity::FLOATING_ADDRESSES;
/// On a Node: its [`Report`].
pub(crate) const REPORT_ANNOTATION: &str = "clusterd.io/floating-addresses-status";
/// On a Gateway: its [`GatewayGrant`].
pub(crate) const GATEWAY_ANNOTATION: &str = "clusterd.io/floating-address";
/// On the API's EndpointSlice: the addresses of the API and the ingress, separated by commas. Like a node's
/// address, they have ports that no Service may take.
pub(crate) const RESERVED_ANNOTATION: &str = "clusterd.io/reserved-addresses";
/// The `controllerName` of our GatewayClasses.
pub(crate) const GATEWAY_CONTROLLER: &str = "clusterd.io/gateway";

pub(crate) const KUBE_VIP_REQUEST: &str = "kube-vip.io/loadbalancerIPs";
/// The annotations that stand for a Service's `spec.loadBalancerIP`.
pub(crate) const ADDRESS_REQUESTS: [&str; 3] =
    ["metallb.io/loadBalancerIPs", "metallb.universe.tf/loadBalancerIPs", KUBE_VIP_REQUEST];
/// The annotations by which Services agree to share an address.
pub(crate) const SHARING_KEYS: [&str; 3] = [
    "clusterd.io/allow-shared-ip",
    "metallb.io/allow-shared-ip",
    "metallb.universe.tf/allow-shared-ip",
];
/// On a GatewayClass: addresses for its Gateways that the user routes to the nodes. They do not float.
pub(crate) const CLASS_POOL_ANNOTATION: &str = "clusterd.io/address-pool";

/// The number of addresses that can be allocated from the pool. Each causes broadcasts on the network.
pub(crate) const POOL_ADDRESSES_MAX: usize = 256;

/// The UDP port on which masters with a hook elect the owner of the API's address.
pub(crate) const API_ELECTION_PORT: u16 = 8473;
/// The same for nodes, and all other addresses.
pub(crate) const NODE_ELECTION_PORT: u16 = 8474;

/// The version of the JSON documents. A document of another version is ignored.
const VERSION: u32 = 1;

#[derive(Serialize, Deserialize)]
struct Versioned<T> {
    version: u32,
    #[serde(flatten)]
    content: T,
}

pub(crate) fn encode(content: &impl Serialize) -> String {
    serde_json::to_string(&Versioned { version: VERSION, content }).unwrap_or_default()
}

fn decode<T: DeserializeOwned>(text: &str) -> Option<T> {
    let document: Versioned<T> = serde_json::from_str(text).ok()?;
    (document.version == VERSION).then_some(document.content)
}

/// Returns a hash that is the same in every release (FNV-1a).
pub(crate) fn stable_hash(text: &str) -> u32 {
    text.bytes().fold(0x811c_9dc5, |hash, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193))
}

/// What serves an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Purpose {
    Api,
    /// Ingresses and Gateways.
    Ingress,
    Service,
}

/// Makes a host a candidate for an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Assignment {
    pub(crate) address: IpAddr,
    pub(crate) purpose: Purpose,
    /// Of equally fit candidates, the one with the lowest rank takes a free address.
    pub(crate) rank: u8,
    /// Grows when the candidates change. It tells a host that is cut off from the masters that it is.
    pub(crate) epoch: u32,
}

/// The addresses for which a host is a candidate.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Assignments {
    /// Tells this cluster from another on the same network.
    pub(crate) cluster: u32,
    pub(crate) addresses: Vec<Assignment>,
    /// `None` in what release 0.2.0 has stored, until the leader writes it again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) contacts: Option<Contacts>,
}

/// How a candidate reaches the others without a broadcast.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Contacts {
    /// A random ID that is known only inside the cluster. The hellos are signed with it.
    pub(crate) realm: String,
    /// For each floating address, the other candidates' own addresses.
    pub(crate) others: BTreeMap<IpAddr, BTreeSet<IpAddr>>,
}

impl Assignments {
    pub(crate) fn of(node: &Node) -> Self {
        node.annotation(ASSIGNMENTS_ANNOTATION).and_then(decode).unwrap_or_default()
    }

    pub(crate) fn get(&self, address: IpAddr) -> Option<&Assignment> {
        self.addresses.iter().find(|assignment| assignment.address == address)
    }
}

/// Why a host cannot have an address, or not alone.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(tag = "reason")]
pub(crate) enum Problem {
    #[error(
        "it is outside every Ethernet network of the host (see `ip address`): choose an unused \
         address in the hosts' subnet, or set --floating-address-hook if a provider routes it"
    )]
    NoNetwork,
    #[error("it is the network or broadcast address of {network}: choose another address")]
    NotUnicast { network: String },
    #[error(
        "it is already configured on the host's interface {link}: choose an unused address, or \
         remove it there"
    )]
    Configured { link: String },
    #[error(
        "it is already in use by the machine with the MAC address {mac}: choose an unused address, \
         outside the DHCP range"
    )]
    InUse { mac: String },
    #[error("{message}")]
    Failed { message: String },
}

impl Problem {
    /// Whether another host may be able to take the address all the same.
    pub(crate) fn is_local(&self) -> bool {
        matches!(self, Self::NoNetwork | Self::Failed { .. })
    }
}

/// What a host does with the addresses for which it is a candidate.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Report {
    pub(crate) owned: BTreeSet<IpAddr>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) problems: BTreeMap<IpAddr, Problem>,
}

impl Report {
    pub(crate) fn of(node: &Node) -> Self {
        node.annotation(REPORT_ANNOTATION).and_then(decode).unwrap_or_default()
    }
}

/// What the leader has decided about a Gateway's address.
///
/// Its annotation is the addresses, `shared`, or the tag `refused: ` and a text that is only shown. That is a
/// stored format, which the nodes of the previous release read too.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum GatewayGrant {
    /// It named no address, and has these from the pool.
    Address(DualStack<IpAddr>),
    /// It named the ingress's address, which it shares with Ingresses and other Gateways.
    Shared,
    /// It has no address, for this reason.
    Refused(String),
}

impl GatewayGrant {
    pub(crate) fn of(gateway: &impl Object) -> Option<Self> {
        let text = gateway.annotation(GATEWAY_ANNOTATION)?;
        match text.strip_prefix("refused: ") {
            Some(reason) => Some(Self::Refused(reason.to_owned())),
            None if text == "shared" => Some(Self::Shared),
            None => text.parse().ok().map(Self::Address),
        }
    }

    pub(crate) fn to_annotation(&self) -> String {
        match self {
            Self::Address(address) => address.to_string(),
            Self::Shared => "shared".to_owned(),
            Self::Refused(reason) => format!("refused: {reason}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gateways_grant_keeps_its_stored_form() {
        let grants = [
            ("10.0.0.9", GatewayGrant::Address("10.0.0.9".parse().unwrap())),
            ("shared", GatewayGrant::Shared),
            ("refused: shared", GatewayGrant::Refused("shared".to_owned())),
        ];
        for (stored, grant) in grants {
            let mut object = Node::default();
            object.metadata.annotations =
                Some([(GATEWAY_ANNOTATION.to_owned(), stored.to_owned())].into());

            assert_eq!(grant.to_annotation(), stored);
            assert_eq!(GatewayGrant::of(&object), Some(grant));
        }
    }

    #[test]
    fn documents_round_trip_and_other_versions_are_ignored() {
        let address = IpAddr::from([10, 0, 0, 9]);
        let problem = Problem::InUse { mac: "02:00:00:00:00:01".to_owned() };
        let report = Report { owned: [address].into(), problems: [(address, problem)].into() };
        assert_eq!(decode(&encode(&report)), Some(report));

        let stored = r#"{"version":1,"api":["10.0.0.9"],"pool":["10.0.0.20-10.0.0.29"]}"#;
        let settings: Settings = decode(stored).unwrap();
        assert!(settings.api.contains(&address) && settings.is_in_pool([10, 0, 0, 29].into()));
        assert_eq!(decode::<Settings>(&stored.replace(":1,", ":2,")), None);
    }
}
