//! The static layout of the tables `ip clusterd` and `ip6 clusterd`: their sets, base chains and endpoint
//! selection chains.
//!
//! A Service is one element of a verdict map, and each endpoint is one element of another map.
//! Dispatch is one lookup for any number of Services, and an endpoint change updates two elements.
//! There is one chain per endpoint count, not per Service.
//!
//! ```text
//! services   address . protocol . port        -> goto pick-K
//! nodeports            protocol . port        -> goto node-K       (any address of this host)
//! pick-K     numgen random mod K -> slot
//! endpoints  address . protocol . port . slot -> address . port    -> dnat
//! ```
//!
//! With `externalTrafficPolicy: Local`, the local endpoints are listed again in a separate slot range
//! and the chain is `pick-K-local-L`. Each CIDR of `loadBalancerSourceRanges` is an element of
//! `allowed`. A `hostPort` is a node port, or an address and port, with one endpoint. Each node serves
//! cluster DNS itself; while its process is down, the chain `pick-K-local-1-spare` fails over to other nodes.
//!
//! The port 0 stands for all ports of a cluster IP, which are forwarded unchanged (see `all_ports`).
//!
//! ClientIP session affinity is described in `affinity`, and the additions of IPVS mode in `ipvs`.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr};
use std::str::FromStr;

use super::registers::KeyRegisters;
use super::{affinity, all_ports, ipvs};
use crate::net::nft::{DataType, Expr, Hook, SetSpec, SetValue, Transaction, Verdict, register};
use crate::net::podnet::links::{NODE_LINK, POD_LINK_PREFIX};
use crate::net::{DNS_PORT, DNS_SERVER_PORT};
use crate::stdx::net::ip::{Family, HasFamily, IpCidr};

pub(crate) use crate::net::conntrack::SERVICE_MARK;

/// Increment this when the sets, chains or rules below change, so that an upgrade replaces the table.
const LAYOUT_VERSION: u32 = 7;
/// Maximum number of session affinity entries. Further clients are served without affinity.
const AFFINITY_ENTRIES_MAX: u32 = 262_144;
/// The index in the `endpoints` map at which a Service's node-local endpoints start, for
/// `externalTrafficPolicy: Local`.
pub const LOCAL_SLOTS: u32 = 1 << 24;
/// The name prefix of the VXLAN and WireGuard links.
pub(crate) const TUNNEL_LINK_PREFIX: &str = "clusterd-";
/// The mark of the packets that `net::firewall` has refused. It is a whole value, because other programs use
/// all single bits.
pub(crate) const CLOSED_MARK: u32 = 0x636c_6f73;

use DataType::{Address, Number, Port, Protocol};

/// The definitions of the proxy's nftables sets and maps, in the order of the [`Set`] variants.
pub const SETS: [SetSpec; 10] = [
    nft_set_spec("services", &[Address, Protocol, Port], SetValue::Verdict),
    nft_set_spec("nodeports", &[Protocol, Port], SetValue::Verdict),
    nft_set_spec("endpoints", &[Address, Protocol, Port, Number], SetValue::Data(&[Address, Port])),
    nft_set_spec("sticky", &[Address, Protocol, Port, Address, Port], SetValue::None),
    nft_set_spec("hairpin", &[Address, Address], SetValue::None),
    nft_set_spec("remote", &[Address, Protocol, Port], SetValue::None),
    nft_set_spec("refused", &[Address, Protocol, Port], SetValue::None),
    nft_set_spec("refused-nodeports", &[Protocol, Port], SetValue::None),
    nft_set_spec("allowed", &[Address, Protocol, Port, Address, Number], SetValue::None),
    SetSpec {
        name: affinity::MAP,
        key: &[Address, Protocol, Port, Address],
        value: SetValue::Data(&[Address, Port]),
        dynamic: Some(AFFINITY_ENTRIES_MAX),
    },
];

const fn nft_set_spec(name: &'static str, key: &'static [DataType], value: SetValue) -> SetSpec {
    SetSpec { name, key, value, dynamic: None }
}

