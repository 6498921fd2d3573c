//! `clusterd check`: what this host lacks and how to mend it, and what of ours is on it.
//! `clusterd uninstall`: removes all of that.
//!
//! Why both read one list: what is shown and what is removed must be the same things. Why snapshots
//! stay unless they are asked for: the cluster may go on elsewhere, or be restored from them. The data
//! of `local-path` volumes stays in the same way.

use std::io::{BufRead, IsTerminal, Write};
use std::net::{Ipv4Addr, TcpListener};
use std::path::{Path, PathBuf};

use rustix::fs::{FlockOperation, Mode, OFlags};
use rustix::mount::UnmountFlags;

use super::cli::{CheckOptions, HostOptions, UninstallOptions};
use super::{EXIT_FAILURE, agent, snapshot};
use crate::net;
use crate::runtime::csi::kubelet_dir;
use crate::runtime::docker::DockerEngine;
use crate::runtime::engine::Engine;
use crate::runtime::leftovers::{self, Made};
use crate::runtime::log_links::LogLinks;
use crate::runtime::volumes::STORAGE;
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

/// What a machine is to its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Role {
    Server,
    Agent,
}

impl Role {
    /// What the machine was when `data` was last in use.
    fn of(data: &Path) -> Option<Self> {
        let has = |name: &str| data.join(name).exists();
        match (has("store"), has(agent::DIRECTORY)) {
            (true, _) => Some(Self::Server),
            (false, true) => Some(Self::Agent),
            (false, false) => None,
        }
    }

    fn shown(self) -> &'static str {
        match self {
            Self::Server => "a server",
            Self::Agent => "an agent",
        }
    }
}

/// Whether a server or an agent runs on `data`.
pub(super) fn is_running(data: &Path) -> anyhow::Result<bool> {
    Ok(running(data)?.is_some())
}

/// Who runs on `data`: a server holds the lock of its store, an agent its own.
fn running(data: &Path) -> anyhow::Result<Option<Role>> {
    if agent::is_running(data)? {
        return Ok(Some(Role::Agent));
    }
    let path = data.join("store/state/LOCK");
    let lock = match rustix::fs::open(&path, OFlags::RDWR | OFlags::CLOEXEC, Mode::empty()) {
        Err(rustix::io::Errno::NOENT | rustix::io::Errno::NOTDIR) => return Ok(None),
        lock => lock?,
    };
    // The lock is the process's: closing the file gives it back.
    match rustix::fs::fcntl_lock(&lock, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(None),
        Err(rustix::io::Errno::AGAIN | rustix::io::Errno::ACCESS) => Ok(Some(Role::Server)),
        Err(error) => Err(error.into()),
    }
}

/// What of ours this host has.
#[derive(Default)]
struct Inventory {
    lines: Vec<String>,
    /// What could not be looked at.
    unknown: Vec<String>,
    /// What stays, for people.
    rest: String,
}

/// The directories of the user's data in `dir`, each with the name of the flag that removes it.
fn user_data(dir: &Path) -> Vec<(&'static str, PathBuf)> {
    let storage = dir.join(STORAGE);
    let has_volumes = match std::fs::read_dir(&storage) {
        Ok(mut entries) => entries.next().is_some(),
        Err(_) => storage.symlink_metadata().is_ok(),
    };
    let snapshots = snapshot::folder_in(dir).map(|dir| ("snapshots", dir));
    snapshots.into_iter().chain(has_volumes.then_some(("volumes", storage))).collect()
}

