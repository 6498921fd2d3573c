//! Says what a URL's host is, if no route names it, and whether the port belongs there.

use std::net::IpAddr;

use super::facts::Facts;
use super::services::{self, Usage};
use super::trace::{Trace, list};
use super::{routes, sockets, wording};
use crate::model::finding::{Finding, ctl_command};
use crate::model::request_path::Url;
use crate::object::ingress::{HTTP_PORT, HTTPS_PORT};
use crate::observability::diagnosis::inventory::{Item, Kind};
use crate::observability::diagnosis::{pods, workloads};

const ROLES_MAX: usize = 3;
pub(super) const STEP: &str = "Host";
pub(super) const NAME_ADVICE: &str = "Put the host name in the URL, as with curl --resolve \
    NAME:PORT:ADDRESS. The certificate is chosen by that name (SNI), not by a Host header.";

pub(super) fn address(url: &Url) -> Option<IpAddr> {
    url.host.trim_matches(['[', ']']).parse().ok()
}

/// Follows an address of the pod network. Returns false for any other host.
pub(super) fn follow_pod_address(facts: &Facts, url: &Url, trace: &mut Trace) -> bool {
    let Some(address) = address(url).filter(|_| node(facts, url).is_none()) else { return false };
    let written = address.to_string();
    let pod = facts.inventory.all(Kind::POD).iter().find(|pod| {
        pod.mentions(&written)
            && !pods::has_ended(pod)
            && !pod.spec.host_network
            && pod.pod().status.pod_ips.iter().any(|entry| entry.ip == written)
    });

    if let Some(pod) = pod {
        let detail = format!("{address} is the {}, only inside the cluster.", pod.subject());
        trace.pass(STEP, pod, detail);
        follow_pod(facts, pod, url.port, trace);
    } else if facts.network.cluster_cidr.contains(address) {
        let detail = format!(
            "{address} is in the pod network, but no pod that you may list has it. \
             A pod's address changes when it is replaced, so use a Service."
        );
        trace.skip(STEP, detail);
    } else {
        return false;
    }
    true
}

fn follow_pod(facts: &Facts, pod: &Item, port: u16, trace: &mut Trace) {
    trace.related.insert(workloads::owner_of(&facts.inventory, pod));
    if let Some(cause) = workloads::cause_of_pods(&facts.inventory, &[pod]) {
        trace.fail("Pods", cause);
    }

    let services = facts.inventory.list(Kind::SERVICE, &pod.metadata.namespace).unwrap_or_default();
    let own = services.iter().filter(|service| {
        services::selected_pods(facts, service).iter().any(|it| it.metadata.uid == pod.metadata.uid)
    });
    let roles: Vec<String> = own.filter_map(|it| wording::port_role(it, port)).collect();
    sockets::check_pod(facts, pod, port, &roles, trace);
}

/// Recognizes a name that is meant for a pod, but that the cluster's DNS does not have.
pub(super) fn pod_name(facts: &Facts, url: &Url) -> Option<Finding> {
    let inventory = &facts.inventory;
    let host = url.host.strip_suffix(&format!(".{}", facts.network.domain)).unwrap_or(&url.host);
    let host = host.strip_suffix(".svc").or(host.strip_suffix(".pod")).unwrap_or(host);
    let labels: Vec<&str> = host.split('.').collect();
    let name = *labels.first()?;

    let pod =
        inventory.all(Kind::POD).iter().filter(|it| it.metadata.name == name).find(|pod| {
            let namespace = pod.metadata.namespace.as_str();
            match labels[1..].strip_suffix(&[namespace]).unwrap_or(&labels[1..]) {
                // A Service of this name in another namespace is more likely to be meant.
                [] if inventory.all(Kind::SERVICE).iter().any(|it| it.metadata.name == name) => {
                    false
                }
                [] => inventory.get(Kind::SERVICE, namespace, name).is_absent(),
                [parent] => {
                    let service = inventory.get(Kind::SERVICE, namespace, parent).found();
                    service.is_some_and(|service| lacks_host_name(facts, service, name))
                }
                _ => false,
            }
        })?;

    let summary = format!("{name} is a pod, and the cluster's DNS does not have {}.", url.host);
    let finding = Finding::broken("PodNameNotInDns", summary)
        .evidence(format!(
            "Its hostname is {:?}, and its subdomain {:?}.",
            pod.pod().spec.hostname,
            pod.pod().spec.subdomain
        ))
        .advice(
            "Use a Service's name. A pod is in DNS as HOSTNAME.SUBDOMAIN, if it has both fields \
             and a headless Service named SUBDOMAIN selects it.",
        );
    Some(finding.about(pod.subject()))
}