/// The sets whose elements the proxy manages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Set {
    /// Maps a Service address, protocol and port to its endpoint selection chain.
    Services,
    /// Maps a node port to its endpoint selection chain.
    NodePorts,
    /// Maps a Service address, protocol, port and endpoint index (slot) to the endpoint's address and
    /// port.
    Endpoints,
    /// The current endpoints of Services with session affinity.
    Sticky,
    /// Local endpoints, which need masquerading when they reach themselves through a Service.
    Hairpin,
    /// Endpoints that are not on this node.
    Remote,
    /// Service addresses without endpoints. Connections to them are rejected.
    Refused,
    /// Node ports without endpoints. Connections to them are rejected.
    RefusedNodePorts,
    /// The client CIDRs from `loadBalancerSourceRanges`.
    Allowed,
}

impl Set {
    /// All managed sets, in the order of [`SETS`].
    pub const ALL: [Self; 9] = [
        Self::Services,
        Self::NodePorts,
        Self::Endpoints,
        Self::Sticky,
        Self::Hairpin,
        Self::Remote,
        Self::Refused,
        Self::RefusedNodePorts,
        Self::Allowed,
    ];

    /// Returns the nftables name of the set.
    pub fn name(self) -> &'static str {
        SETS[self as usize].name
    }
}

/// What the static rules of one family's table depend on.
#[derive(Clone, Copy, Debug)]
pub(super) struct Layout {
    pub(super) cluster: IpCidr,
    pub(super) service: IpCidr,
    /// In IPVS mode, the local address through which packets are routed to IPVS.
    pub(super) ipvs_placeholder: Option<IpAddr>,
    /// Whether all pod traffic that leaves the cluster CIDR gets the node's address.
    pub(super) masquerades_egress: bool,
    pub(super) has_cni: bool,
    pub(super) has_other_proxy: bool,
}

impl HasFamily for Layout {
    fn family(&self) -> Family {
        self.cluster.family()
    }
}

impl Layout {
    /// Returns the name of an empty chain that encodes the layout version and the CIDRs.
    pub(super) fn marker_chain(&self) -> String {
        self.marker_chain_of_version(LAYOUT_VERSION)
    }

    pub(super) fn marker_chain_of_version(&self, version: u32) -> String {
        let text = format!("{version} {} {}", self.cluster, self.service);
        format!("layout-{:08x}", crc32fast::hash(text.as_bytes()))
    }
}

/// An nftables chain that load-balances over a fixed number of endpoints, or drops the packet if there
/// are none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct EndpointSelectionChain {
    /// The number of endpoints.
    pub slots: u32,
    /// The number of node-local endpoints, set only with `externalTrafficPolicy: Local`.
    pub local: Option<u32>,
    /// Whether the chain serves node ports, whose endpoints are looked up under the unspecified address.
    pub node_port: bool,
    /// The ClientIP session affinity timeout in seconds.
    pub sticky: Option<u32>,
    /// Whether the chain enforces `loadBalancerSourceRanges`.
    pub ranged: bool,
    /// Whether this is a DNS failover chain, which selects another node only while the local DNS server
    /// is not listening.
    pub spare: bool,
}

impl fmt::Display for EndpointSelectionChain {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}-{}", if self.node_port { "node" } else { "pick" }, self.slots)?;
        self.local.map_or(Ok(()), |local| write!(out, "-local-{local}"))?;
        self.sticky.map_or(Ok(()), |seconds| write!(out, "-for-{seconds}s"))?;
        out.write_str(if self.ranged { "-ranged" } else { "" })?;
        out.write_str(if self.spare { "-spare" } else { "" })
    }
}

impl FromStr for EndpointSelectionChain {
    type Err = ();
    fn from_str(text: &str) -> Result<Self, ()> {
        let mut words = text.split('-');
        let node_port = match words.next() {
            Some("pick") => false,
            Some("node") => true,
            _ => return Err(()),
        };

        let number = |word: Option<&str>| word.and_then(|word| word.parse().ok()).ok_or(());
        let mut pick = Self { node_port, slots: number(words.next())?, ..Self::default() };
        while let Some(word) = words.next() {
            match word {
                "local" => pick.local = Some(number(words.next())?),
                "for" => {
                    let seconds = words.next().and_then(|word| word.strip_suffix('s'));
                    pick.sticky = Some(number(seconds)?);
                }
                "ranged" => pick.ranged = true,
                "spare" => pick.spare = true,
                _ => return Err(()),
            }
        }

        Ok(pick)
    }
}