impl Inventory {
    /// Looks; the directories in `kept` are not asked for.
    async fn find(options: &HostOptions, kept: &[PathBuf]) -> Self {
        let mut found = Self::default();
        let made = match DockerEngine::new(&options.docker_host) {
            Ok(engine) => Made::find(&engine, &options.node_name).await,
            Err(error) => Err(error),
        };
        match made {
            Ok(made) => found.lines.extend(made.lines()),
            Err(error) => found.unknown.push(format!("containers and images: {error}")),
        }
        match leftovers::mounts_below(&options.data_dir) {
            Ok(mounts) => {
                let kept: Vec<PathBuf> = kept.iter().flat_map(|dir| dir.canonicalize()).collect();
                let is_kept = |mount: &&PathBuf| kept.iter().any(|dir| mount.starts_with(dir));
                let mounts = mounts.iter().filter(|mount| !is_kept(mount));
                found.lines.extend(mounts.map(|mount| format!("mount {}", mount.display())));
            }
            Err(error) => found.unknown.push(format!("mounts: {error}")),
        }
        found.lines.extend(LogLinks::of(&options.data_dir).describe());
        match net::inventory() {
            Ok(lines) => found.lines.extend(lines),
            Err(error) => found.unknown.push(format!("network: {error:#}")),
        }
        found.lines.extend(data_line(&options.data_dir));
        for (what, dir) in user_data(&options.data_dir) {
            let line = format!("{what} in {}", dir.display());
            match kept.contains(&dir) {
                true => found.rest += &format!("The {line} stay; --{what} removes them, too.\n"),
                false => found.lines.push(line),
            }
        }
        if kubelet_dir::is_mounted(&options.data_dir.join("node")) {
            found.lines.push(format!("mount {}", kubelet_dir::PATH));
        }
        if options.write_kubeconfig.exists() {
            found.lines.push(format!("file {}", options.write_kubeconfig.display()));
        }
        found
    }

    fn text(&self) -> String {
        let known = self.lines.iter().map(|line| format!("  {line}\n"));
        let unknown = self.unknown.iter().map(|line| format!("  cannot look at {line}\n"));
        known.chain(unknown).collect()
    }
}

/// What lies in a directory beside `kept`.
fn beside(dir: &Path, kept: &[PathBuf]) -> std::io::Result<Vec<PathBuf>> {
    let entries = std::fs::read_dir(dir)?.map(|entry| entry.map(|entry| entry.path()));
    let mut paths = entries.collect::<std::io::Result<Vec<PathBuf>>>()?;
    paths.retain(|path| !kept.contains(path));
    Ok(paths)
}

/// The user's data that `uninstall` leaves with these flags.
fn kept(dir: &Path, snapshots: bool, volumes: bool) -> Vec<PathBuf> {
    let asked = |what: &str| if what == "snapshots" { snapshots } else { volumes };
    user_data(dir).into_iter().filter(|(what, _)| !asked(what)).map(|(_, dir)| dir).collect()
}

/// The line for the data directory. What a disk is mounted on is the user's, and ours what is in it.
fn data_line(dir: &Path) -> Option<String> {
    let mounted = leftovers::is_mount_point(dir).unwrap_or_default();
    let (names, kept): (Vec<&str>, Vec<PathBuf>) = user_data(dir).into_iter().unzip();
    let but = (!names.is_empty()).then(|| format!(" but its {}", names.join(" and ")));
    let is_empty = || beside(dir, &kept).is_ok_and(|paths| paths.is_empty());
    match (dir.exists(), mounted || but.is_some()) {
        (false, _) => None,
        (true, false) => Some(format!("directory {}", dir.display())),
        (true, true) => (!is_empty())
            .then(|| format!("everything in {}{}", dir.display(), but.unwrap_or_default())),
    }
}

/// `clusterd uninstall`.
pub async fn uninstall(options: UninstallOptions) -> anyhow::Result<i32> {
    let host = &options.host;
    if let Some(role) = running(&host.data_dir)? {
        anyhow::bail!("{} runs on {}: stop it first", role.shown(), host.data_dir.display());
    }
    refuse_system_directory(&host.data_dir)?;
    let kept = kept(&host.data_dir, options.snapshots, options.volumes);
    let before = Inventory::find(host, &kept).await;
    if before.lines.is_empty() && before.unknown.is_empty() {
        print!("Nothing of clusterd is on this host.\n{}", before.rest);
        return Ok(0);
    }
    println!("To be removed:\n{}{}", before.text(), before.rest);
    if !options.yes && !agreed()? {
        eprintln!("nothing was removed");
        return Ok(EXIT_FAILURE);
    }
    remove(host, &kept).await;
    let after = Inventory::find(host, &kept).await;
    if after.lines.is_empty() && after.unknown.is_empty() {
        println!("Removed.");
        return Ok(0);
    }
    eprintln!("error: this is left:\n{}", after.text());
    Ok(EXIT_FAILURE)
}