/// Whether a Service selects pods, but none that is in DNS as `HOSTNAME.SERVICE`.
fn lacks_host_name(facts: &Facts, service: &Item, hostname: &str) -> bool {
    let pods = services::selected_pods(facts, service);
    let mut specs = pods.iter().map(|pod| &pod.pod().spec);

    !service.service().spec.selector.is_empty()
        && !specs.any(|spec| spec.hostname == hostname && spec.subdomain == service.metadata.name)
}

pub(super) fn node<'a>(facts: &'a Facts, url: &Url) -> Option<&'a Item> {
    let host = url.host.trim_matches(['[', ']']);
    let mut nodes = facts.inventory.all(Kind::NODE).iter();
    nodes.find(|node| node.node().status.addresses.iter().any(|entry| entry.address == host))
}

/// Follows a nodePort or a hostPort. Returns false if the URL has neither.
pub(super) fn follow_node_port(facts: &Facts, url: &Url, trace: &mut Trace) -> bool {
    let Url { host, port: number, .. } = url;
    let node = node(facts, url);

    for service in facts.inventory.all(Kind::SERVICE) {
        let port =
            service.service().spec.ports.iter().find(|entry| entry.node_port == Some(*number));
        if port.is_none() {
            continue;
        }

        let role = format!("{number} is a nodePort of the {}", service.subject());
        match node {
            Some(node) => trace.pass(STEP, node, format!("{host} is a node, and {role}.")),
            None => trace.skip(STEP, format!("{role}. It works only if {host} leads to a node.")),
        }
        services::follow(facts, service, Usage { route: None, port }, trace);
        return true;
    }

    let Some(node) = node else { return false };
    for pod in pods::on_host_port(&facts.inventory, *number, "TCP") {
        if pod.spec.node_name == node.metadata.name
            && let Some(entry) = pods::host_ports(pod).find(|entry| entry.host_port == *number)
        {
            let detail =
                format!("{host} is a node, and {number} a hostPort of the {}.", pod.subject());
            trace.pass(STEP, node, detail);
            follow_pod(facts, pod, entry.container_port, trace);
            return true;
        }
    }
    false
}

/// Explains the address of a node or of the ingress, at which nothing has matched.
pub(super) fn unmatched_address(facts: &Facts, url: &Url) -> Option<Finding> {
    let Url { host, port, .. } = url;
    let mut published =
        facts.routes().flat_map(|route| &route.route().status.load_balancer.ingress);
    let place = if node(facts, url).is_some() {
        "a node"
    } else {
        published
            .find(|entry| !entry.ip.is_empty() && entry.ip == host.trim_matches(['[', ']']))?;
        "the ingress"
    };

    let mut rules = facts.routes().flat_map(|route| &route.route().spec.rules);
    let has_names = rules.any(|rule| !rule.host.is_empty());
    let mut finding = if has_names && [HTTP_PORT, HTTPS_PORT].contains(port) {
        let summary = format!("{host} is {place}, where routes on port {port} need a host name.");
        Finding::broken("HostNameNeeded", summary)
            .evidence(routes::ingress_hosts(facts))
            .advice(NAME_ADVICE)
            .command(ctl_command("get ingresses -A", ""))
    } else {
        let summary =
            format!("{host} is {place}, and no route, nodePort or hostPort was found at {port}.");
        Finding::broken("NoRoute", summary)
            .advice("With a node's address, use the nodePort of a Service of type NodePort.")
            .command(ctl_command("get services -A", ""))
    };

    let holders = pods::on_host_port(&facts.inventory, *port, "TCP");
    if !holders.is_empty() {
        let nodes = list(holders.iter().map(|it| &it.spec.node_name));
        finding = finding.evidence(format!("{port} is a hostPort only on {nodes}."));
    }

    // Those with a nodePort are more likely to be meant.
    let mut services = Vec::from_iter(facts.inventory.all(Kind::SERVICE));
    services.retain(|it| it.subject() != Kind::SERVICE.subject("default", "kubernetes"));
    services.sort_unstable_by_key(|service| {
        service.service().spec.ports.first().is_none_or(|first| first.node_port.is_none())
    });
    let roles = services.into_iter().filter_map(|it| wording::port_role(it, *port));
    Some(roles.take(ROLES_MAX).fold(finding, Finding::evidence))
}
