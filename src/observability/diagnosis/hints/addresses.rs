//! Hints about the hosts and ports in a container's variables and arguments.

use std::net::{IpAddr, SocketAddr};

use super::container::{Container, Setting, WORDS_MAX};
use super::{DEPENDENCY_DOWN, pod, subjects};
use crate::model::finding::Finding;
use crate::model::view::Strings;
use crate::observability::diagnosis::inquiry::Network;
use crate::observability::diagnosis::inventory::{Inventory, Item, Kind};
use crate::observability::diagnosis::path::forwards_all_ports;
use crate::observability::diagnosis::workloads;

const ADDRESSES_MAX: usize = 20;
const LOCALHOST: &str = "localhost";
/// A bare word is taken for a host only in a variable whose name ends like this.
const HOST_SUFFIXES: &[&str] = &["HOST", "HOSTNAME", "ADDR", "ADDRESS", "SERVER"];

impl Container<'_> {
    pub(super) fn address(
        &self,
        local: &Inventory,
        cluster: &Inventory,
        network: &Network,
    ) -> Option<Finding> {
        let settings = self.settings();
        // An image's tag looks like a port.
        let candidates = settings.iter().filter(|it| !it.variable.contains("IMAGE"));
        let words = candidates.flat_map(|it| {
            it.value.split([' ', '\n', ',', ';', '=', '"', '\'']).map(move |word| (it, word))
        });

        let addresses = words.take(WORDS_MAX).filter_map(|(setting, word)| {
            Some((setting, Address::parse(word, setting.variable, &network.domain)?))
        });

        addresses.take(ADDRESSES_MAX).find_map(|(setting, address)| {
            if address.name == LOCALHOST {
                return self.check_localhost(cluster, setting, address.port?);
            }
            self.check_address(local, cluster, setting, &address)
                .or_else(|| self.check_pod_name(local, cluster, setting, &address))
                .or_else(|| self.check_host(local, cluster, setting, &address))
                .or_else(|| self.check_server(local, cluster, network, &address))
        })
    }

    pub(super) fn pod_address(&self, network: &Network) -> Option<Finding> {
        let settings = self.settings();
        let setting = settings.iter().find(|setting| {
            let words = setting.value.split([' ', '\n', ',', ';', '=', '"', '\'']);
            words.take(WORDS_MAX).filter_map(ip_in).any(|it| network.cluster_cidr.contains(it))
        })?;

        let summary = format!("{} has an IP address of the pod network.", self.place(setting));
        let advice = "A pod's address changes when it is replaced. Use the name of a Service.";
        Some(Finding::risk("PodAddressHardCoded", summary).advice(advice))
    }

    fn check_address(
        &self,
        local: &Inventory,
        cluster: &Inventory,
        setting: &Setting<'_>,
        address: &Address<'_>,
    ) -> Option<Finding> {
        let place = self.place(setting);
        let name = address.name;
        let namespace = address.namespace.unwrap_or(&self.pod.metadata.namespace);
        let service = cluster.get(Kind::SERVICE, namespace, name);

        if service.is_absent() {
            // Otherwise it is a public name, such as redis.io.
            if address.namespace.is_some() {
                cluster.get(Kind::NAMESPACE, "", namespace).found()?;
            }

            let client = workloads::owner_of(local, self.pod);
            let other = subjects::meant_elsewhere(local, cluster, &client, name)?;
            let there = &other.metadata.namespace;
            let summary = format!("{place} names {name}, a Service in {there}, not {namespace}.");
            let finding = Finding::risk("ServiceInOtherNamespace", summary);
            return Some(finding.advice(format!("If that one is meant, write {name}.{there}.")));
        }

        let service = service.found()?;
        let port = address.port?;
        let spec = &service.service().spec;
        let has_port = ["", "None"].contains(&spec.cluster_ip.as_str())
            || forwards_all_ports(service)
            || spec.ports.iter().any(|entry| entry.port == port);

        let summary = format!("{place} names a port that the Service {name} lacks.");
        let finding = Finding::risk("PortNotInService", summary)
            .advice("Clients use the Service's port, not its targetPort.")
            .command(service.subject().command("get"));
        (!has_port).then_some(finding)
    }

    fn check_server(
        &self,
        local: &Inventory,
        cluster: &Inventory,
        network: &Network,
        address: &Address<'_>,
    ) -> Option<Finding> {
        let namespace = address.namespace.unwrap_or(&self.pod.metadata.namespace);
        let service = cluster.get(Kind::SERVICE, namespace, address.name).found()?;
        let labels = &service.service().spec.selector;
        let is_own =
            selects(service, &self.pod.metadata.labels) && namespace == self.pod.metadata.namespace;
        if labels.is_empty() || is_own {
            return None;
        }

        let server = local.pods_with_labels(namespace, labels).into_iter().find(|it| it.is_ready());
        if server.is_none() && local.list(Kind::POD, namespace).is_some() {
            let summary =
                format!("The pod names the {}, which has no ready pod.", service.subject());
            let finding = Finding::risk(DEPENDENCY_DOWN, summary).advice("Ask why it has none.");
            return Some(finding.command(service.subject().command("why")));
        }
        pod::admission(cluster, self.pod, service, server).filter(|_| network.enforces_policies)
    }

    fn check_pod_name(
        &self,
        local: &Inventory,
        cluster: &Inventory,
        setting: &Setting<'_>,
        address: &Address<'_>,
    ) -> Option<Finding> {
        let name = address.name;
        let namespace = self.pod.metadata.namespace.as_str();
        let subdomain =
            local.get(Kind::POD, namespace, name).found()?.pod().spec.subdomain.as_str();
        let parent = address.namespace.unwrap_or(namespace).split('.').next()?;
        let is_internal = [namespace, subdomain].contains(&parent)
            || cluster.get(Kind::SERVICE, namespace, parent).found().is_some();
        if !is_internal
            || name == self.pod.metadata.name
            || !cluster.get(Kind::SERVICE, namespace, name).is_absent()
        {
            return None;
        }

        let advice = if subdomain.is_empty() {
            "Create a Service that selects the pod, and use its name.".to_owned()
        } else if cluster.get(Kind::SERVICE, namespace, subdomain).is_absent() {
            format!("Its serviceName or subdomain is {subdomain}, and no such Service exists.")
        } else if address.namespace.is_none() || parent != subdomain {
            format!("Write {name}.{subdomain}.")
        } else {
            return None;
        };

        let summary =
            format!("{} has a name for the pod {name} that is not in DNS.", self.place(setting));
        Some(Finding::risk("PodNameNotInDns", summary).advice(advice))
    }

    fn check_localhost(
        &self,
        cluster: &Inventory,
        setting: &Setting<'_>,
        port: u16,
    ) -> Option<Finding> {
        let containers = Self::all(self.pod);
        let mut declared = containers.iter().flat_map(|container| &container.spec.ports);
        if declared.any(|entry| entry.container_port == port) {
            return None;
        }

        let services = cluster.list(Kind::SERVICE, &self.pod.metadata.namespace)?;
        let service = services.iter().find(|service| {
            service.service().spec.ports.iter().any(|entry| entry.port == port)
                && !selects(service, &self.pod.metadata.labels)
        })?;

        let place = self.place(setting);
        let name = &service.metadata.name;
        let summary = format!("{place} names localhost, with a port of the Service {name}.");
        let advice = format!("localhost is the pod itself. If the Service is meant, write {name}.");
        Some(Finding::risk("LocalhostForService", summary).advice(advice))
    }

    fn check_host(
        &self,
        local: &Inventory,
        cluster: &Inventory,
        setting: &Setting<'_>,
        address: &Address<'_>,
    ) -> Option<Finding> {
        let name = address.name;
        let namespace = self.pod.metadata.namespace.as_str();
        let spec = &self.pod.pod().spec;
        let mut aliases = spec.host_aliases.iter().flat_map(|alias| &alias.hostnames);
        if address.namespace.is_some_and(|it| it != namespace)
            || !name.starts_with(|it: char| it.is_ascii_lowercase())
            || name.contains('$')
            || name == spec.hostname
            || aliases.any(|it| it == name)
            || !cluster.get(Kind::SERVICE, namespace, name).is_absent()
        {
            return None;
        }

        let advice = if name != self.name && Self::all(self.pod).iter().any(|it| it.name == name) {
            format!("To reach container {name} of the same pod, write localhost.")
        } else if let Some(deployment) = local.get(Kind::DEPLOYMENT, namespace, name).found() {
            let template = &deployment.workload().spec.template.metadata.labels;
            match cluster.list(Kind::SERVICE, namespace)?.iter().find(|it| selects(it, template)) {
                Some(it) => format!("To reach the Deployment {name}, name the {}.", it.subject()),
                None => format!("To reach the Deployment {name}, create a Service for it."),
            }
        } else if address.is_surely_host {
            "Unless the host is outside the cluster, correct it or create the Service.".to_owned()
        } else {
            return None;
        };

        let summary = format!("{} names a host that is no Service.", self.place(setting));
        Some(Finding::risk("HostWithoutService", summary).advice(advice))
    }
}