/// Removes as much as it can; each failure is told, and what is left is listed afterwards.
async fn remove(host: &HostOptions, kept: &[PathBuf]) {
    tell("log links", LogLinks::of(&host.data_dir).remove_all());
    let engine = match DockerEngine::new(&host.docker_host) {
        Ok(engine) => Made::find(&engine, &host.node_name).await.map(|made| (engine, made)),
        Err(error) => Err(error),
    };
    match engine {
        Ok((engine, made)) => {
            if let Err(error) = made.remove(&engine).await {
                eprintln!("containers and images: {error}");
            }
        }
        Err(error) => eprintln!("containers and images: {error}"),
    }
    tell(kubelet_dir::PATH, kubelet_dir::remove(&host.data_dir.join("node")));
    tell("data", remove_data(&host.data_dir, kept));
    if let Err(error) = net::uninstall() {
        eprintln!("network: {error:#}");
    }
    tell("kubeconfig", std::fs::remove_file(&host.write_kubeconfig));
    // Its folder is ours only if nothing else is in it.
    if let Some(parent) = host.write_kubeconfig.parent()
        && parent == Path::new("/etc/clusterd")
    {
        let _ = std::fs::remove_dir(parent);
    }
}

/// Removes the data directory, and the link if that is what its name is. The directories in
/// `kept` stay. Nothing that is mounted below is touched: it may be the user's.
fn remove_data(dir: &Path, kept: &[PathBuf]) -> std::io::Result<()> {
    if !kept.is_empty() {
        return beside(dir, kept)?.iter().try_for_each(|path| remove_entry(path));
    }
    leftovers::remove(dir)?;
    match dir.is_symlink() {
        true => std::fs::remove_file(dir),
        false => Ok(()),
    }
}

/// Removes a file or a folder of the data directory.
fn remove_entry(path: &Path) -> std::io::Result<()> {
    let kind = path.symlink_metadata()?.file_type();
    while !kind.is_symlink() && leftovers::is_mount_point(path)? {
        rustix::mount::unmount(path, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW)?;
    }
    match kind.is_dir() {
        true => leftovers::remove(path),
        false => std::fs::remove_file(path),
    }
}

fn tell(what: &str, result: std::io::Result<()>) {
    match result {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => eprintln!("{what}: {error}"),
        _ => {}
    }
}

/// A directory that can only be named by mistake.
fn refuse_system_directory(data: &Path) -> anyhow::Result<()> {
    if !data.exists() {
        return Ok(());
    }
    let real: PathBuf = data.canonicalize()?;
    let names = ["store", "pki", "node", "cluster-id", "member-id"];
    let ours = names
        .iter()
        .chain(&[agent::DIRECTORY, snapshot::RESTORING])
        .any(|name| real.join(name).exists());
    // What an earlier `uninstall` has left. Anyone may have a directory called "storage".
    let mut entries = std::fs::read_dir(real.join(STORAGE)).into_iter().flatten().flatten();
    let has_volumes = entries.any(|entry| entry.file_name().to_string_lossy().starts_with("pvc-"));
    let empty = beside(&real, &kept(&real, false, !has_volumes))?.is_empty();
    anyhow::ensure!(
        real.components().count() > 2 && (ours || empty),
        "{} is no data directory of clusterd",
        data.display()
    );
    Ok(())
}

