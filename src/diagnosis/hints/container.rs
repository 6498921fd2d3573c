//! Hints about a container's command, addresses and variables.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use super::pod;
use crate::diagnosis::containers::{arguments, is_shell};
use crate::diagnosis::inquiry::Network;
use crate::diagnosis::inventory::views::common::Strings;
use crate::diagnosis::inventory::views::pods::{
    ContainerSpec, ContainerStatus, Exit, PodVolume, VolumeMount,
};
use crate::diagnosis::inventory::{Inventory, Item, Kind};
use crate::diagnosis::path::forwards_all_ports;
use crate::model::finding::Finding;
use crate::object::quantity::Quantity;

const WORDS_MAX: usize = 500;
const MOUNTS_MAX: usize = 50;
const ADDRESSES_MAX: usize = 20;
/// A CPU limit up to this slows most programs down.
const TINY_CPU_MILLIS: i64 = 50;
/// One up to this can keep a program from starting in time.
const SMALL_CPU_MILLIS: i64 = 200;
const SHELL_OPERATORS: &[&str] = &["&&", "||", "|", ">", ">>", "<", "2>&1"];
const LOCALHOST: &str = "localhost";
const SHELLS: &[&str] = &["sh", "bash", "ash", "dash", "ksh", "zsh", "fish", "pwsh", "su"];
/// A bare word is taken for a host only in a variable whose name ends like this.
const HOST_SUFFIXES: &[&str] = &["HOST", "HOSTNAME", "ADDR", "ADDRESS", "SERVER"];

pub(super) struct Container<'a> {
    pub pod: &'a Item,
    pub name: &'a str,
    pub spec: &'a ContainerSpec,
}

/// A variable's value, or an argument if `variable` is empty.
struct Setting<'a> {
    variable: &'a str,
    value: &'a str,
}

impl<'a> Container<'a> {
    pub(super) fn all(pod: &'a Item) -> Vec<Self> {
        let specs = pod.pod().spec.all_containers();
        specs.map(|spec| Self { pod, name: &spec.name, spec }).collect()
    }

