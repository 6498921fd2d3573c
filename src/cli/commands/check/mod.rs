//! `clusterd check`: verifies the host's prerequisites and lists what clusterd has created on it.

mod conntrack;
mod docker;
mod kernel;
mod report;
pub(crate) mod running;

use std::io::Write;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::path::Path;

use clap::Args as _;
use rustix::process::{Resource, getrlimit};

use self::kernel::Kernel;
use self::report::Outcome::{self, Met, Unmet};
use self::report::{CheckResult, Report, format_results, recommendation, requirement};
use super::cli::Command;
use super::host::{Role, running_role};
use super::host_options::{CheckOptions, HostOptions};
use super::inventory::HostInventory;
use crate::cli::commands::configuration::{self, RoleOptions};
use crate::cli::process::exit_code::EXIT_FAILURE;
use crate::cluster::membership::agent;
use crate::config::cluster_settings::ClusterSettings;
use crate::config::last_address::LastAddress;
use crate::net::options::PodNetworkBackend;
use crate::net::{self, firewall};
use crate::stdx::net::ip::{DualStack, Family};
use crate::stdx::net::sockets;
use crate::stdx::os::sysctl::Sysctls;
use crate::stdx::tasks::blocking::spawn_blocking;
use crate::store::encryption_of;

/// Minimum free space for the data directory: the datastore's reserved disk space plus room for container
/// writable layers.
const DISK_FREE_BYTES_MIN: u64 = 1024 * 1024 * 1024;
/// The earliest plausible system time, 2026-01-01. An earlier clock was never set, and would produce
/// invalid certificates.
const CLOCK_MIN_SECONDS: i64 = 1_767_225_600;

/// The hard limit of open files below which `check` warns. DNS alone may use over 1,000.
const OPEN_FILES_MIN: u64 = 16_384;

/// Why the host is checked.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    Inspection,
    /// The node is about to start, or to start again with other settings.
    Installation,
}

/// Runs `clusterd check` and returns the exit code.
pub async fn check(mut check: CheckOptions) -> anyhow::Result<i32> {
    apply_cached_cluster_settings(&mut check.host);
    let options = &check.host;

    if !rustix::process::geteuid().is_root() && running_role(&options.data_dir).is_err() {
        std::io::stdout().write_all(check_installed_host_without_root(options).text.as_bytes())?;
        return Ok(EXIT_FAILURE);
    }

    let prerequisites = check_prerequisites(&check, Purpose::Inspection).await?;
    let firewall = format_results(&check_firewall(&check));
    let mut text = prerequisites.text + &firewall.text;

    let resources = HostInventory::inspect_host(options, &[]).await;
    let running = running_role(&options.data_dir)?;
    let state =
        running.map(|role| format!("; {} is running", role.description())).unwrap_or_default();
    match resources.lines.is_empty() && resources.unknown.is_empty() {
        true => text.push_str("\nNo clusterd resources found on this host.\n"),
        false => text.push_str(&format!(
            "\nclusterd resources on this host{state}:\n{}",
            resources.to_text()
        )),
    }

    std::io::stdout().write_all(text.as_bytes())?;
    Ok(if prerequisites.has_failed || firewall.has_failed { EXIT_FAILURE } else { 0 })
}

/// Runs the checks that hold without the data directory. The others would blame a running server for its
/// own ports and address ranges.
fn check_installed_host_without_root(options: &HostOptions) -> Report {
    let kernel = Kernel { root: Path::new("/") };
    let skipped = format!(
        "the checks of Docker, the network and {} need root: run it with sudo",
        options.data_dir.display()
    );

    format_results(&[
        kernel.check_version(),
        requirement("cgroups", kernel.check_cgroups()),
        requirement("overlay", check_overlayfs()),
        requirement("clock", check_clock(jiff::Timestamp::now().as_second())),
        requirement("disk", check_disk_space(&options.data_dir)),
        requirement("root", Unmet(skipped)),
    ])
}