/// Adds to `transaction` the messages that replace the table with one that has only the static rules and
/// empty sets.
pub(super) fn replace_table(transaction: &mut Transaction, layout: &Layout) {
    transaction.add_table().delete_table().add_table();

    for (index, spec) in SETS.iter().chain([&affinity::TIMEOUTS, &all_ports::MAP]).enumerate() {
        transaction.add_set(spec, index as u32 + 1);
    }

    transaction.add_chain(&layout.marker_chain(), None);
    add_source_ranges_chain(transaction);
    add_dnat_chains(transaction, layout);
    add_affinity_hooks(transaction, layout);
    add_masquerade_chain(transaction, layout);
    add_prerouting_guard(transaction, layout);
    add_filter_chains(transaction, layout);
    add_invalid_packet_rule(transaction, layout);
    add_closed_chains(transaction);

    if let Some(placeholder) = layout.ipvs_placeholder {
        ipvs::rules::add_chains(transaction, layout, placeholder);
    }
}

const fn netfilter_hook(kind: &'static str, number: u32, priority: i32) -> Option<Hook> {
    Some(Hook { kind, number, priority })
}

pub(crate) const PREROUTING: u32 = 0;
pub(crate) const INPUT: u32 = 1;
pub(crate) const FORWARD: u32 = 2;
pub(crate) const OUTPUT: u32 = 3;
pub(crate) const POSTROUTING: u32 = 4;
pub(crate) const PRIORITY_RAW: i32 = -300;
pub(crate) const PRIORITY_DNAT: i32 = -100;
const PRIORITY_FILTER: i32 = 0;
/// Of the chains that drop packets with [`CLOSED_MARK`], before a filter chain can change the mark.
pub(crate) const PRIORITY_CLOSED: i32 = PRIORITY_FILTER - 1;
pub(crate) const PRIORITY_SNAT: i32 = 100;
/// Of the chain with which `net::cni` precedes all masquerading.
pub(crate) const PRIORITY_KEEP_SOURCE: i32 = PRIORITY_SNAT - 1;

/// Interface matches compare a prefix. The trailing NUL makes this an exact match.
pub(crate) const LOOPBACK: &str = "lo\0";

fn loopback_range(family: Family) -> IpCidr {
    match family {
        Family::V4 => IpCidr::new(family.loopback(), 8),
        Family::V6 => IpCidr::host(family.loopback()),
    }
}

fn icmp_redirect_type(family: Family) -> u8 {
    match family {
        Family::V4 => 5,
        Family::V6 => 137,
    }
}

/// The chain that enforces `loadBalancerSourceRanges`.
const SOURCE_RANGES: &str = "source-ranges";

/// Matches packets addressed to one of the node's own IPs. The cluster DNS address is also local, so the
/// Service CIDR is excluded.
fn match_node_address(rule: &mut Expr<'_>, layout: &Layout) {
    rule.destination_is_local(true);
    rule.destination_address(register(0)).in_cidr(register(0), layout.service, false);

    // IPv6 has no `route_localnet`, so a client of ::1 would hang. Once refused, it tries 127.0.0.1.
    if layout.family() == Family::V6 {
        rule.destination_address(register(0));
        rule.in_cidr(register(0), loopback_range(Family::V6), false);
    }
}

/// Adds the chain that drops clients outside `loadBalancerSourceRanges`. It has one rule per prefix
/// length, so a CIDR is one element of the plain set `allowed`. Few connections reach this chain.
fn add_source_ranges_chain(transaction: &mut Transaction) {
    let family = transaction.ip_family();
    let key = KeyRegisters::of(family);

    transaction.add_chain(SOURCE_RANGES, None);
    for length in (0..=family.bits()).rev() {
        transaction.add_rule(SOURCE_RANGES, |rule| {
            key.load_frontend(rule);
            let mask = IpCidr::new(family.unspecified(), length).mask();
            rule.source_address(key.suffix).mask_address(key.suffix, mask);
            rule.number(u32::from(length), key.after_suffix);
            rule.member("allowed", key.address).verdict(Verdict::Return);
        });
    }
    transaction.add_rule(SOURCE_RANGES, |rule| {
        rule.verdict(Verdict::Drop);
    });
}

