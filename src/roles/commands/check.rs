//! `clusterd check`: verifies the host's prerequisites and lists what clusterd has created on it.

use std::io::Write;
use std::net::{Ipv4Addr, TcpListener};
use std::path::Path;

use super::host::{Role, running};
use super::inventory::Inventory;
use crate::net;
use crate::roles::EXIT_FAILURE;
use crate::roles::cli::{CheckOptions, HostOptions};
use crate::runtime::docker::DockerEngine;
use crate::runtime::engine::Engine;
use crate::store::encryption_of;

/// Free bytes below which a data directory is too small: the store's own reserve and some images'
/// worth of writable layers.
const DISK_FREE_BYTES_MIN: u64 = 1024 * 1024 * 1024;
/// A clock before this (2026-01-01) was never set; certificates made by it would be useless.
const CLOCK_MIN_SECONDS: i64 = 1_767_225_600;
/// Controllers that limits of containers need.
const CONTROLLERS: [&str; 3] = ["cpu", "memory", "pids"];

/// One thing that was looked at: its name, and what was found or what is wrong.
struct Finding {
    what: &'static str,
    state: Result<String, String>,
}

fn finding(what: &'static str, state: Result<String, String>) -> Finding {
    Finding { what, state }
}

/// `clusterd check`.
pub async fn check(check: CheckOptions) -> anyhow::Result<i32> {
    let options = check.host;
    let running = running(&options.data_dir)?;
    let role = running.or_else(|| Role::of(&options.data_dir));
    let mut findings = vec![finding("root", root())];
    findings.push(finding("network", network(&options)));
    findings.push(finding("docker", docker(&options.docker_host).await));
    findings.push(finding("cgroups", cgroups(Path::new("/sys/fs/cgroup"))));
    findings.push(finding("overlay", overlay()));
    findings.push(finding("forwarding", forwarding()));
    // Masters listen, agents call them.
    if !check.agent && !matches!(role, Some(Role::Agent)) {
        let running = running.is_some();
        findings.push(finding("API port", port(options.https_port, running, "--https-port")));
        findings.push(finding("node port", port(options.kubelet_port, running, "--kubelet-port")));
    }
    findings.push(finding("clock", clock(jiff::Timestamp::now().as_second())));
    findings.push(finding("disk", disk(&options.data_dir)));
    findings.extend(encryption(&options.data_dir).map(|state| finding("encryption", state)));
    let mut text = String::new();
    for Finding { what, state } in &findings {
        let (mark, said) = match state {
            Ok(said) => ("ok  ", said),
            Err(said) => ("FAIL", said),
        };
        text.push_str(&format!("{mark}  {what:<10}  {said}\n"));
    }
    let made = Inventory::find(&options, &[]).await;
    let state = running.map(|role| format!("; {} runs", role.shown())).unwrap_or_default();
    match made.lines.is_empty() && made.unknown.is_empty() {
        true => text.push_str("\nNothing of clusterd is on this host.\n"),
        false => text.push_str(&format!("\nOf clusterd on this host{state}:\n{}", made.text())),
    }
    std::io::stdout().write_all(text.as_bytes())?;
    let failed = findings.iter().any(|finding| finding.state.is_err());
    Ok(if failed { EXIT_FAILURE } else { 0 })
}

fn root() -> Result<String, String> {
    match rustix::process::geteuid().is_root() {
        true => Ok("runs as root".to_owned()),
        false => Err("the node needs root: run it with sudo".to_owned()),
    }
}

fn network(options: &HostOptions) -> Result<String, String> {
    let problems = net::preflight(options.cluster_cidr, options.service_cidr);
    match problems.is_empty() {
        true => Ok("nftables and veth work, the address ranges are free".to_owned()),
        false => Err(problems.join("; ")),
    }
}

async fn docker(host: &str) -> Result<String, String> {
    let mend =
        "install Docker Engine and start it (scripts/up does), or name another --docker-host";
    let info = match DockerEngine::new(host) {
        Ok(engine) => engine.info().await,
        Err(error) => Err(error),
    };
    match info {
        Err(error) => Err(format!("no engine at {host} ({error}): {mend}")),
        Ok(info) if !info.memory_limits => {
            Err("Docker cannot limit memory: boot with cgroup_enable=memory".to_owned())
        }
        Ok(info) => Ok(format!(
            "Docker {} answers at {host}, cgroup v{}",
            info.version, info.cgroup_version
        )),
    }
}

