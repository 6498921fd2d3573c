//! `clusterd check`: verifies the host's prerequisites and lists what clusterd has created on it.

use std::io::Write;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::path::Path;

use rustix::process::{Resource, getrlimit};

use self::Outcome::{Met, Unmet};
use super::host::{Role, running_role};
use super::host_options::{CheckOptions, HostOptions};
use super::inventory::HostInventory;
use crate::membership::agent;
use crate::net::options::PodNetworkBackend;
use crate::net::{self, firewall};
use crate::roles::exit_code::EXIT_FAILURE;
use crate::roles::settings::ClusterSettings;
use crate::runtime::engine::docker::DockerEngine;
use crate::runtime::engine::{Engine, EngineFeatures, Limitation};
use crate::stdx::ip::Family;
use crate::stdx::sockets;
use crate::store::encryption_of;

/// Minimum free space for the data directory: the datastore's reserved disk space plus room for container
/// writable layers.
const DISK_FREE_BYTES_MIN: u64 = 1024 * 1024 * 1024;
/// The earliest plausible system time, 2026-01-01. An earlier clock was never set, and would produce
/// invalid certificates.
const CLOCK_MIN_SECONDS: i64 = 1_767_225_600;
/// The cgroup controllers that container limits need.
const CONTROLLERS: [&str; 3] = ["cpu", "memory", "pids"];

/// The hard limit of open files below which `check` warns. DNS alone may use over 1,000.
const OPEN_FILES_MIN: u64 = 16_384;
/// The free share of Docker's disk, in percent, below which `check` warns: twice the default eviction
/// threshold.
const IMAGE_DISK_FREE_PERCENT_MIN: u64 = 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Severity {
    Ok,
    /// The check found a problem that does not prevent clusterd from running.
    Warning,
    Failure,
}

/// Whether the host meets a condition, with a sentence for the report. An unmet one says how to fix it.
#[derive(Debug)]
enum Outcome {
    Met(String),
    Unmet(String),
}

/// The name and result of one check.
#[derive(Debug)]
struct CheckResult {
    what: &'static str,
    severity: Severity,
    message: String,
}

impl CheckResult {
    fn new(what: &'static str, outcome: Outcome, if_unmet: Severity) -> Self {
        match outcome {
            Met(message) => Self { what, severity: Severity::Ok, message },
            Unmet(message) => Self { what, severity: if_unmet, message },
        }
    }
}

/// The printed form of several checks.
pub(super) struct Report {
    /// One line per check.
    pub text: String,
    pub has_failed: bool,
}

/// Returns the result of a check that clusterd cannot run without.
fn requirement(what: &'static str, outcome: Outcome) -> CheckResult {
    CheckResult::new(what, outcome, Severity::Failure)
}

/// Returns the result of a check whose failure is only a warning.
fn recommendation(what: &'static str, outcome: Outcome) -> CheckResult {
    CheckResult::new(what, outcome, Severity::Warning)
}

fn format_results(results: &[CheckResult]) -> Report {
    let lines = results.iter().map(|CheckResult { what, severity, message }| {
        let mark = match severity {
            Severity::Ok => "ok  ",
            Severity::Warning => "warn",
            Severity::Failure => "FAIL",
        };
        format!("{mark}  {what:<10}  {message}\n")
    });

    let has_failed = results.iter().any(|result| result.severity == Severity::Failure);
    Report { text: lines.collect(), has_failed }
}

