//! `clusterd check`: verifies the host's prerequisites and lists what clusterd has created on it.

use std::io::Write;
use std::net::{Ipv4Addr, TcpListener};
use std::path::Path;

use super::host::{Role, running_role};
use super::inventory::HostInventory;
use crate::net;
use crate::roles::EXIT_FAILURE;
use crate::roles::cli::{CheckOptions, HostOptions};
use crate::runtime::engine::Engine;
use crate::runtime::engine::docker::DockerEngine;
use crate::store::encryption_of;

/// Minimum free space for the data directory: the datastore's reserved disk space plus room for container
/// writable layers.
const DISK_FREE_BYTES_MIN: u64 = 1024 * 1024 * 1024;
/// The earliest plausible system time, 2026-01-01. An earlier clock was never set, and would produce
/// invalid certificates.
const CLOCK_MIN_SECONDS: i64 = 1_767_225_600;
/// The cgroup controllers that container limits need.
const CONTROLLERS: [&str; 3] = ["cpu", "memory", "pids"];

/// The name and result of one check.
struct CheckResult {
    what: &'static str,
    state: Result<String, String>,
}

fn check_result(what: &'static str, state: Result<String, String>) -> CheckResult {
    CheckResult { what, state }
}

/// Runs `clusterd check` and returns the exit code.
pub async fn check(check: CheckOptions) -> anyhow::Result<i32> {
    let options = check.host;
    let running = running_role(&options.data_dir)?;
    let role = running.or_else(|| Role::from_data_dir(&options.data_dir));
    let mut findings = vec![check_result("root", check_running_as_root())];
    findings.push(check_result("network", check_network(&options)));
    findings.push(check_result("docker", check_docker(&options.docker_host).await));
    findings.push(check_result("cgroups", check_cgroups(Path::new("/sys/fs/cgroup"))));
    findings.push(check_result("overlay", check_overlayfs()));
    findings.push(check_result("forwarding", check_ip_forwarding()));
    // Only masters need listening ports.
    if !check.agent && !matches!(role, Some(Role::Agent)) {
        let running = running.is_some();
        findings.push(check_result(
            "API port",
            check_port_available(options.https_port, running, "--https-port"),
        ));
        findings.push(check_result(
            "node port",
            check_port_available(options.kubelet_port, running, "--kubelet-port"),
        ));
    }
    findings.push(check_result("clock", check_clock(jiff::Timestamp::now().as_second())));
    findings.push(check_result("disk", check_disk_space(&options.data_dir)));
    findings.extend(
        check_store_encryption(&options.data_dir).map(|state| check_result("encryption", state)),
    );
    let mut text = String::new();
    for CheckResult { what, state } in &findings {
        let (mark, message) = match state {
            Ok(message) => ("ok  ", message),
            Err(message) => ("FAIL", message),
        };
        text.push_str(&format!("{mark}  {what:<10}  {message}\n"));
    }
    let resources = HostInventory::inspect_host(&options, &[]).await;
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
    let failed = findings.iter().any(|finding| finding.state.is_err());
    Ok(if failed { EXIT_FAILURE } else { 0 })
}

fn check_running_as_root() -> Result<String, String> {
    match rustix::process::geteuid().is_root() {
        true => Ok("running as root".to_owned()),
        false => Err("the node needs root: run it with sudo".to_owned()),
    }
}

fn check_network(options: &HostOptions) -> Result<String, String> {
    let problems = net::preflight(options.cluster_cidr, options.service_cidr);
    match problems.is_empty() {
        true => Ok("nftables and veth work, the address ranges are free".to_owned()),
        false => Err(problems.join("; ")),
    }
}

async fn check_docker(host: &str) -> Result<String, String> {
    let hint = "install Docker Engine and start it (scripts/up does), or set --docker-host";
    let info = match DockerEngine::new(host) {
        Ok(engine) => engine.info().await,
        Err(error) => Err(error),
    };
    match info {
        Err(error) => Err(format!("cannot reach Docker at {host} ({error}): {hint}")),
        Ok(info) if !info.memory_limits => {
            Err("Docker cannot limit memory: boot with cgroup_enable=memory".to_owned())
        }
        Ok(info) => Ok(format!(
            "Docker {} is running at {host}, cgroup v{}",
            info.version, info.cgroup_version
        )),
    }
}

