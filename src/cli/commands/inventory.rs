//! Finds everything that clusterd has created on a host.
//!
//! `check` and `uninstall` share this list, so that what is shown is what is removed.

use std::path::{Path, PathBuf};

use super::host_options::HostOptions;
use super::install;
use crate::net;
use crate::recovery::snapshots;
use crate::runtime::cgroups;
use crate::runtime::csi::kubelet_dir;
use crate::runtime::engine::docker::DockerEngine;
use crate::runtime::images::embedded;
use crate::runtime::images::gc::list_pulled_images;
use crate::runtime::node::cleanup::{self, CreatedContainersAndImages};
use crate::runtime::node::log_links::LogLinks;
use crate::runtime::shutdown::LOGIND_DROP_IN;
use crate::runtime::volumes::STORAGE;
use crate::runtime::volumes::pool::FORMER_STORAGE;
use crate::volume_worker::restic::CACHE_DIRECTORY;

/// What clusterd has created on this host, one line per item.
#[derive(Default)]
pub(super) struct HostInventory {
    pub(super) lines: Vec<String>,
    /// The categories of host resources that could not be inspected, each with its error.
    pub(super) unknown: Vec<String>,
    /// A message that says which snapshots, volumes and files of the user `uninstall` preserves.
    pub(super) preserved_note: String,
}

/// The directories in the data directory that hold only files which the user put there. `uninstall` never
/// removes them unless they are empty.
const USER_FILE_DIRS: [&str; 3] = ["manifests", "images", "pod-manifests"];

/// Returns the directories with user data in `dir`, each with its name. For snapshots and volumes, that is
/// also the flag that removes them.
fn user_data_dirs(dir: &Path) -> Vec<(&'static str, PathBuf)> {
    let storage = dir.join(STORAGE);
    let has_content = |path: &Path| match std::fs::read_dir(path) {
        Ok(mut entries) => entries.next().is_some(),
        Err(_) => path.symlink_metadata().is_ok(),
    };

    let snapshots = snapshots::non_empty_dir_in(dir).map(|dir| ("snapshots", dir));
    let others = USER_FILE_DIRS.map(|name| (name, dir.join(name)));
    let others =
        [("volumes", storage), ("volumes", dir.join(FORMER_STORAGE))].into_iter().chain(others);
    snapshots.into_iter().chain(others.filter(|(_, path)| has_content(path))).collect()
}

impl HostInventory {
    /// Inspects the host. The directories in `preserved` are reported as preserved.
    pub(super) async fn inspect_host(options: &HostOptions, preserved: &[PathBuf]) -> Self {
        let mut found = Self::default();

        match list_containers_and_images(options).await {
            Ok(lines) => found.lines.extend(lines),
            Err(error) => found.unknown.push(format!("containers and images: {error:#}")),
        }

        let cgroups = cgroups::list_hierarchy(&node_dir(options));
        found.lines.extend(cgroups.iter().map(|path| format!("cgroup {}", path.display())));

        match cleanup::mounts_below(&options.data_dir) {
            Ok(mounts) => {
                let preserved: Vec<PathBuf> =
                    preserved.iter().flat_map(|dir| dir.canonicalize()).collect();
                let is_preserved =
                    |mount: &&PathBuf| preserved.iter().any(|dir| mount.starts_with(dir));
                let mounts = mounts.iter().filter(|mount| !is_preserved(mount));
                found.lines.extend(mounts.map(|mount| format!("mount {}", mount.display())));
            }
            Err(error) => found.unknown.push(format!("mounts: {error}")),
        }

        found.lines.extend(LogLinks::for_data_dir(&options.data_dir).describe());
        match net::inventory() {
            Ok(lines) => found.lines.extend(lines),
            Err(error) => found.unknown.push(format!("network: {error:#}")),
        }
        match net::cni::list_attachments(&options.data_dir.join(net::cni::DIRECTORY)).await {
            Ok(lines) => found.lines.extend(lines),
            Err(error) => found.unknown.push(format!("CNI attachments: {error:#}")),
        }

        found.lines.extend(describe_data_dir(&options.data_dir));
        for (what, dir) in user_data_dirs(&options.data_dir) {
            let line = format!("{what} in {}", dir.display());
            if USER_FILE_DIRS.contains(&what) {
                found.preserved_note += &format!("Your files in {} are kept.\n", dir.display());
            } else if preserved.contains(&dir) {
                found.preserved_note +=
                    &format!("The {line} are kept; use --{what} to remove them.\n");
            } else {
                found.lines.push(line);
            }
        }

        if kubelet_dir::is_mounted(&node_dir(options)) {
            found.lines.push(format!("mount {}", kubelet_dir::PATH));
        }

        if Path::new(CACHE_DIRECTORY).exists() {
            found.lines.push(format!("cache {CACHE_DIRECTORY}"));
        }

        let mut files = vec![options.write_kubeconfig.clone(), LOGIND_DROP_IN.into()];
        files.retain(|file| file.exists());
        files.extend(install::installed_files(&options.data_dir));
        found.lines.extend(files.iter().map(|file| format!("file {}", file.display())));
        found
    }