/// Runs `clusterd check` and returns the exit code.
pub async fn check(mut check: CheckOptions) -> anyhow::Result<i32> {
    apply_cached_cluster_settings(&mut check.host);
    let options = &check.host;

    let prerequisites = check_prerequisites(&check).await?;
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

/// Runs all checks except the firewall's.
pub(super) async fn check_prerequisites(check: &CheckOptions) -> anyhow::Result<Report> {
    let options = &check.host;
    let running = running_role(&options.data_dir)?.is_some();
    let (docker, docker_advice) = check_docker(&options.docker_host).await;

    let mut results = vec![
        requirement("root", check_running_as_root()),
        requirement("network", check_network(options)),
        requirement("docker", docker),
        requirement("cgroups", check_cgroups(Path::new("/sys/fs/cgroup"))),
        requirement("overlay", check_overlayfs()),
    ];
    let families = options.cluster_cidr.families();
    results.extend(families.iter().map(|it| requirement("forwarding", check_ip_forwarding(it))));

    // Only masters need listening ports.
    if !is_agent(check) {
        for (what, port, flag) in [
            ("API port", options.https_port, "--https-port"),
            ("node port", options.kubelet_port, "--kubelet-port"),
        ] {
            let address = SocketAddr::new(sockets::any_address(families), port);
            results.push(requirement(what, check_port_available(address, running, flag)));
        }
    }

    results.push(requirement("clock", check_clock(jiff::Timestamp::now().as_second())));
    results.push(requirement("disk", check_disk_space(&options.data_dir)));
    let encryption = check_store_encryption(&options.data_dir);
    results.extend(encryption.map(|outcome| requirement("encryption", outcome)));

    results.push(requirement("DNS port", check_dns_port(net::DNS_SERVER_PORT)));
    results.extend(check_kernel_modules(options));
    results.extend(options.ipvs_scheduler().map(|it| requirement("IPVS", check_ipvs(it))));

    if options.pod_network == PodNetworkBackend::Cni {
        results.push(recommendation("CNI", check_cni(options)));
    }
    results.push(recommendation("route", check_default_route(options.node_ip.is_some())));
    results
        .push(recommendation("open files", check_open_files(getrlimit(Resource::Nofile).maximum)));
    results.extend(docker_advice);

    Ok(format_results(&results))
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
pub(super) fn firewall_requirements(check: &CheckOptions) -> firewall::Requirements {
    let options = &check.host;
    let ingress_ports = [options.ingress_http_port, options.ingress_https_port];
    firewall::Requirements {
        cluster_cidr: options.cluster_cidr,
        service_cidr: options.service_cidr,
        node_ip: options.node_ip,
        api_port: (!is_agent(check)).then_some(options.https_port),
        kubelet_port: options.kubelet_port,
        pod_network: options.pod_network,
        ingress_ports: firewall::listeners::served_by_node(&ingress_ports),
    }
}

fn check_firewall(check: &CheckOptions) -> Vec<CheckResult> {
    let findings = firewall::inspect(&firewall_requirements(check));
    let report = |finding: &firewall::Finding| match finding.blocks_pods {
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

/// A missing configuration is no error, because a DaemonSet usually writes it once the node runs.
fn check_cni(options: &HostOptions) -> Outcome {
    match net::cni::describe_configuration(&options.network.cni) {
        Ok(description) => Met(description),
        Err(error) => Unmet(format!("{error:#}; until then the node is NotReady")),
    }
}

/// Returns whether Docker is usable, and the recommendations for its configuration.
async fn check_docker(host: &str) -> (Outcome, Vec<CheckResult>) {
    let hint = "install Docker Engine and start it, or set --docker-host";
    let query = async {
        let engine = DockerEngine::new(host)?;
        crate::runtime::engine::Result::Ok((engine.info().await?, engine.features().await?))
    };
    let (info, features) = match query.await {
        Ok(found) => found,
        Err(error) => {
            return (Unmet(format!("cannot reach Docker at {host} ({error}): {hint}")), Vec::new());
        }
    };

    let version = &info.version;
    let cgroup_version = &info.cgroup_version;
    let outcome = match info.memory_limits {
        true => Met(format!("Docker {version} is running at {host}, cgroup v{cgroup_version}")),
        false => Unmet("Docker cannot limit memory: boot with cgroup_enable=memory".to_owned()),
    };

    let systemd_owns_cgroups = cgroup_version == "2" && Path::new("/run/systemd/system").exists();
    let root = Path::new(&info.root);
    let images = features.image_directory.as_deref();
    let mut advice = vec![
        recommendation("driver", check_cgroup_driver(&features, systemd_owns_cgroups)),
        recommendation("restarts", check_live_restore(&features)),
        recommendation("image disk", check_image_disk(images.unwrap_or(root))),
    ];
    advice.extend(features.limitations.iter().copied().map(report_limitation));
    (outcome, advice)
}

fn report_limitation(limitation: Limitation) -> CheckResult {
    let outcome = Unmet(limitation.to_string());
    match limitation {
        Limitation::Snap => requirement("snap", outcome),
        Limitation::RemappedUsers => recommendation("userns", outcome),
        Limitation::IgnoresFileCapabilities => recommendation("file caps", outcome),
    }
}

fn check_cgroup_driver(features: &EngineFeatures, systemd: bool) -> Outcome {
    match features.cgroup_driver.as_str() {
        "" => Unmet("Docker uses no cgroups, so resource limits are not enforced".to_owned()),
        "cgroupfs" if systemd => Unmet(
            "Docker's cgroup driver is cgroupfs, but systemd manages this \
            host's cgroups: remove native.cgroupdriver from Docker's options"
                .to_owned(),
        ),
        driver => Met(format!("Docker's cgroup driver is {driver}")),
    }
}

fn check_live_restore(features: &EngineFeatures) -> Outcome {
    match features.live_restore {
        true => Met("pods keep running while Docker restarts (live-restore)".to_owned()),
        false => Unmet(
            "a restart or upgrade of Docker restarts all pods: set \"live-restore\": true \
            in /etc/docker/daemon.json, then run systemctl reload docker"
                .to_owned(),
        ),
    }
}

fn check_image_disk(root: &Path) -> Outcome {
    let stat = match rustix::fs::statvfs(root) {
        Ok(stat) => stat,
        Err(error) => return Unmet(format!("cannot inspect {}: {error}", root.display())),
    };

    let percent = (stat.f_bavail * 100).checked_div(stat.f_blocks).unwrap_or(100);
    let mebibytes = stat.f_bavail * stat.f_frsize / (1024 * 1024);
    let text = format!("{mebibytes} MiB ({percent}%) free for {}", root.display());
    match percent >= IMAGE_DISK_FREE_PERCENT_MIN {
        true => Met(text),
        false => Unmet(format!(
            "{text}: the node evicts pods when this disk is nearly full; free up space (docker \
             system df) or change --eviction-hard"
        )),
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

fn check_cgroups(root: &Path) -> Outcome {
    let Ok(available) = std::fs::read_to_string(root.join("cgroup.controllers")) else {
        let missing: Vec<&str> =
            CONTROLLERS.into_iter().filter(|one| !root.join(one).is_dir()).collect();
        return match missing.is_empty() {
            true => Met("version 1".to_owned()),
            false => Unmet(format!("{} not mounted: mount cgroup2", missing.join(", "))),
        };
    };

    let available: Vec<&str> = available.split_whitespace().collect();
    let missing: Vec<&str> =
        CONTROLLERS.into_iter().filter(|one| !available.contains(one)).collect();
    match missing.is_empty() {
        true => Met("version 2".to_owned()),
        false => Unmet(format!(
            "controllers missing: {}; enable them in the parent's cgroup.subtree_control",
            missing.join(", ")
        )),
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

fn check_ip_forwarding(family: Family) -> Outcome {
    let setting = match family {
        Family::V4 => "net.ipv4.ip_forward",
        Family::V6 => "net.ipv6.conf.all.forwarding",
    };
    let path = format!("/proc/sys/{}", setting.replace('.', "/"));

    match std::fs::read_to_string(&path) {
        Ok(text) if text.trim() == "1" => Met(format!("{family} forwarding is enabled")),
        Ok(_) if rustix::fs::access(&path, rustix::fs::Access::WRITE_OK).is_ok() => {
            Met(format!("{family} forwarding is disabled; the node enables it at startup"))
        }
        Ok(_) => Unmet(format!("{path} is 0 and read-only: sysctl {setting}=1")),
        Err(error) if family == Family::V6 && error.kind() == std::io::ErrorKind::NotFound => {
            Unmet("the kernel has no IPv6: boot it without ipv6.disable=1".to_owned())
        }
        Err(error) => Unmet(format!("cannot read {path}: {error}")),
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

    impl Outcome {
        fn is_met(&self) -> bool {
            matches!(self, Met(_))
        }

        fn unwrap_unmet(self) -> String {
            match self {
                Unmet(message) => message,
                Met(message) => panic!("the condition is met: {message}"),
            }
        }
    }

    #[test]
    fn failed_checks_include_a_fix() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("cgroup.controllers"), "cpu pids\n").unwrap();
        let message = check_cgroups(dir.path()).unwrap_unmet();
        assert!(message.contains("memory") && message.contains("subtree_control"), "{message}");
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
        let mut features = EngineFeatures::default();
        let mut results = vec![recommendation("restarts", check_live_restore(&features))];
        let Report { text, has_failed } = format_results(&results);
        assert!(
            text.starts_with("warn  restarts    ") && text.contains("live-restore") && !has_failed
        );
        results.push(requirement("clock", check_clock(0)));
        assert!(format_results(&results).has_failed);
        assert!(!check_open_files(Some(4096)).is_met() && check_open_files(Some(524_288)).is_met());
        features.cgroup_driver = "cgroupfs".to_owned();
        assert!(check_cgroup_driver(&features, false).is_met());
        assert!(!check_cgroup_driver(&features, true).is_met());
    }
}
