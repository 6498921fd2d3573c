//! States where a route or Service leads, so that the asker can compare it with the intent.

use super::sockets::forwards_all_ports;
use super::trace::list;
use crate::model::request_path::Served;
use crate::model::view::NumberOrName;
use crate::model::view::network::{BalancerAddress, ServiceBody, ServicePort};
use crate::observability::diagnosis::inventory::Item;

pub(super) fn route(route: &Item, served: &Served) -> String {
    if served.backends.is_empty() {
        return format!("It serves {}.", list(&served.rules));
    }

    // The table does not say which of several backends belongs to which rule.
    let pairs = if served.backends.len() > 1 { ingress_pairs(route) } else { Vec::new() };
    if served.rules.len() > 1 && !pairs.is_empty() {
        return format!("It sends {}.", list(pairs));
    }
    format!("It sends {} to {}.", list(&served.rules), backends(served))
}

pub(super) fn backends(served: &Served) -> String {
    list(served.backends.iter().map(|it| format!("Service {}:{}", it.service, it.port)))
}

fn ingress_pairs(route: &Item) -> Vec<String> {
    let mut pairs = Vec::new();
    for rule in &route.route().spec.rules {
        for entry in &rule.http.paths {
            let backend = &entry.backend.service;
            let Some(port) = &backend.port else { continue };

            let port = port.number.map_or_else(|| port.name.clone(), |number| number.to_string());
            pairs.push(format!("{}{} to Service {}:{port}", rule.host, entry.path, backend.name));
        }
    }
    pairs
}

pub(super) fn address(service: &Item, domain: &str) -> String {
    let name = format!("{}.{}.svc.{domain}", service.metadata.name, service.metadata.namespace);
    let spec = &service.service().spec;
    let address = &spec.cluster_ip;
    if address == "None" {
        return format!("{name} gives the addresses of its pods.");
    }
    if forwards_all_ports(service) {
        return format!("{name} is {address}, with all ports.");
    }

    let ports = spec
        .ports
        .iter()
        .map(|entry| format!("{}/{} to {}", entry.port, entry.protocol, entry.target_port));
    format!("{name} is {address}, and answers no ping. Ports: {}.", list(ports))
}

pub(super) fn reach(service: &Item) -> String {
    let ServiceBody { spec, status, .. } = service.service();
    let balanced = status.load_balancer.ingress.iter().filter_map(BalancerAddress::ip_or_hostname);
    let addresses = balanced.chain(spec.external_ips.iter().map(String::as_str));
    let mut entries: Vec<String> = addresses.map(str::to_owned).collect();

    let ports = spec.ports.iter().filter_map(|entry| entry.node_port);
    entries.extend(ports.map(|it| format!("port {it} of a node")));

    let kind = &spec.kind;
    let mut detail = if entries.is_empty() {
        format!("Type {kind}: reachable only inside the cluster, or through a route.")
    } else {
        format!("Type {kind}: from outside, use {}.", list(entries))
    };
    if spec.session_affinity == "ClientIP" {
        detail += " sessionAffinity keeps each client on one pod.";
    }
    detail
}

/// Says what a number is to a Service, and which number belongs to which address.
pub(super) fn port_role(service: &Item, number: u16) -> Option<String> {
    service.service().spec.ports.iter().find_map(|entry| {
        let ServicePort { port, node_port, target_port, .. } = entry;
        let field = if *port == number {
            "port"
        } else if *node_port == Some(number) {
            "nodePort"
        } else if *target_port == NumberOrName::Number(number) {
            "targetPort"
        } else {
            return None;
        };

        Some(format!(
            "{number} is a {field} of the {}. Its own address takes {}, its pods {}, and nodes {}.",
            service.subject(),
            port,
            target_port,
            list(node_port),
        ))
    })
}