fn add_dnat_chains(transaction: &mut Transaction, layout: &Layout) {
    let key = KeyRegisters::of(layout.family());

    transaction.add_chain("services", None);
    transaction.add_rule("services", |rule| {
        key.load_frontend(rule);
        rule.dispatch("services", key.address);
    });
    transaction.add_rule("services", |rule| {
        match_node_address(rule, layout);
        key.load_port(rule);
        rule.dispatch("nodeports", key.protocol);
    });
    transaction.add_rule("services", |rule| {
        rule.destination_address(key.address).protocol(key.protocol).port_zero(key.port);
        rule.dispatch("services", key.address);
    });

    for (chain, number) in [("nat-prerouting", PREROUTING), ("nat-output", OUTPUT)] {
        transaction.add_chain(chain, netfilter_hook("nat", number, PRIORITY_DNAT));
        transaction.add_rule(chain, |rule| {
            rule.verdict(Verdict::Jump("services"));
        });
    }
}

/// Passes the first packet of each connection to the chain that records session affinity, after DNAT and
/// before any masquerading.
fn add_affinity_hooks(transaction: &mut Transaction, layout: &Layout) {
    let first_snat = if layout.has_cni { PRIORITY_KEEP_SOURCE } else { PRIORITY_SNAT };

    transaction.add_chain(affinity::CHAIN, None);
    for (chain, number) in [("affinity-input", INPUT), ("affinity-postrouting", POSTROUTING)] {
        transaction.add_chain(chain, netfilter_hook("nat", number, first_snat - 1));
        transaction.add_rule(chain, |rule| {
            rule.destination_was_translated().verdict(Verdict::Jump(affinity::CHAIN));
        });
    }
}

/// Adds the masquerade rules, in this order:
/// - hairpin traffic from a pod to itself;
/// - Service traffic from a loopback address;
/// - pod traffic that leaves the cluster CIDR, unless a CNI plug-in decides that;
/// - traffic that enters the tunnel from outside the cluster CIDR;
/// - Service traffic from outside the cluster CIDR to a remote endpoint.
fn add_masquerade_chain(transaction: &mut Transaction, layout: &Layout) {
    let loopback = loopback_range(layout.family());
    let chain = "nat-postrouting";
    transaction.add_chain(chain, netfilter_hook("nat", POSTROUTING, PRIORITY_SNAT));
    transaction.add_rule(chain, |rule| masquerade_hairpin(rule.destination_was_translated()));
    transaction.add_rule(chain, |rule| {
        rule.destination_was_translated().source_address(register(0));
        rule.in_cidr(register(0), loopback, true).not_to_link(LOOPBACK).masquerade();
    });
    if !layout.has_cni {
        transaction.add_rule(chain, |rule| {
            // An endpoint such as an API server must be reachable even if it has no route to pods.
            if !layout.masquerades_egress {
                rule.connection_mark_bit(SERVICE_MARK, true);
            }
            rule.source_address(register(0)).in_cidr(register(0), layout.cluster, true);
            rule.destination_address(register(0)).in_cidr(register(0), layout.cluster, false);
            rule.not_to_link(LOOPBACK).not_to_link(POD_LINK_PREFIX).masquerade();
        });
    }
    transaction.add_rule(chain, |rule| {
        rule.goes_to_link(TUNNEL_LINK_PREFIX).source_address(register(0));
        rule.in_cidr(register(0), layout.cluster, false).masquerade();
    });
    transaction.add_rule(chain, |rule| {
        masquerade_to_remote_endpoint(rule.destination_was_translated(), layout);
    });
}

/// Masquerades a local endpoint's connections to itself.
pub(super) fn masquerade_hairpin(rule: &mut Expr<'_>) {
    let destination = rule.after_address(register(0));
    rule.source_address(register(0)).destination_address(destination);
    rule.member("hairpin", register(0)).masquerade();
}