    pub(super) fn status(&self) -> Option<&'a ContainerStatus> {
        let status = &self.pod.pod().status;
        let mut all = status.init_container_statuses.iter().chain(&status.container_statuses);
        all.find(|container| container.name == self.name)
    }

    pub(super) fn mounts(&self) -> &'a [VolumeMount] {
        let mounts = &self.spec.volume_mounts;
        &mounts[..mounts.len().min(MOUNTS_MAX)]
    }

    pub(super) fn volume(&self, mount: &VolumeMount) -> Option<&'a PodVolume> {
        self.pod.pod().spec.volume_of(mount)
    }

    /// Returns the settings in the order in which they are expanded.
    fn settings(&self) -> Vec<Setting<'a>> {
        let ContainerSpec { env, command, args, .. } = self.spec;
        let variables =
            env.iter().map(|variable| Setting { variable: &variable.name, value: &variable.value });
        let arguments = command.iter().chain(args).map(|value| Setting { variable: "", value });
        variables.chain(arguments).collect()
    }

    fn place(&self, setting: &Setting<'_>) -> String {
        match setting.variable {
            "" => format!("An argument of container {}", self.name),
            variable => format!("Variable {variable} of container {}", self.name),
        }
    }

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
            self.check_address(cluster, setting, &address)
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

            let other = cluster.all(Kind::SERVICE).iter().find(|it| it.metadata.name == name)?;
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

        let server =
            local.pods_with_labels(namespace, labels).into_iter().find(|pod| pod.is_ready());
        if server.is_none() && local.list(Kind::POD, namespace).is_some() {
            let summary =
                format!("The pod names the {}, which has no ready pod.", service.subject());
            let finding = Finding::risk("DependencyDown", summary).advice("Ask why it has none.");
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

    /// A container gets variables only for the Services that exist when it starts.
    pub(super) fn late_service(&self, cluster: &Inventory) -> Option<Finding> {
        let started = match &self.status()?.state.running {
            Some(running) => running.started_at?,
            None => self.failed_exit()?.started_at?,
        };
        let settings = self.settings();
        let references = settings.iter().flat_map(|it| it.value.split('$').skip(1));

        references.take(WORDS_MAX).find_map(|rest| {
            let variable = leading_name(rest.trim_start_matches(['(', '{']));
            let name = variable.strip_suffix("_SERVICE_HOST")?.to_lowercase().replace('_', "-");
            let service =
                cluster.get(Kind::SERVICE, &self.pod.metadata.namespace, &name).found()?;

            let summary =
                format!("Container {} uses {variable}, but is older than that Service.", self.name);
            let finding = Finding::risk("ServiceNewer", summary)
                .advice(format!("Restart the pods, or use the DNS name {name}."));
            (service.metadata.creation_timestamp? > started).then_some(finding)
        })
    }

    pub(super) fn variable(&self) -> Option<Finding> {
        let settings = self.settings();
        let has_unknown_names = !self.spec.env_from.is_empty();
        // Without a command, the image's entrypoint may be a shell.
        let may_have_shell = self.spec.command.is_empty()
            || settings.iter().filter(|it| it.variable.is_empty()).any(|it| {
                it.value.rsplit(['/', '.']).next().is_some_and(|name| SHELLS.contains(&name))
            });

        let mut defined: BTreeSet<&str> = BTreeSet::new();
        for setting in &settings {
            let place = self.place(setting);
            for rest in setting.value.replace("$$", " ").split('$').skip(1) {
                let name = leading_name(rest.trim_start_matches(['(', '{']));
                // Nodes add such variables for each Service.
                let may_be_defined =
                    has_unknown_names || name.contains("_SERVICE_") || name.contains("_PORT_");
                if name.is_empty() {
                    continue;
                }

                if rest.starts_with(&format!("({name})")) {
                    if !may_be_defined && !defined.contains(name) {
                        let summary =
                            format!("{place} has $({name}), which env lacks up to there.");
                        let finding = Finding::risk("UnresolvedVariable", summary);
                        return Some(finding.advice("Define it in env, before it is used."));
                    }
                } else if !setting.variable.is_empty() && (name == "PATH" || defined.contains(name))
                {
                    let summary = format!("{place} has ${name}, which env does not expand.");
                    let advice =
                        format!("Write $({name}). Only a shell sees the image's variables.");
                    return Some(Finding::risk("VariableWithoutShell", summary).advice(advice));
                } else if setting.variable.is_empty() && !may_have_shell {
                    // An undefined name may be a part of a password.
                    let name = if defined.contains(name) { name } else { "NAME" };
                    let summary = format!("{place} has ${name}, and the command names no shell.");
                    let finding = Finding::risk("VariableWithoutShell", summary);
                    return Some(finding.advice(format!("To have it expanded, write $({name}).")));
                }
            }
            defined.insert(setting.variable);
        }
        None
    }

    /// Nodes set `NAME_PORT` to a URL for each Service, where many programs expect a number.
    pub(super) fn service_link(&self, cluster: &Inventory, log: &str) -> Option<Finding> {
        if self.failed_exit().is_none() || self.pod.pod().spec.enable_service_links == Some(false) {
            return None;
        }

        let script = arguments(self.spec).join(" ");
        let used: BTreeSet<&str> = script
            .split('$')
            .skip(1)
            .map(|it| leading_name(it.trim_start_matches(['(', '{'])))
            .collect();
        let defined: BTreeSet<&str> = self.settings().iter().map(|it| it.variable).collect();

        cluster.list(Kind::SERVICE, &self.pod.metadata.namespace)?.iter().find_map(|service| {
            let address: IpAddr = service.service().spec.cluster_ip.parse().ok()?;
            let name = &service.metadata.name;
            let variable = format!("{}_PORT", name.to_uppercase().replace('-', "_"));
            let is_used =
                used.contains(variable.as_str()) || log.contains(&format!("tcp://{address}:"));

            let summary =
                format!("The Service {name} sets {variable} to a tcp:// URL, not a number.");
            let finding = Finding::risk("ServiceLinkVariable", summary)
                .advice(format!("Set {variable} in env, or enableServiceLinks: false."));
            (is_used && !defined.contains(variable.as_str())).then_some(finding)
        })
    }

    pub(super) fn cpu_limit(&self) -> Option<Finding> {
        let millis = Quantity::parse(&self.spec.resources.limits.cpu).ok()?.millis();
        let was_killed = self.failed_exit().is_some_and(|exit| exit.exit_code > 128);
        let status = self.status().filter(|status| was_killed || status.state.running.is_some())?;
        let small = if status.ready { TINY_CPU_MILLIS } else { SMALL_CPU_MILLIS };

        let summary = format!("Container {} has a CPU limit of only {millis}m.", self.name);
        let finding = Finding::risk("CpuLimitSmall", summary)
            .advice("If it is slow to start or to answer, raise resources.limits.cpu.");
        (1..=small).contains(&millis).then_some(finding)
    }

    pub(super) fn command_line(&self) -> Option<Finding> {
        let words = arguments(self.spec);
        let name = self.name;
        if let [program, "-c", script, _, ..] = words[..]
            && is_shell(program)
            && !script.starts_with('-')
            && !script.contains('$')
        {
            let summary =
                format!("The shell of container {name} runs only the first item after -c.");
            let finding = Finding::risk("ShellIgnoresArguments", summary);
            return Some(finding.advice("Join the items into one string."));
        }

        if words.iter().any(|it| SHELL_OPERATORS.contains(it)) {
            let summary = format!("Container {name} gets a shell operator as a plain argument.");
            let finding = Finding::risk("OperatorWithoutShell", summary);
            return Some(finding.advice(r#"Write ["sh", "-c", "..."]."#));
        }

        self.failed_exit()?;
        let mut starts = words.iter().filter_map(|it| Some(it.split_once(' ')?.0));
        let summary = format!("Container {name} gets a flag and its value as one argument.");
        let finding = Finding::risk("FlagWithSpace", summary).advice("Give each its own item.");
        starts.any(|it| it.starts_with('-') && !it.contains('=')).then_some(finding)
    }

    /// Returns the last exit of an unready container, unless that was a success.
    pub(super) fn failed_exit(&self) -> Option<&'a Exit> {
        let status = self.status().filter(|status| !status.ready)?;
        status.last_exit().filter(|exit| exit.exit_code != 0)
    }

    pub(super) fn user(&self) -> Option<i64> {
        self.spec.security_context.run_as_user.or(self.pod.pod().spec.security_context.run_as_user)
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

/// Returns the variable's name at the start of `rest`, or "". A shell's `$(date)` has none.
fn leading_name(rest: &str) -> &str {
    let name = rest.split(|it: char| !it.is_ascii_alphanumeric() && it != '_').next().unwrap_or("");
    let is_upper_case =
        name.starts_with(|it: char| it.is_ascii_uppercase()) && !name.contains(char::is_lowercase);
    if is_upper_case { name } else { "" }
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