/// Runs all checks except the firewall's.
pub(super) async fn check_prerequisites(
    check: &CheckOptions,
    purpose: Purpose,
) -> anyhow::Result<Report> {
    let options = &check.host;
    let running = running_role(&options.data_dir)?.is_some();

    let mut results = vec![requirement("root", check_running_as_root())];
    if !check.disable_agent {
        results.extend(check_node(options, running && purpose == Purpose::Inspection).await);
    }

    // Only masters need listening ports.
    if !is_agent(check) {
        let any_address = sockets::any_address(options.cluster_cidr.families());
        let api = SocketAddr::new(any_address, options.https_port);
        results.push(requirement("API port", check_port_available(api, running, "--https-port")));

        if !check.disable_agent {
            let kubelet = SocketAddr::new(any_address, options.kubelet_port);
            let outcome = check_port_available(kubelet, running, "--kubelet-port");
            results.push(requirement("node port", outcome));
        }
    }

    let clock = match crate::cli::process::health::saved_clock_fault(&options.data_dir) {
        Some(fault) if running && purpose == Purpose::Inspection => Unmet(fault.message),
        _ => check_clock(jiff::Timestamp::now().as_second()),
    };
    results.push(requirement("clock", clock));
    results.push(requirement("disk", check_disk_space(&options.data_dir)));
    let encryption = check_store_encryption(&options.data_dir);
    results.extend(encryption.map(|outcome| requirement("encryption", outcome)));

    results.push(recommendation("route", check_default_route(options.node_ip.is_some())));
    results
        .push(recommendation("open files", check_open_files(getrlimit(Resource::Nofile).maximum)));

    Ok(format_results(&results))
}

/// Checks what only a host with pods needs.
async fn check_node(options: &HostOptions, is_running: bool) -> Vec<CheckResult> {
    let kernel = Kernel { root: Path::new("/") };
    let mut results = vec![
        kernel.check_version(),
        requirement("cgroups", kernel.check_cgroups()),
        requirement("overlay", check_overlayfs()),
    ];
    results.extend(kernel.check_page_size().map(|it| recommendation("page size", it)));
    results.extend(kernel.check_swap().map(|it| recommendation("swap", it)));
    results.extend(docker::check(&options.docker_host, &kernel).await);

    results.push(requirement("network", check_network(options)));
    for family in options.cluster_cidr.families().iter() {
        let is_in_use = is_running && node_uses_family(options, family);
        results.push(requirement("forwarding", kernel.check_forwarding(family, is_in_use)));
    }
    results.extend(check_routing(options).await.map(|outcome| recommendation("routing", outcome)));
    results.extend(conntrack::check(Sysctls::of_host(), options.network.conntrack));
    results.push(requirement("DNS port", check_dns_port(net::DNS_SERVER_PORT)));
    results.extend(check_kernel_modules(options));
    results.extend(options.ipvs_scheduler().map(|it| requirement("IPVS", check_ipvs(it))));

    if options.pod_network == PodNetworkBackend::Cni {
        results.push(recommendation("CNI", check_cni(options)));
    }
    results
}

/// Returns whether the running node already uses `family`.
///
/// The user may be checking a second family before adding it. The check must then not advise enabling
/// forwarding, because the node first protects the host's IPv6 routes.
fn node_uses_family(options: &HostOptions, family: Family) -> bool {
    if family == options.cluster_cidr.families().primary() {
        return true;
    }

    let service = options.service_cidr.get(family);
    service.is_some_and(|range| net::routes_service_range(range).unwrap_or(true))
}

/// Returns the options for `clusterd check` that describe the role's paths, ports and address ranges.
pub(super) fn check_options(role: &RoleOptions) -> anyhow::Result<CheckOptions> {
    let command = CheckOptions::augment_args(clap::Command::new("check"));
    let defaults = command.try_get_matches_from(["check"])?;
    let mut checks = <CheckOptions as clap::FromArgMatches>::from_arg_matches(&defaults)?;

    let host = &mut checks.host;
    match role {
        RoleOptions::Server(server) => {
            host.data_dir.clone_from(&server.data_dir);
            host.docker_host.clone_from(&server.docker_host);
            host.https_port = server.https_port;
            host.kubelet_port = if server.disable_agent { 0 } else { server.kubelet_port };
            host.cluster_cidr = server.cluster_cidr;
            host.service_cidr = server.service_cidr;
            host.cluster_dns = server.cluster_dns;
            host.pod_network = server.pod_network;
            host.proxy_mode = server.proxy_mode;
            host.network = server.network.clone();
            host.node_ip = server.node_ip;
            checks.disable_agent = server.disable_agent;
            checks.joins = server.join.is_some();
        }
        RoleOptions::Agent(agent) => {
            host.data_dir.clone_from(&agent.data_dir);
            host.docker_host.clone_from(&agent.docker_host);
            host.kubelet_port = agent.kubelet_port;
            host.node_ip = agent.node_ip;
            host.proxy_mode = agent.proxy_mode;
            host.network = agent.network.clone();
            checks.agent = true;
        }
    }

    apply_cached_cluster_settings(&mut checks.host);
    Ok(checks)
}