/// Masquerades connections from outside the cluster CIDR to an endpoint on another host.
pub(super) fn masquerade_to_remote_endpoint(rule: &mut Expr<'_>, layout: &Layout) {
    let key = KeyRegisters::of(layout.family());

    rule.source_address(register(0)).in_cidr(register(0), layout.cluster, false);
    rule.not_to_link(LOOPBACK);
    key.load_frontend(rule);
    rule.member("remote", key.address).masquerade();
}

/// Adds the chain that drops forged source addresses, and the loopback traffic that `route_localnet` would
/// otherwise allow on pod links and the tunnel.
fn add_prerouting_guard(transaction: &mut Transaction, layout: &Layout) {
    let loopback = loopback_range(layout.family());
    let chain = "guard-prerouting";
    transaction.add_chain(chain, netfilter_hook("filter", PREROUTING, PRIORITY_RAW));
    for link in [POD_LINK_PREFIX, TUNNEL_LINK_PREFIX] {
        transaction.add_rule(chain, |rule| {
            rule.comes_from_link(link).source_address(register(0));
            rule.in_cidr(register(0), loopback, true).verdict(Verdict::Drop);
        });
        transaction.add_rule(chain, |rule| {
            rule.comes_from_link(link).destination_address(register(0));
            rule.in_cidr(register(0), loopback, true).verdict(Verdict::Drop);
        });
    }

    // A pod may send only from its own address. NetworkPolicy identifies pods by it.
    transaction.add_rule(chain, |rule| {
        rule.comes_from_link(POD_LINK_PREFIX).fails_reverse_path_check().verdict(Verdict::Drop);
    });

    if layout.family() == Family::V6 {
        add_link_scope_rules(transaction, chain, layout);
    }
}

/// Keeps pods from using IPv6 link-local and multicast addresses, except for neighbour discovery.
fn add_link_scope_rules(transaction: &mut Transaction, chain: &str, layout: &Layout) {
    let link_local = IpCidr::new(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0).into(), 10);
    let multicast = IpCidr::new(Ipv6Addr::new(0xff00, 0, 0, 0, 0, 0, 0, 0).into(), 8);

    // Link-local and unspecified sources pass the reverse path check. A router advertisement has one.
    transaction.add_rule(chain, |rule| {
        rule.comes_from_link(POD_LINK_PREFIX).source_address(register(0));
        rule.in_cidr(register(0), layout.cluster, false).verdict(Verdict::Drop);
    });

    transaction.add_rule(chain, |rule| {
        rule.comes_from_link(POD_LINK_PREFIX).is_neighbour_discovery().verdict(Verdict::Accept);
    });
    for range in [link_local, multicast] {
        transaction.add_rule(chain, |rule| {
            rule.comes_from_link(POD_LINK_PREFIX).destination_address(register(0));
            rule.in_cidr(register(0), range, true).verdict(Verdict::Drop);
        });
    }
}

