//! The tables `ip clusterd-cni` and `bridge clusterd-cni`.
//!
//! They mark the pods' connections for `podnet::docker_user`. While we enforce policies, they also tie each
//! pod to its address. On a bridge, that means its MAC address and ARP too, and no frames that the policy
//! rules would miss: IPv6, VLAN tags, broadcasts and multicasts.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use super::wiring::Port;
use crate::net::conntrack::SERVICE_MARK;
use crate::net::netlink::{Result, Socket};
use crate::net::nft::ruleset::{self, TableId};
use crate::net::nft::{
    CNI_TABLE, Data, DataType, FAMILY_BRIDGE, FAMILY_IP, Hook, SetValue, Transaction, Verdict,
    interface_key, register,
};
use crate::net::podnet::disable_ipv6;
use crate::net::proxy::layout::{
    FORWARD, LOOPBACK, POSTROUTING, PREROUTING, PRIORITY_KEEP_SOURCE, PRIORITY_RAW,
};
use crate::stdx::cidr::Cidr;

/// The addresses of the node's pods.
const PODS: &str = "pods";
/// The verdict maps from a port's name to its pod's chain.
const FROM_POD: &str = "from-pod";
const TO_POD: &str = "to-pod";

const IPV4: u16 = libc::ETH_P_IP as u16;
const ARP: u16 = libc::ETH_P_ARP as u16;

/// The node's pods by address, each with its port if it is to be tied to the address.
pub(super) type Pods = BTreeMap<Ipv4Addr, Option<Port>>;

/// Manages the tables. Its methods block.
pub(super) struct Rules {
    socket: Socket,
    cluster: Cidr,
    /// The tables' contents, if they are known.
    applied: Option<Pods>,
}

impl Rules {
    pub(super) fn open(cluster: Cidr) -> Result<Self> {
        Ok(Self { socket: Socket::open()?, cluster, applied: None })
    }

    /// Returns the netlink port ID that identifies our own transactions in notifications.
    pub(super) fn port(&self) -> Result<u32> {
        self.socket.port()
    }

    /// Makes the next [`Self::apply`] replace the tables.
    pub(super) fn request_replacement(&mut self) {
        self.applied = None;
    }

    pub(super) fn apply(&mut self, pods: Pods) -> Result<()> {
        let old = self.applied.take().filter(|old| Parts::of(old) == Parts::of(&pods));

        // An update fails if another program has changed the tables.
        let is_updated =
            old.is_some_and(|old| self.commit(Transaction::on(CNI_TABLE), &old, &pods).is_ok());
        if !is_updated {
            let mut transaction = delete_tables(&mut self.socket)?;
            add_tables(&mut transaction, Parts::of(&pods), self.cluster);
            self.commit(transaction, &Pods::new(), &pods)?;
        }

        self.applied = Some(pods);
        Ok(())
    }

    fn commit(&mut self, mut transaction: Transaction, old: &Pods, new: &Pods) -> Result<()> {
        for (address, port) in old.iter().filter(|(key, port)| new.get(key) != Some(port)) {
            delete_pod(&mut transaction, *address, port.as_ref());
        }

        for (address, port) in new.iter().filter(|(key, port)| old.get(key) != Some(port)) {
            add_pod(&mut transaction, *address, port.as_ref());
            if let Some(port) = port {
                disable_ipv6(&port.name);
            }
        }

        transaction.commit(&mut self.socket, "update the nftables tables `clusterd-cni`")
    }
}

/// The parts of the tables that exist only while a pod needs them.
#[derive(Clone, Copy, PartialEq)]
struct Parts {
    has_ports: bool,
    has_bridge: bool,
}

impl Parts {
    fn of(pods: &Pods) -> Self {
        Self {
            has_ports: pods.values().any(Option::is_some),
            has_bridge: pods.values().flatten().any(|port| port.bridge.is_some()),
        }
    }
}

fn filter_hook(number: u32, priority: i32) -> Option<Hook> {
    Some(Hook { kind: "filter", number, priority })
}

fn add_tables(transaction: &mut Transaction, parts: Parts, cluster: Cidr) {
    transaction.in_family(FAMILY_IP).add_table().add_interface_map(FROM_POD);
    transaction.add_named_set(PODS, &[DataType::Address], SetValue::None);

    // portmap sets `route_localnet`, which would open the host's loopback servers to pods.
    transaction.add_chain("prerouting", filter_hook(PREROUTING, PRIORITY_RAW));
    transaction.add_rule("prerouting", |rule| {
        rule.not_from_link(LOOPBACK).destination_address(register(0));
        rule.in_range(register(0), Cidr::new(Ipv4Addr::LOCALHOST, 8), true).verdict(Verdict::Drop);
    });
    transaction.add_rule("prerouting", |rule| _ = rule.dispatch_by_input_link(FROM_POD));

    // Before iptables' FORWARD chain, which has the priority 0.
    transaction.add_chain("forward", filter_hook(FORWARD, -1));
    transaction.add_rule("forward", |rule| {
        rule.source_address(register(0)).member(PODS, register(0));
        rule.mark_connection(SERVICE_MARK, register(0));
    });
    transaction.add_rule("forward", |rule| {
        rule.destination_address(register(0)).member(PODS, register(0));
        rule.mark_connection(SERVICE_MARK, register(0));
    });

    if parts.has_ports {
        add_keep_source_chain(transaction, cluster);
    }

    if parts.has_bridge {
        transaction.in_family(FAMILY_BRIDGE).add_table();
        transaction.add_interface_map(FROM_POD).add_interface_map(TO_POD);
        transaction.add_chain("prerouting", filter_hook(PREROUTING, PRIORITY_RAW));
        transaction.add_rule("prerouting", |rule| _ = rule.dispatch_by_input_link(FROM_POD));
        transaction.add_chain("forward", filter_hook(FORWARD, PRIORITY_RAW));
        transaction.add_rule("forward", |rule| _ = rule.dispatch_by_output_link(TO_POD));
    }
}