fn is_agent(check: &CheckOptions) -> bool {
    check.agent || Role::from_data_dir(&check.host.data_dir) == Some(Role::Agent)
}

/// Takes the settings that an agent or a joined master has received from the cluster.
pub(super) fn apply_cached_cluster_settings(options: &mut HostOptions) {
    if let Some(cluster) = read_cached_cluster_settings(&options.data_dir) {
        options.adopt(&cluster);
    }
}

/// Returns `None` on a new host, and for users other than root, who may still check the host.
fn read_cached_cluster_settings(data_dir: &Path) -> Option<ClusterSettings> {
    let of_agent = data_dir.join(agent::DIRECTORY).join(agent::CLUSTER);
    let of_master = data_dir.join(crate::api::masters::files::SETTINGS);

    let bytes = std::fs::read(of_agent).or_else(|_| std::fs::read(of_master)).ok()?;
    ClusterSettings::read(&serde_json::from_slice(&bytes).ok()?).ok()
}

/// Returns the traffic that the host's firewall must allow. That includes the ingress's ports only while it
/// listens on them, so that nobody is told to open a port that nothing serves.
fn firewall_requirements(check: &CheckOptions) -> firewall::Requirements {
    let options = &check.host;
    let ingress_ports = [options.ingress_http_port, options.ingress_https_port];
    // A joined host has chosen the address that leads to the masters, which need not be the default route's.
    let chosen = LastAddress::read(&options.data_dir).map(|last| DualStack::single(last.address));

    firewall::Requirements {
        cluster_cidr: options.cluster_cidr,
        service_cidr: options.service_cidr,
        node_ip: options.node_ip.or(chosen),
        api_port: (!is_agent(check)).then_some(options.https_port),
        pod_network: options.pod_network,
        ingress_ports: firewall::listeners::served_by_node(&ingress_ports),
    }
}

/// Returns what the firewall blocks. A single server needs no port for other hosts.
pub(super) fn inspect_firewall(check: &CheckOptions) -> anyhow::Result<Vec<firewall::Finding>> {
    let expects_hosts = check.joins || check.disable_agent || is_agent(check);
    firewall::inspect(&firewall_requirements(check), expects_hosts)
}

/// Prints the commands that open the firewall to a joining host, if a master runs on this host.
pub(crate) fn print_firewall_commands_for_join() {
    match inspect_firewall_for_join() {
        Ok(findings) if findings.is_empty() => {}
        Ok(findings) => {
            eprintln!(
                "Before a host joins, open the firewall on each host of the cluster, as root."
            );
            findings.iter().for_each(|finding| eprintln!("{finding}"));
        }
        // The user may not be root.
        Err(error) => tracing::debug!("cannot inspect the firewall: {error:#}"),
    }
}

fn inspect_firewall_for_join() -> anyhow::Result<Vec<firewall::Finding>> {
    let parsed = configuration::load(&["clusterd".into(), "check".into()])?;
    let Command::Check(mut check) = parsed.cli.command else { return Ok(Vec::new()) };
    if running_role(&check.host.data_dir)?.is_none() {
        return Ok(Vec::new());
    }

    apply_cached_cluster_settings(&mut check.host);
    firewall::inspect(&firewall_requirements(&check), true)
}