/// Returns the IP address in a URL or in `HOST[:PORT]`. A range such as `10.42.0.0/16` has none.
fn ip_in(word: &str) -> Option<IpAddr> {
    let is_range = word.split_once('/').is_some_and(|(_, bits)| bits.parse::<u8>().is_ok());
    if is_range {
        return None;
    }

    let authority = word.rsplit("://").next()?.rsplit('@').next()?.split('/').next()?;
    let with_port = authority.parse::<SocketAddr>().map(|it| it.ip());
    with_port.or_else(|_| authority.trim_matches(['[', ']']).parse::<IpAddr>()).ok()
}

/// Whether a Service selects the pods that have these labels.
fn selects(service: &Item, labels: &Strings) -> bool {
    let selector = &service.service().spec.selector;
    !selector.is_empty() && selector.iter().all(|(key, value)| labels.get(key) == Some(value))
}

/// What may be the address of a Service.
struct Address<'a> {
    name: &'a str,
    namespace: Option<&'a str>,
    port: Option<u16>,
    /// False for a word such as `user:1000` or `s3://bucket`.
    is_surely_host: bool,
}

impl<'a> Address<'a> {
    fn parse(word: &'a str, variable: &str, domain: &str) -> Option<Self> {
        let authority = word.rsplit("://").next()?.rsplit('@').next()?.split(['/', '?']).next()?;
        let (host, port) = match authority.split_once(':') {
            Some((host, port)) => (host, Some(port.parse::<u16>().ok()?)),
            None => (authority, None),
        };
        let is_address = port.is_some()
            || word.contains("://")
            || HOST_SUFFIXES.iter().any(|it| variable.ends_with(*it));
        let is_surely_host = variable.ends_with("_HOST")
            || word.starts_with("http://")
            || (port.is_some() && word.contains("://"));

        let host = if host == "127.0.0.1" { LOCALHOST } else { host.trim_end_matches('.') };
        let host = host.trim_end_matches(domain).trim_end_matches('.').trim_end_matches(".svc");
        let mut labels = host.splitn(2, '.');
        let name = labels.next()?;
        is_address.then_some(Self { name, namespace: labels.next(), port, is_surely_host })
    }
}
