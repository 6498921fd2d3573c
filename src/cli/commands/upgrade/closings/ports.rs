//! The published ports that this host's firewall closes, or that one of its programs has.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use k8s_openapi::api::networking::v1::IngressClass;
use serde::Deserialize as _;

use super::{Objects, describe, items};
use crate::model::closed_ports::{ClosedPorts, commands_to_open};
use crate::model::closings::Closing;
use crate::model::network_policy::INGRESS_COMPONENT;
use crate::net::firewall::closed_ports::closed_ports_of_host;
use crate::net::podnet::docker_user::has_rules_of_user;
use crate::object::annotations::STACK_LABEL;
use crate::object::ingress::{CLASS_NAME, ports_in_use};
use crate::object::well_known::SYSTEM_NAMESPACE;
use crate::object::{Value, meta};
use crate::stdx::net::ip::{DualStack, Family};
use crate::stdx::net::port_holds::{Listeners, LocalPort};

/// A port at the hosts' own addresses.
struct Published<'a> {
    owner: &'a Value,
    number: u16,
    protocol: String,
    address: IpAddr,
    /// Whether a program that listens there keeps the port. That does not hold for a node port.
    yields: bool,
}

fn published<'a>(owner: &'a Value, port: &Value, key: &str, yields: bool) -> Option<Published<'a>> {
    Some(Published {
        owner,
        number: u16::try_from(port[key].as_u64()?).ok()?,
        protocol: port["protocol"].as_str().unwrap_or("TCP").to_lowercase(),
        address: meta::text(port, &["hostIP"]).parse().unwrap_or(Ipv4Addr::UNSPECIFIED.into()),
        yields,
    })
}

fn of_service(service: &Value) -> Vec<Published<'_>> {
    let spec = &service["spec"];
    let is_ingress =
        meta::namespace(service) == SYSTEM_NAMESPACE && meta::name(service) == INGRESS_COMPONENT;
    let has_address = spec["type"] == "LoadBalancer" || spec["externalIPs"].is_array();

    let mut all = Vec::new();
    for port in if is_ingress { &[] } else { items(&spec["ports"]) } {
        if has_address {
            all.extend(published(service, port, "port", true));
        }
        all.extend(published(service, port, "nodePort", false));
    }
    all
}

fn of_pod(pod: &Value) -> Vec<Published<'_>> {
    if pod["spec"]["hostNetwork"] == true {
        return Vec::new();
    }

    let is_of_stack = pod["metadata"]["labels"][STACK_LABEL].is_string();
    let ports = items(&pod["spec"]["containers"]).iter().flat_map(|own| items(&own["ports"]));
    ports.filter_map(|port| published(pod, port, "hostPort", is_of_stack)).collect()
}

pub(super) fn find(objects: &Objects) -> Vec<Closing> {
    let services = objects.of(&["Service"]).flat_map(of_service);
    let all = Vec::from_iter(services.chain(objects.of(&["Pod"]).flat_map(of_pod)));
    if all.is_empty() {
        return Vec::new();
    }

    let mut closings = Vec::new();
    match closed_ports_of_host(families(objects), &node_addresses(objects)) {
        Ok(closed) => closings.extend(all.iter().filter_map(|port| by_firewall(port, &closed))),
        Err(error) => closings.push(Closing {
            what: format!("Published ports close if a firewall does not admit them ({error:#})."),
            step: "To see which ones, run `clusterd upgrade check` as root on each host."
                .to_owned(),
        }),
    }

    closings.extend(by_docker_user(objects));

    let class = objects.find("IngressClass", "", CLASS_NAME);
    let class = class.and_then(|class| IngressClass::deserialize(class).ok()).unwrap_or_default();
    let of_ingress = ports_in_use(&class);
    if let Ok(listeners) = Listeners::read() {
        closings.extend(all.iter().filter_map(|port| by_program(port, &listeners, &of_ingress)));
    }
    closings
}

fn families(objects: &Objects) -> DualStack<Family> {
    let ranges = objects.of(&["Node"]).flat_map(|node| items(&node["spec"]["podCIDRs"]));
    let families = ranges.filter_map(Value::as_str).map(|range| match range.contains(':') {
        true => Family::V6,
        false => Family::V4,
    });
    DualStack::first_of_each(families).unwrap_or(DualStack::single(Family::V4))
}

fn node_addresses(objects: &Objects) -> Vec<IpAddr> {
    let entries = objects.of(&["Node"]).flat_map(|node| items(&node["status"]["addresses"]));
    entries.filter_map(|entry| entry["address"].as_str()?.parse().ok()).collect()
}

fn by_docker_user(objects: &Objects) -> Option<Closing> {
    if !has_rules_of_user().ok()? {
        return None;
    }

    let ranges = objects.of(&["Node"]).filter_map(|node| node["spec"]["podCIDR"].as_str());
    let commands = ranges.map(|range| {
        let program = if range.contains(':') { "ip6tables" } else { "iptables" };
        format!("{program} -I DOCKER-USER -d {range} -j ACCEPT")
    });
    Some(Closing {
        what: "The host's own rules in DOCKER-USER also apply to pods and their published ports."
            .to_owned(),
        step: format!("To exempt all pods, run `{}`.", Vec::from_iter(commands).join(" && ")),
    })
}

fn by_firewall(port: &Published<'_>, closed: &[ClosedPorts]) -> Option<Closing> {
    let Published { owner, number, protocol, address, .. } = port;
    let commands = commands_to_open(closed, protocol, *number);

    (!commands.is_empty() && !address.is_loopback()).then(|| Closing {
        what: format!(
            "The host's firewall closes the port {number}/{protocol} of {} to other hosts and to pods.",
            describe(owner)
        ),
        step: format!("If they need it, run `{}`.", commands.join(" && ")),
    })
}

fn by_program(
    port: &Published<'_>,
    listeners: &Listeners,
    of_ingress: &BTreeSet<u16>,
) -> Option<Closing> {
    let Published { owner, number, protocol, address, yields } = port;
    let local =
        LocalPort { address: SocketAddr::new(*address, *number), is_udp: protocol == "udp" };

    // The masters decide between a load balancer and the ingress, as before.
    let is_settled = of_ingress.contains(number) && !owner["spec"]["externalIPs"].is_array();
    if is_settled || !yields {
        return None;
    }

    let user = listeners.user_of(local)?;
    Some(Closing {
        what: format!("{} loses the port {number}/{protocol} to {user}.", describe(owner)),
        step: "Stop that program (see `ss -tulpn`), or publish another port.".to_owned(),
    })
}