fn check_firewall(check: &CheckOptions) -> Vec<CheckResult> {
    let findings = inspect_firewall(check);
    let report = |finding: &firewall::Finding| match finding.blocks_pods && !check.disable_agent {
        true => requirement("firewall", Unmet(finding.to_string())),
        false => recommendation("firewall", Unmet(finding.to_string())),
    };

    let outcome = match findings {
        Ok(findings) if !findings.is_empty() => return findings.iter().map(report).collect(),
        Ok(_) => Met("no rule blocks the cluster's traffic".to_owned()),
        Err(error) => Unmet(format!("cannot read the rules: {error:#}")),
    };
    vec![recommendation("firewall", outcome)]
}

fn check_running_as_root() -> Outcome {
    match rustix::process::geteuid().is_root() {
        true => Met("running as root".to_owned()),
        false => Unmet("the node needs root: run it with sudo".to_owned()),
    }
}

fn check_network(options: &HostOptions) -> Outcome {
    let problems =
        net::preflight_for(options.pod_network, options.cluster_cidr, options.service_cidr);
    match problems.is_empty() {
        true => Met("nftables and veth work, the address ranges are free".to_owned()),
        false => Unmet(problems.join("; ")),
    }
}

/// Has a result only if there is something to report.
async fn check_routing(options: &HostOptions) -> Option<Outcome> {
    let HostOptions { cluster_cidr, service_cidr, .. } = *options;
    let search =
        spawn_blocking(move || net::podnet::diversion::describe(cluster_cidr, service_cidr));
    search.await.ok()?.unwrap_or_else(|error| Some(error.to_string())).map(Unmet)
}

/// A missing configuration is no error, because a DaemonSet usually writes it once the node runs.
fn check_cni(options: &HostOptions) -> Outcome {
    match net::cni::describe_configuration(&options.network.cni) {
        Ok(description) => Met(description),
        Err(error) => Unmet(format!("{error:#}; until then the node is NotReady")),
    }
}

fn check_open_files(hard_limit: Option<u64>) -> Outcome {
    match hard_limit {
        None => Met("there is no limit".to_owned()),
        Some(limit) if limit >= OPEN_FILES_MIN => Met(format!("the hard limit is {limit}")),
        Some(limit) => Unmet(format!(
            "the hard limit is {limit}: raise it to at least {OPEN_FILES_MIN} (ulimit -Hn, or \
             LimitNOFILE in a systemd unit)"
        )),
    }
}

fn check_default_route(has_node_ip: bool) -> Outcome {
    match net::default_route_interface() {
        Ok(Some(link)) => Met(format!("the default route uses {link}")),
        Ok(None) if has_node_ip => Met("there is no default route; --node-ip is set".to_owned()),
        Ok(None) => Unmet(
            "there is no default route to take the node's address from: add one, or \
            set --node-ip"
                .to_owned(),
        ),
        Err(error) => Unmet(format!("cannot read the routes: {error:#}")),
    }
}

/// Returns `None` if nftables is unavailable, which the network check reports.
fn check_kernel_modules(options: &HostOptions) -> Option<CheckResult> {
    let missing =
        net::modules::find_missing(options.pod_network, options.cluster_cidr.families()).ok()?;
    let describe = |modules: &[&str], needed_by: &str| {
        Unmet(format!(
            "{needed_by} need {}: install the running kernel's modules, or reboot if the kernel was \
             upgraded",
            modules.join(", ")
        ))
    };

    Some(match (&missing.required[..], &missing.for_several_nodes[..]) {
        ([], []) => requirement("modules", Met("the kernel has the network modules".to_owned())),
        ([], modules) => recommendation("modules", describe(modules, "clusters of several nodes")),
        (modules, _) => requirement("modules", describe(modules, "Services")),
    })
}

fn check_ipvs(scheduler: net::options::IpvsScheduler) -> Outcome {
    match net::proxy::ipvs::probe(scheduler) {
        Ok(_) => Met("the kernel has IPVS and the scheduler".to_owned()),
        Err(error) => Unmet(format!("{error:#}")),
    }
}