fn cgroups(root: &Path) -> Result<String, String> {
    let Ok(have) = std::fs::read_to_string(root.join("cgroup.controllers")) else {
        let missing: Vec<&str> =
            CONTROLLERS.into_iter().filter(|one| !root.join(one).is_dir()).collect();
        return match missing.is_empty() {
            true => Ok("version 1".to_owned()),
            false => Err(format!("{} not mounted: mount cgroup2", missing.join(", "))),
        };
    };
    let have: Vec<&str> = have.split_whitespace().collect();
    let missing: Vec<&str> = CONTROLLERS.into_iter().filter(|one| !have.contains(one)).collect();
    match missing.is_empty() {
        true => Ok("version 2".to_owned()),
        false => Err(format!(
            "controllers missing: {}; enable them in the parent's cgroup.subtree_control",
            missing.join(", ")
        )),
    }
}

fn overlay() -> Result<String, String> {
    let known = std::fs::read_to_string("/proc/filesystems").unwrap_or_default();
    match known.split_whitespace().any(|word| word == "overlay") {
        true => Ok("the kernel has overlayfs".to_owned()),
        false => Err("the kernel has no overlayfs: modprobe overlay".to_owned()),
    }
}

fn forwarding() -> Result<String, String> {
    let path = "/proc/sys/net/ipv4/ip_forward";
    match std::fs::read_to_string(path) {
        Ok(text) if text.trim() == "1" => Ok("IPv4 is forwarded".to_owned()),
        Ok(_) => {
            let writable = rustix::fs::access(path, rustix::fs::Access::WRITE_OK).is_ok();
            match writable {
                true => Ok("IPv4 is not forwarded yet; the node switches it on".to_owned()),
                false => Err(format!("{path} is 0 and read-only: sysctl net.ipv4.ip_forward=1")),
            }
        }
        Err(error) => Err(format!("cannot read {path}: {error}")),
    }
}

fn port(port: u16, running: bool, flag: &str) -> Result<String, String> {
    match TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)) {
        Ok(_) => Ok(format!("{port} is free")),
        Err(_) if running => Ok(format!("{port} is used by the server that runs")),
        Err(error) => {
            Err(format!("{port}: {error}; stop what uses it (ss -lntp), or choose {flag}"))
        }
    }
}

fn clock(seconds: i64) -> Result<String, String> {
    match seconds >= CLOCK_MIN_SECONDS {
        true => Ok("is set".to_owned()),
        false => Err("is in the past: certificates would not be valid; set it (NTP)".to_owned()),
    }
}

fn disk(data: &Path) -> Result<String, String> {
    let existing = data.ancestors().find(|path| path.exists()).unwrap_or(Path::new("/"));
    let stat = rustix::fs::statvfs(existing)
        .map_err(|error| format!("cannot look at {}: {error}", existing.display()))?;
    let free = stat.f_bavail * stat.f_frsize;
    let text = format!("{} MiB free for {}", free / (1024 * 1024), data.display());
    match free >= DISK_FREE_BYTES_MIN {
        true => Ok(text),
        false => Err(format!(
            "{text}: at least {} MiB are needed; make room or choose another --data-dir",
            DISK_FREE_BYTES_MIN / (1024 * 1024)
        )),
    }
}

/// How a master's data is encrypted; nothing where there is none.
fn encryption(data: &Path) -> Option<Result<String, String>> {
    let store = data.join("store");
    if !store.exists() {
        return None;
    }
    let said = match encryption_of(&store) {
        Ok(Some(found)) if found.is_settled() => format!("all data under key {}", found.key),
        Ok(Some(found)) => format!("new data under key {}, older rows follow", found.key),
        Ok(None) => "the store is from before encryption; its next start begins it".to_owned(),
        Err(error) => return Some(Err(error.to_string())),
    };
    Some(Ok(said))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_missing_is_told_with_how_to_mend_it() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("cgroup.controllers"), "cpu pids\n").unwrap();
        let said = cgroups(dir.path()).unwrap_err();
        assert!(said.contains("memory") && said.contains("subtree_control"), "{said}");
        assert!(clock(0).is_err() && clock(CLOCK_MIN_SECONDS).is_ok());
        let taken = TcpListener::bind((Ipv4Addr::UNSPECIFIED, 0)).unwrap();
        let number = taken.local_addr().unwrap().port();
        assert!(port(number, false, "--https-port").unwrap_err().contains("--https-port"));
        assert!(port(number, true, "--https-port").is_ok());
    }
}
