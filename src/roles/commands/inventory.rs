//! Finds everything that clusterd has created on a host.
//!
//! `check` and `uninstall` share this list, so that what is shown is what is removed.

use std::path::{Path, PathBuf};

use crate::roles::cli::HostOptions;
use crate::runtime::csi::kubelet_dir;
use crate::runtime::docker::DockerEngine;
use crate::runtime::leftovers::{self, Made};
use crate::runtime::log_links::LogLinks;
use crate::runtime::volumes::STORAGE;
use crate::{backup, net};

/// What of ours this host has.
#[derive(Default)]
pub(super) struct Inventory {
    pub(super) lines: Vec<String>,
    /// What could not be looked at.
    pub(super) unknown: Vec<String>,
    /// What stays, for people.
    pub(super) rest: String,
}

/// The directories of the user's data in `dir`, each with the name of the flag that removes it.
fn user_data(dir: &Path) -> Vec<(&'static str, PathBuf)> {
    let storage = dir.join(STORAGE);
    let has_volumes = match std::fs::read_dir(&storage) {
        Ok(mut entries) => entries.next().is_some(),
        Err(_) => storage.symlink_metadata().is_ok(),
    };
    let snapshots = backup::folder_in(dir).map(|dir| ("snapshots", dir));
    snapshots.into_iter().chain(has_volumes.then_some(("volumes", storage))).collect()
}

impl Inventory {
    /// Looks; the directories in `kept` are not asked for.
    pub(super) async fn find(options: &HostOptions, kept: &[PathBuf]) -> Self {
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

    pub(super) fn text(&self) -> String {
        let known = self.lines.iter().map(|line| format!("  {line}\n"));
        let unknown = self.unknown.iter().map(|line| format!("  cannot look at {line}\n"));
        known.chain(unknown).collect()
    }
}

/// What lies in a directory beside `kept`.
pub(super) fn beside(dir: &Path, kept: &[PathBuf]) -> std::io::Result<Vec<PathBuf>> {
    let entries = std::fs::read_dir(dir)?.map(|entry| entry.map(|entry| entry.path()));
    let mut paths = entries.collect::<std::io::Result<Vec<PathBuf>>>()?;
    paths.retain(|path| !kept.contains(path));
    Ok(paths)
}

/// The user's data that `uninstall` leaves with these flags.
pub(super) fn kept(dir: &Path, snapshots: bool, volumes: bool) -> Vec<PathBuf> {
    let asked = |what: &str| if what == "snapshots" { snapshots } else { volumes };
    user_data(dir).into_iter().filter(|(what, _)| !asked(what)).map(|(_, dir)| dir).collect()
}

/// The line for the data directory. What a disk is mounted on is the user's, and ours what is in it.
pub(super) fn data_line(dir: &Path) -> Option<String> {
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