/// Checks that no process has bound the DNS server's port on all addresses.
fn check_dns_port(port: u16) -> Outcome {
    // The cluster DNS address may not exist yet. An unused loopback address has the same conflicts.
    let address = (Ipv4Addr::new(127, 0, 53, 53), port);
    match TcpListener::bind(address).and_then(|_| UdpSocket::bind(address)) {
        Err(error) if error.kind() == std::io::ErrorKind::AddrInUse => Unmet(format!(
            "{port} is in use on all addresses; stop the process that uses it (ss -lntup), or bind \
             it to specific addresses"
        )),
        _ => Met(format!("{port} is available to cluster DNS")),
    }
}

fn check_overlayfs() -> Outcome {
    let known = match std::fs::read_to_string("/proc/filesystems") {
        Ok(known) => known,
        Err(error) => return Unmet(format!("cannot read /proc/filesystems: {error}")),
    };

    match known.split_whitespace().any(|word| word == "overlay") {
        true => Met("the kernel has overlayfs".to_owned()),
        false => Unmet("the kernel has no overlayfs: modprobe overlay".to_owned()),
    }
}

fn check_port_available(address: SocketAddr, running: bool, flag: &str) -> Outcome {
    let port = address.port();
    match TcpListener::bind(address) {
        Ok(_) => Met(format!("{port} is free")),
        Err(_) if running => Met(format!("{port} is in use by the running server")),
        Err(error) => Unmet(format!(
            "{port}: {error}; stop the process that uses it (ss -lntp), or change {flag}"
        )),
    }
}

fn check_clock(seconds: i64) -> Outcome {
    match seconds >= CLOCK_MIN_SECONDS {
        true => Met("the system time is set".to_owned()),
        false => Unmet(
            "the system time is in the past, so certificates would be invalid; set it (NTP)"
                .to_owned(),
        ),
    }
}

fn check_disk_space(data: &Path) -> Outcome {
    let existing = data.ancestors().find(|path| path.exists()).unwrap_or(Path::new("/"));
    let stat = match rustix::fs::statvfs(existing) {
        Ok(stat) => stat,
        Err(error) => return Unmet(format!("cannot inspect {}: {error}", existing.display())),
    };

    let free = stat.f_bavail * stat.f_frsize;
    let text = format!("{} MiB free for {}", free / (1024 * 1024), data.display());
    match free >= DISK_FREE_BYTES_MIN {
        true => Met(text),
        false => Unmet(format!(
            "{text}: at least {} MiB are needed; free up space or choose another --data-dir",
            DISK_FREE_BYTES_MIN / (1024 * 1024)
        )),
    }
}

/// Describes the encryption outcome of the store, or returns `None` if there is no store.
fn check_store_encryption(data: &Path) -> Option<Outcome> {
    let store = data.join("store");
    if !store.exists() {
        return None;
    }

    let message = match encryption_of(&store) {
        Ok(Some(found)) if found.is_rotation_complete() => {
            format!("all data is encrypted with key {}", found.key)
        }
        Ok(Some(found)) => format!("re-encrypting data with key {}", found.key),
        Ok(None) => {
            "the store is not encrypted yet; encryption starts at the next server start".to_owned()
        }
        Err(error) => return Some(Unmet(error.to_string())),
    };
    Some(Met(message))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_checks_include_a_fix() {
        assert!(!check_clock(0).is_met() && check_clock(CLOCK_MIN_SECONDS).is_met());
        let taken = TcpListener::bind((Ipv4Addr::UNSPECIFIED, 0)).unwrap();
        let address = taken.local_addr().unwrap();
        assert!(
            check_port_available(address, false, "--https-port")
                .unwrap_unmet()
                .contains("--https-port")
        );
        assert!(check_port_available(address, true, "--https-port").is_met());
        assert!(check_dns_port(address.port()).unwrap_unmet().contains("ss -lntup"));
    }

    #[test]
    fn a_warning_does_not_fail_the_check() {
        let mut results = vec![recommendation("open files", check_open_files(Some(4096)))];
        let Report { text, has_failed } = format_results(&results);
        assert!(text.starts_with("warn  open files  ") && text.contains("ulimit") && !has_failed);

        results.push(requirement("clock", check_clock(0)));
        assert!(format_results(&results).has_failed);
        assert!(!check_open_files(Some(4096)).is_met() && check_open_files(Some(524_288)).is_met());
    }
}