    /// Leaves out the embedded images, which all nodes on the host share. Another node can load them or
    /// stop using them at any time.
    pub(super) fn ignore_embedded_images(&mut self) {
        let images = embedded::names().into_iter().map(str::to_owned).collect();
        let lines = CreatedContainersAndImages { containers: Vec::new(), images }.lines();
        self.lines.retain(|line| !lines.contains(line));
    }

    pub(super) fn to_text(&self) -> String {
        let known = self.lines.iter().map(|line| format!("  {line}\n"));
        let unknown = self.unknown.iter().map(|line| format!("  cannot inspect {line}\n"));
        known.chain(unknown).collect()
    }
}

/// Returns the kubelet's root directory.
pub(super) fn node_dir(options: &HostOptions) -> PathBuf {
    options.data_dir.join("node")
}

async fn list_containers_and_images(options: &HostOptions) -> anyhow::Result<Vec<String>> {
    let engine = DockerEngine::new(&options.docker_host)?;
    let mut lines = CreatedContainersAndImages::of_node(&engine, &options.node_name).await?.lines();
    lines.extend(list_pulled_images(&engine, &node_dir(options)).await?);
    Ok(lines)
}

/// Returns the entries of `dir`, except those in `preserved`.
pub(super) fn entries_except(dir: &Path, preserved: &[PathBuf]) -> std::io::Result<Vec<PathBuf>> {
    let entries = std::fs::read_dir(dir)?.map(|entry| entry.map(|entry| entry.path()));
    let mut paths = entries.collect::<std::io::Result<Vec<PathBuf>>>()?;
    paths.retain(|path| !preserved.contains(path));
    Ok(paths)
}

/// Returns the user data directories that `uninstall` preserves with these flags.
pub(super) fn preserved_dirs(dir: &Path, snapshots: bool, volumes: bool) -> Vec<PathBuf> {
    let is_selected =
        |what: &str| (what == "snapshots" && snapshots) || (what == "volumes" && volumes);
    user_data_dirs(dir)
        .into_iter()
        .filter(|(what, _)| !is_selected(what))
        .map(|(_, dir)| dir)
        .collect()
}

/// Returns the inventory line for the data directory. If the directory is a mount point, it belongs to
/// the user, so only its contents are listed.
pub(super) fn describe_data_dir(dir: &Path) -> Option<String> {
    let mounted = cleanup::is_mount_point(dir).unwrap_or_default();
    let (mut names, preserved): (Vec<&str>, Vec<PathBuf>) = user_data_dirs(dir).into_iter().unzip();
    names.dedup();
    let except = (!names.is_empty()).then(|| format!(" except its {}", names.join(" and ")));
    let is_empty = || entries_except(dir, &preserved).is_ok_and(|paths| paths.is_empty());

    match (dir.exists(), mounted || except.is_some()) {
        (false, _) => None,
        (true, false) => Some(format!("directory {}", dir.display())),
        (true, true) => (!is_empty())
            .then(|| format!("everything in {}{}", dir.display(), except.unwrap_or_default())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_embedded_images_are_ignored() {
        let lines = [format!("image {}", embedded::PAUSE_IMAGE), "image nginx:1".to_owned()];
        let mut inventory = HostInventory { lines: lines.into(), ..HostInventory::default() };
        inventory.ignore_embedded_images();
        assert_eq!(inventory.lines, ["image nginx:1"]);
    }
}