/// `ipMasq` hides a pod behind its node's address, also from the policies of pods on other nodes. A
/// connection is translated only once, so translating its source to itself prevents that.
fn add_keep_source_chain(transaction: &mut Transaction, cluster: Cidr) {
    let chain = "keep-source";
    let hook = Hook { kind: "nat", number: POSTROUTING, priority: PRIORITY_KEEP_SOURCE };
    transaction.add_chain(chain, Some(hook));

    transaction.add_rule(chain, |rule| {
        rule.destination_address(register(0)).member(PODS, register(0)).verdict(Verdict::Accept);
    });
    transaction.add_rule(chain, |rule| {
        rule.destination_address(register(0)).in_range(register(0), cluster, true);
        rule.source_address(register(0)).member(PODS, register(0));
        rule.source_address(register(0)).translate_source_address(register(0));
    });
}

fn pod_chain(map: &str, address: Ipv4Addr) -> String {
    format!("{map}/{address}")
}

/// Selects the table that sees a port, and returns the maps in which the port has a chain.
fn select_table(transaction: &mut Transaction, port: &Port) -> &'static [&'static str] {
    if port.bridge.is_some() {
        transaction.in_family(FAMILY_BRIDGE);
        &[FROM_POD, TO_POD]
    } else {
        transaction.in_family(FAMILY_IP);
        &[FROM_POD]
    }
}

fn add_pod(transaction: &mut Transaction, address: Ipv4Addr, port: Option<&Port>) {
    transaction.in_family(FAMILY_IP).add_elements(PODS, &[(address.octets().into(), Data::None)]);
    let Some(port) = port else { return };

    for &map in select_table(transaction, port) {
        let chain = pod_chain(map, address);
        transaction.add_chain(&chain, None);
        match map {
            FROM_POD => accept_from_pod(transaction, &chain, address, port),
            _ => accept_to_pod(transaction, &chain, address),
        }

        transaction.add_rule(&chain, |rule| _ = rule.verdict(Verdict::Drop));
        transaction.add_elements(map, &[(interface_key(&port.name), Data::Goto(chain))]);
    }
}

fn accept_from_pod(transaction: &mut Transaction, chain: &str, address: Ipv4Addr, port: &Port) {
    transaction.add_rule(chain, |rule| {
        if port.bridge.is_some() {
            rule.has_source_mac(&port.pod_mac).has_ether_type(IPV4);
        }
        rule.source_address(register(0)).equals(register(0), &address.octets());
        rule.verdict(Verdict::Accept);
    });

    if port.bridge.is_some() {
        transaction.add_rule(chain, |rule| {
            rule.has_source_mac(&port.pod_mac).has_ether_type(ARP).has_arp_sender(address);
            rule.verdict(Verdict::Accept);
        });
    }
}

fn accept_to_pod(transaction: &mut Transaction, chain: &str, address: Ipv4Addr) {
    transaction.add_rule(chain, |rule| {
        rule.has_ether_type(IPV4).destination_address(register(0));
        rule.equals(register(0), &address.octets()).verdict(Verdict::Accept);
    });
    transaction.add_rule(chain, |rule| _ = rule.has_ether_type(ARP).verdict(Verdict::Accept));
}

fn delete_pod(transaction: &mut Transaction, address: Ipv4Addr, port: Option<&Port>) {
    let element = (address.octets().into(), Data::None);
    transaction.in_family(FAMILY_IP).delete_elements(PODS, &[element]);
    let Some(port) = port else { return };

    for map in select_table(transaction, port) {
        transaction.delete_elements(map, &[(interface_key(&port.name), Data::None)]);
        transaction.delete_chain(&pod_chain(map, address));
    }
}

fn existing_tables(socket: &mut Socket) -> Result<Vec<TableId>> {
    let mut tables = ruleset::active_tables(socket)?;
    tables.retain(|table| table.name == CNI_TABLE);
    Ok(tables)
}

/// Names only the tables that exist, because the kernel may not have the bridge family.
fn delete_tables(socket: &mut Socket) -> Result<Transaction> {
    let mut transaction = Transaction::on(CNI_TABLE);
    for table in existing_tables(socket)? {
        transaction.in_family(table.family).add_table().delete_table();
    }
    Ok(transaction)
}

/// Describes the tables that exist. Blocks.
pub(in crate::net) fn inventory() -> Result<Vec<String>> {
    let tables = existing_tables(&mut Socket::open()?)?;
    let families = tables.iter().map(|it| if it.family == FAMILY_IP { "ip" } else { "bridge" });
    Ok(families.map(|family| format!("nftables table {family} {CNI_TABLE}")).collect())
}

/// Deletes the tables. Blocks.
pub(in crate::net) fn remove() -> Result<()> {
    let mut socket = Socket::open()?;
    delete_tables(&mut socket)?.commit(&mut socket, "delete the nftables tables `clusterd-cni`")
}