fn agreed() -> anyhow::Result<bool> {
    let stdin = std::io::stdin();
    anyhow::ensure!(stdin.is_terminal(), "say --yes to remove this without being asked");
    print!("Remove all of this? [y/N] ");
    std::io::stdout().flush()?;
    let mut answer = String::new();
    stdin.lock().read_line(&mut answer)?;
    Ok(answer.trim().eq_ignore_ascii_case("y"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_folder_of_someone_else_is_never_removed() {
        let dir = tempfile::tempdir().unwrap();
        assert!(refuse_system_directory(dir.path()).is_ok());
        std::fs::write(dir.path().join("letter"), "").unwrap();
        assert!(refuse_system_directory(dir.path()).is_err());
        std::fs::write(dir.path().join("cluster-id"), "").unwrap();
        assert!(refuse_system_directory(dir.path()).is_ok());
        assert!(refuse_system_directory(Path::new("/")).is_err());
        assert!(refuse_system_directory(Path::new("/etc")).is_err());
    }

    #[test]
    fn data_behind_a_link_goes_with_the_link() {
        let dir = tempfile::tempdir().unwrap();
        let (real, link) = (dir.path().join("disk/clusterd"), dir.path().join("link"));
        std::fs::create_dir_all(real.join("pki")).unwrap();
        std::fs::write(real.join("pki/ca.key"), "secret").unwrap();
        std::os::unix::fs::symlink(&real, &link).unwrap();
        assert!(data_line(&link).unwrap().starts_with("directory "));
        remove_data(&link, &[]).unwrap();
        assert!(!real.exists() && !link.is_symlink());
        assert_eq!(data_line(&link), None);
    }

    #[test]
    fn snapshots_outlive_their_master_unless_they_are_asked_for() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("data");
        let snapshot = data.join("snapshots/clusterd-01234567-20270115T080000Z-r7.snapshot");
        for (folder, file) in [("pki", data.join("pki/ca.key")), ("snapshots", snapshot.clone())] {
            std::fs::create_dir_all(data.join(folder)).unwrap();
            std::fs::write(file, "secret").unwrap();
        }
        std::fs::write(data.join("cluster-id"), "").unwrap();
        assert!(data_line(&data).unwrap().ends_with("but its snapshots"));
        remove_data(&data, &kept(&data, false, true)).unwrap();
        assert!(snapshot.exists());
        assert_eq!(std::fs::read_dir(&data).unwrap().count(), 1, "more than snapshots is left");
        assert_eq!(data_line(&data), None);
        refuse_system_directory(&data).unwrap();
        remove_data(&data, &kept(&data, true, false)).unwrap();
        assert!(!data.exists());
    }

    #[test]
    fn volumes_stay_without_their_flag() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("data");
        std::fs::create_dir_all(data.join("storage/photos")).unwrap();
        assert!(refuse_system_directory(&data).is_err());
        for name in ["storage/pvc-1", "node/pods"] {
            std::fs::create_dir_all(data.join(name)).unwrap();
        }
        assert!(data_line(&data).unwrap().ends_with("but its volumes"));
        remove_data(&data, &kept(&data, true, false)).unwrap();
        assert!(data.join("storage/pvc-1").exists() && !data.join("node").exists());
        assert_eq!(data_line(&data), None);
        refuse_system_directory(&data).unwrap();
        remove_data(&data, &kept(&data, false, true)).unwrap();
        assert!(!data.exists());
    }

    #[test]
    fn a_mount_point_is_emptied_and_stays() {
        let dir = tempfile::tempdir().unwrap();
        let disk = dir.path().join("disk");
        std::fs::create_dir_all(disk.join("pki")).unwrap();
        std::fs::write(disk.join("pki/ca.key"), "secret").unwrap();
        // Only root may mount, and not everywhere.
        if rustix::mount::mount_bind(&disk, &disk).is_err() {
            return;
        }
        let before = data_line(&disk);
        let removed = remove_data(&disk, &[]);
        let after = data_line(&disk);
        rustix::mount::unmount(&disk, rustix::mount::UnmountFlags::DETACH).unwrap();
        removed.unwrap();
        assert!(before.unwrap().starts_with("everything in "));
        assert_eq!(after, None);
        assert_eq!(std::fs::read_dir(&disk).unwrap().count(), 0, "the secrets are still there");
    }

    #[test]
    fn a_machine_is_what_its_data_says() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(Role::of(dir.path()), None);
        std::fs::create_dir(dir.path().join(agent::DIRECTORY)).unwrap();
        assert_eq!(Role::of(dir.path()), Some(Role::Agent));
        assert_eq!(running(dir.path()).unwrap(), None);
        std::fs::create_dir(dir.path().join("store")).unwrap();
        assert_eq!(Role::of(dir.path()), Some(Role::Server));
    }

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