/// Adds the filter rules that reject Service traffic that was not DNATed.
fn add_filter_chains(transaction: &mut Transaction, layout: &Layout) {
    let key = KeyRegisters::of(layout.family());

    for (chain, number) in [("guard-forward", FORWARD), ("guard-output", OUTPUT)] {
        transaction.add_chain(chain, netfilter_hook("filter", number, PRIORITY_FILTER));
        transaction.add_rule(chain, |rule| {
            rule.destination_address(register(0)).in_cidr(register(0), layout.service, true);
            rule.destination_is_local(false).reject();
        });
        transaction.add_rule(chain, |rule| {
            key.load_frontend(rule);
            rule.member("refused", key.address).reject();
        });
    }

    transaction.add_rule("guard-forward", |rule| {
        rule.goes_to_link(NODE_LINK).reject();
    });
    // Another proxy does not set our mark.
    if layout.has_other_proxy {
        transaction.add_rule("guard-output", |rule| {
            rule.goes_to_link(NODE_LINK).destination_was_translated().verdict(Verdict::Accept);
        });
    }
    // Added Service CIDRs are routed to the node link. Here, DNATed packets still show that link.
    transaction.add_rule("guard-output", |rule| {
        rule.goes_to_link(NODE_LINK).connection_mark_bit(SERVICE_MARK, false).reject();
    });
    transaction.add_rule("guard-output", |rule| {
        let redirect = icmp_redirect_type(layout.family());
        rule.goes_to_link(POD_LINK_PREFIX).icmp_type(redirect).verdict(Verdict::Drop);
    });

    transaction.add_chain("guard-input", netfilter_hook("filter", INPUT, PRIORITY_FILTER));
    if layout.ipvs_placeholder.is_some() {
        ipvs::rules::add_accept_rule(transaction, "guard-input");
    }
    // Only new connections are refused. One of the host's own may have got the port as its source port.
    transaction.add_rule("guard-input", |rule| {
        match_node_address(rule.is_new_connection(), layout);
        key.load_port(rule);
        rule.member("refused-nodeports", key.protocol).reject();
    });
    // An external IP or a load balancer's IP may be an address of this host.
    transaction.add_rule("guard-input", |rule| {
        key.load_frontend(rule.is_new_connection());
        rule.member("refused", key.address).reject();
    });
}

fn add_closed_chains(transaction: &mut Transaction) {
    for (chain, number) in [("closed-input", INPUT), ("closed-forward", FORWARD)] {
        transaction.add_chain(chain, netfilter_hook("filter", number, PRIORITY_CLOSED));
        transaction.add_rule(chain, |rule| {
            rule.has_packet_mark(CLOSED_MARK).verdict(Verdict::Drop);
        });
    }
}

/// Drops the TCP segments of pods that conntrack finds invalid, such as one far outside the window.
///
/// Such a segment would be forwarded without NAT. A Service's client would answer it with a reset that ends
/// the real connection, and one for the internet would leave the host with the pod's address.
fn add_invalid_packet_rule(transaction: &mut Transaction, layout: &Layout) {
    // With these, conntrack may see only one direction of a healthy connection.
    if layout.has_cni || layout.has_other_proxy || layout.ipvs_placeholder.is_some() {
        return;
    }

    transaction.add_rule("guard-forward", |rule| {
        rule.is_invalid().has_protocol(libc::IPPROTO_TCP as u8).source_address(register(0));
        rule.in_cidr(register(0), layout.cluster, true).verdict(Verdict::Drop);
    });
}

/// Adds a chain that load-balances over a Service's endpoints. For `externalTrafficPolicy`, clients other
/// than this host and pods count as external.
pub(super) fn add_selection_chain(
    transaction: &mut Transaction,
    layout: &Layout,
    pick: EndpointSelectionChain,
) {
    let chain = pick.to_string();
    transaction.add_chain(&chain, None);

    if pick.ranged {
        transaction.add_rule(&chain, |rule| {
            rule.verdict(Verdict::Jump(SOURCE_RANGES));
        });
    }

    if pick.spare {
        add_local_dns_rules(transaction, &chain, &pick);
        return add_endpoint_rules(transaction, &chain, &pick, 0, pick.slots, &|_| {});
    }

    let cluster = layout.cluster;
    let from_pod = |rule: &mut Expr<'_>| {
        rule.source_address(register(0)).in_cidr(register(0), cluster, true);
    };
    let from_host = |rule: &mut Expr<'_>| {
        rule.source_is_local();
    };

    let Some(local) = pick.local else {
        add_endpoint_rules(transaction, &chain, &pick, 0, pick.slots, &|_| {});
        return add_all_ports_rule(transaction, &chain, pick);
    };

    add_endpoint_rules(transaction, &chain, &pick, 0, pick.slots, &from_pod);
    add_endpoint_rules(transaction, &chain, &pick, 0, pick.slots, &from_host);
    add_endpoint_rules(transaction, &chain, &pick, LOCAL_SLOTS, local, &|_| {});
}