fn check_cgroups(root: &Path) -> Result<String, String> {
    let Ok(available) = std::fs::read_to_string(root.join("cgroup.controllers")) else {
        let missing: Vec<&str> =
            CONTROLLERS.into_iter().filter(|one| !root.join(one).is_dir()).collect();
        return match missing.is_empty() {
            true => Ok("version 1".to_owned()),
            false => Err(format!("{} not mounted: mount cgroup2", missing.join(", "))),
        };
    };
    let available: Vec<&str> = available.split_whitespace().collect();
    let missing: Vec<&str> =
        CONTROLLERS.into_iter().filter(|one| !available.contains(one)).collect();
    match missing.is_empty() {
        true => Ok("version 2".to_owned()),
        false => Err(format!(
            "controllers missing: {}; enable them in the parent's cgroup.subtree_control",
            missing.join(", ")
        )),
    }
}

fn check_overlayfs() -> Result<String, String> {
    let known = std::fs::read_to_string("/proc/filesystems").unwrap_or_default();
    match known.split_whitespace().any(|word| word == "overlay") {
        true => Ok("the kernel has overlayfs".to_owned()),
        false => Err("the kernel has no overlayfs: modprobe overlay".to_owned()),
    }
}

fn check_ip_forwarding() -> Result<String, String> {
    let path = "/proc/sys/net/ipv4/ip_forward";
    match std::fs::read_to_string(path) {
        Ok(text) if text.trim() == "1" => Ok("IPv4 forwarding is enabled".to_owned()),
        Ok(_) => {
            let writable = rustix::fs::access(path, rustix::fs::Access::WRITE_OK).is_ok();
            match writable {
                true => {
                    Ok("IPv4 forwarding is disabled; the node enables it at startup".to_owned())
                }
                false => Err(format!("{path} is 0 and read-only: sysctl net.ipv4.ip_forward=1")),
            }
        }
        Err(error) => Err(format!("cannot read {path}: {error}")),
    }
}

fn check_port_available(port: u16, running: bool, flag: &str) -> Result<String, String> {
    match TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)) {
        Ok(_) => Ok(format!("{port} is free")),
        Err(_) if running => Ok(format!("{port} is in use by the running server")),
        Err(error) => Err(format!(
            "{port}: {error}; stop the process that uses it (ss -lntp), or change {flag}"
        )),
    }
}

fn check_clock(seconds: i64) -> Result<String, String> {
    match seconds >= CLOCK_MIN_SECONDS {
        true => Ok("the system time is set".to_owned()),
        false => {
            Err("the system time is in the past, so certificates would be invalid; set it (NTP)"
                .to_owned())
        }
    }
}

fn check_disk_space(data: &Path) -> Result<String, String> {
    let existing = data.ancestors().find(|path| path.exists()).unwrap_or(Path::new("/"));
    let stat = rustix::fs::statvfs(existing)
        .map_err(|error| format!("cannot inspect {}: {error}", existing.display()))?;
    let free = stat.f_bavail * stat.f_frsize;
    let text = format!("{} MiB free for {}", free / (1024 * 1024), data.display());
    match free >= DISK_FREE_BYTES_MIN {
        true => Ok(text),
        false => Err(format!(
            "{text}: at least {} MiB are needed; free up space or choose another --data-dir",
            DISK_FREE_BYTES_MIN / (1024 * 1024)
        )),
    }
}

/// Describes the encryption state of the store, or returns `None` if there is no store.
fn check_store_encryption(data: &Path) -> Option<Result<String, String>> {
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
        Err(error) => return Some(Err(error.to_string())),
    };
    Some(Ok(message))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_checks_include_a_fix() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("cgroup.controllers"), "cpu pids\n").unwrap();
        let message = check_cgroups(dir.path()).unwrap_err();
        assert!(message.contains("memory") && message.contains("subtree_control"), "{message}");
        assert!(check_clock(0).is_err() && check_clock(CLOCK_MIN_SECONDS).is_ok());
        let taken = TcpListener::bind((Ipv4Addr::UNSPECIFIED, 0)).unwrap();
        let number = taken.local_addr().unwrap().port();
        assert!(
            check_port_available(number, false, "--https-port")
                .unwrap_err()
                .contains("--https-port")
        );
        assert!(check_port_available(number, true, "--https-port").is_ok());
    }
}