/// Adds the rule for a cluster IP that forwards all ports. It has no endpoints under the packet's own port.
fn add_all_ports_rule(transaction: &mut Transaction, chain: &str, pick: EndpointSelectionChain) {
    let key = KeyRegisters::of(transaction.ip_family());
    let plain = EndpointSelectionChain { slots: pick.slots, ..EndpointSelectionChain::default() };
    if pick == plain && pick.slots > 0 {
        transaction.add_rule(chain, |rule| {
            rule.destination_address(key.address).protocol(key.protocol);
            // The slot takes the place of the port.
            rule.random(0, pick.slots, key.port);
            rule.find(all_ports::MAP.name, key.address, key.suffix);
            rule.translate_destination_address(key.suffix);
        });
    }
}

/// Adds the rules that keep a DNS query on this node while its DNS server is running. The server is the
/// local endpoint. Without one, it listens on the destination port itself.
fn add_local_dns_rules(transaction: &mut Transaction, chain: &str, pick: &EndpointSelectionChain) {
    let Some(local) = pick.local else {
        transaction.add_rule(chain, |rule| {
            rule.has_local_socket().verdict(Verdict::Accept);
        });
        return;
    };

    // The socket lookup uses the packet's port, so temporarily set it to the DNS server's.
    add_endpoint_rules(transaction, chain, pick, LOCAL_SLOTS, local, &|rule| {
        rule.overwrite_destination_port(DNS_SERVER_PORT).has_local_socket();
        rule.overwrite_destination_port(DNS_PORT);
    });
    transaction.add_rule(chain, |rule| {
        rule.overwrite_destination_port(DNS_PORT);
    });
}

/// Adds rules that DNAT the clients matched by `match_client` to one of `slots` endpoints.
///
/// The key's suffix is the client's address or a slot. The lookup overwrites it with the endpoint.
fn add_endpoint_rules(
    transaction: &mut Transaction,
    chain: &str,
    pick: &EndpointSelectionChain,
    first: u32,
    slots: u32,
    match_client: &dyn Fn(&mut Expr<'_>),
) {
    if slots == 0 {
        transaction.add_rule(chain, |rule| {
            match_client(rule);
            rule.verdict(Verdict::Drop);
        });
        return;
    }

    let family = transaction.ip_family();
    let key = KeyRegisters::of(family);

    let mut add_dnat_rule = |map: &str, load_last_key_part: &dyn Fn(&mut Expr<'_>)| {
        transaction.add_rule(chain, |rule| {
            match_client(rule);
            rule.mark_connection(SERVICE_MARK, register(0)).destination_address(key.address);
            if pick.node_port {
                rule.mask_address(key.address, family.unspecified());
            }
            load_last_key_part(key.load_port(rule));
            rule.find(map, key.address, key.suffix);
            rule.translate_destination(key.suffix, key.after_suffix);
        });
    };

    if pick.sticky.is_some() {
        add_dnat_rule(affinity::MAP, &|rule| {
            rule.source_address(key.suffix);
        });
    }
    add_dnat_rule("endpoints", &|rule| {
        rule.random(first, slots, key.suffix);
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chain_name_round_trips() {
        for node_port in [false, true] {
            for (sticky, local) in [(None, Some(0)), (Some(10_800), None), (Some(1), Some(2))] {
                let (ranged, spare) = (!node_port, node_port);
                let pick =
                    EndpointSelectionChain { slots: 3, local, node_port, sticky, ranged, spare };
                assert_eq!(pick.to_string().parse(), Ok(pick));
            }
        }
        assert!("layout-00000001".parse::<EndpointSelectionChain>().is_err());
        assert!("services".parse::<EndpointSelectionChain>().is_err());
    }

    #[test]
    fn layout_chain_name_depends_on_the_cidrs() {
        let ranges = |cluster: &str| Layout {
            cluster: cluster.parse().unwrap(),
            service: "10.43.0.0/16".parse().unwrap(),
            ipvs_placeholder: None,
            masquerades_egress: true,
            has_cni: false,
            has_other_proxy: false,
        };
        assert_ne!(ranges("10.42.0.0/16").marker_chain(), ranges("10.44.0.0/16").marker_chain());
        assert!(Set::ALL.iter().zip(SETS).all(|(set, spec)| set.name() == spec.name));
    }
}
