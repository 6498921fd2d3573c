//! `clusterd uninstall`: removes everything that clusterd has created on this host.
//!
//! Snapshots are removed only with `--snapshots`, because the cluster may still run elsewhere or be
//! restored from them. Likewise, `local-path` volumes are removed only with `--volumes`. Manifests and
//! image archives that the user put into the data directory are never removed.

use std::io::{BufRead, IsTerminal, Write};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use rustix::mount::UnmountFlags;

use super::host::running_role;
use super::host_options::{HostOptions, UninstallOptions};
use super::install;
use super::inventory::{HostInventory, entries_except, node_dir, preserved_dirs};
use crate::cli::process::exit_code::EXIT_FAILURE;
use crate::cluster::membership::agent;
use crate::net;
use crate::recovery::snapshots;
use crate::runtime::cgroups;
use crate::runtime::csi::kubelet_dir;
use crate::runtime::engine::docker::DockerEngine;
use crate::runtime::images::gc::remove_pulled_images;
use crate::runtime::node::cleanup::{self, CreatedContainersAndImages};
use crate::runtime::node::log_links::LogLinks;
use crate::runtime::shutdown::LOGIND_DROP_IN;
use crate::runtime::volumes::STORAGE;
use crate::runtime::volumes::copies::store::COPIES;
use crate::runtime::volumes::pool::{self, FORMER_STORAGE};
use crate::volume_worker::restic::CACHE_DIRECTORY;

/// Runs `clusterd uninstall` and returns the exit code.
pub async fn uninstall(options: UninstallOptions) -> anyhow::Result<i32> {
    let host = &options.host;
    let has_service = !install::installed_files(&host.data_dir).is_empty();
    if !has_service {
        ensure_stopped(&host.data_dir)?;
    }
    check_is_data_dir(&host.data_dir)?;

    let preserved = preserved_dirs(&host.data_dir, options.snapshots, options.volumes);
    let before = HostInventory::inspect_host(host, &preserved).await;
    if before.lines.is_empty() && before.unknown.is_empty() {
        print!("No clusterd resources found on this host.\n{}", before.preserved_note);
        return Ok(0);
    }

    println!("To be removed:\n{}{}", before.to_text(), before.preserved_note);
    if has_service {
        println!("The systemd service is stopped and disabled first.");
    }

    if !options.yes && !confirm()? {
        eprintln!("nothing was removed");
        return Ok(EXIT_FAILURE);
    }

    install::stop_service(&host.data_dir)?;
    ensure_stopped(&host.data_dir)?;

    // With cgroup v1, not even SIGKILL ends a frozen process.
    cgroups::thaw_pods(&node_dir(host));

    // While the pods' namespaces exist, and the plug-ins' own pods run.
    let detached = net::cni::detach_all(&host.data_dir.join(net::cni::DIRECTORY)).await;

    report_error("log links", LogLinks::for_data_dir(&host.data_dir).remove_all());
    let has_images_left = remove_containers_and_images(host).await.unwrap_or_else(|error| {
        eprintln!("containers and images: {error:#}");
        true
    });
    remove_host_resources(host, &preserved).await?;

    let mut after = HostInventory::inspect_host(host, &preserved).await;
    if let Err(error) = detached {
        after.lines.push(format!("{error:#}"));
    }
    if !has_images_left {
        after.ignore_embedded_images();
    }

    if after.lines.is_empty() && after.unknown.is_empty() {
        println!("Removed.");
        return Ok(0);
    }

    eprintln!("error: failed to remove:\n{}", after.to_text());
    Ok(EXIT_FAILURE)
}

pub(super) fn ensure_stopped(data: &Path) -> anyhow::Result<()> {
    match running_role(data)? {
        Some(role) => {
            anyhow::bail!("{} is running on {}: stop it first", role.description(), data.display())
        }
        None => Ok(()),
    }
}

/// Returns whether an embedded image that no other node needs could not be removed.
async fn remove_containers_and_images(host: &HostOptions) -> anyhow::Result<bool> {
    let engine = DockerEngine::new(&host.docker_host)?;
    let find = || CreatedContainersAndImages::of_node(&engine, &host.node_name);
    let containers = CreatedContainersAndImages { images: Vec::new(), ..find().await? };
    containers.remove_unless_in_use(&engine).await?;

    // Stopping containers takes seconds, in which other nodes may have come or gone.
    let has_images_left = find().await?.remove_unless_in_use(&engine).await?;
    remove_pulled_images(&engine, &node_dir(host)).await?;
    Ok(has_images_left)
}

/// Removes what clusterd has created outside Docker, printing each error and continuing. The caller lists
/// what remains. Fails only if pods are still running, because the data directory identifies their
/// cgroups for another attempt.
async fn remove_host_resources(host: &HostOptions, preserved: &[PathBuf]) -> anyhow::Result<()> {
    cgroups::remove_hierarchy(&node_dir(host)).await.context(
        "cannot remove the pods' cgroups, so the data is kept; check that Docker is running, and \
         repeat the command",
    )?;

    for name in [STORAGE, FORMER_STORAGE, pool::UNFINISHED] {
        if !preserved.contains(&host.data_dir.join(name))
            && let Err(error) = pool::release(&host.data_dir, name)
        {
            eprintln!("volume pool: {error:#}");
        }
    }

    report_error(kubelet_dir::PATH, kubelet_dir::remove(&node_dir(host)));
    report_error("data", remove_data(&host.data_dir, preserved));
    if let Err(error) = net::uninstall() {
        eprintln!("network: {error:#}");
    }
    report_error("kubeconfig", std::fs::remove_file(&host.write_kubeconfig));
    report_error(LOGIND_DROP_IN, std::fs::remove_file(LOGIND_DROP_IN));
    report_error(CACHE_DIRECTORY, remove_cache(Path::new(CACHE_DIRECTORY)));

    if let Err(error) = install::remove_service(&host.data_dir) {
        eprintln!("systemd service: {error:#}");
    }

    // Remove the default configuration directory only if it is empty.
    if let Some(parent) = host.write_kubeconfig.parent()
        && parent == Path::new("/etc/clusterd")
    {
        let _ = std::fs::remove_dir(parent);
    }
    Ok(())
}

/// Removes the data directory, except the `preserved` subdirectories. If it is a symlink, the link is
/// removed too. Filesystems mounted below it are not emptied, because they may hold user data.
fn remove_data(dir: &Path, preserved: &[PathBuf]) -> std::io::Result<()> {
    if !preserved.is_empty() {
        return entries_except(dir, preserved)?.iter().try_for_each(|path| remove_entry(path));
    }
    cleanup::remove(dir)?;
    match dir.is_symlink() {
        true => std::fs::remove_file(dir),
        false => Ok(()),
    }
}

/// Removes a cache, and its parent directory if that holds nothing else.
fn remove_cache(dir: &Path) -> std::io::Result<()> {
    remove_entry(dir)?;

    match dir.parent().map_or(Ok(()), std::fs::remove_dir) {
        Err(error) if error.kind() == std::io::ErrorKind::DirectoryNotEmpty => Ok(()),
        removed => removed,
    }
}

/// Removes one entry of the data directory.
fn remove_entry(path: &Path) -> std::io::Result<()> {
    let kind = path.symlink_metadata()?.file_type();
    while !kind.is_symlink() && cleanup::is_mount_point(path)? {
        rustix::mount::unmount(path, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW)?;
    }
    match kind.is_dir() {
        true => cleanup::remove(path),
        false => std::fs::remove_file(path),
    }
}

fn report_error(what: &str, result: std::io::Result<()>) {
    match result {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => eprintln!("{what}: {error}"),
        _ => {}
    }
}

/// Rejects a path that does not look like a clusterd data directory.
fn check_is_data_dir(data: &Path) -> anyhow::Result<()> {
    if !data.exists() {
        return Ok(());
    }

    let real: PathBuf = data.canonicalize()?;
    let names = ["store", "pki", "node", "cluster-id", "member-id"];
    let has_clusterd_files = names
        .iter()
        .chain(&[agent::DIRECTORY, snapshots::RESTORING])
        .any(|name| real.join(name).exists());

    // Recognize volumes left by an earlier `uninstall`. A directory named "storage" alone proves nothing.
    let mut entries = std::fs::read_dir(real.join(STORAGE)).into_iter().flatten().flatten();
    let has_volumes = entries.any(|entry| entry.file_name().to_string_lossy().starts_with("pvc-"))
        || real.join(STORAGE).join(COPIES).is_dir()
        || pool::is_unmounted(&real.join(STORAGE));
    let empty = entries_except(&real, &preserved_dirs(&real, false, !has_volumes))?.is_empty();

    anyhow::ensure!(
        real.components().count() > 2 && (has_clusterd_files || empty),
        "{} is not a clusterd data directory",
        data.display()
    );
    Ok(())
}

fn confirm() -> anyhow::Result<bool> {
    let stdin = std::io::stdin();
    anyhow::ensure!(stdin.is_terminal(), "standard input is not a terminal: use --yes to confirm");

    print!("Remove all of this? [y/N] ");
    std::io::stdout().flush()?;

    let mut answer = String::new();
    stdin.lock().read_line(&mut answer)?;
    Ok(answer.trim().eq_ignore_ascii_case("y"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::commands::inventory::describe_data_dir;
    use crate::stdx::testing::skip;

    #[test]
    fn an_unrelated_directory_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        assert!(check_is_data_dir(dir.path()).is_ok());
        std::fs::write(dir.path().join("letter"), "").unwrap();
        assert!(check_is_data_dir(dir.path()).is_err());
        std::fs::write(dir.path().join("cluster-id"), "").unwrap();
        assert!(check_is_data_dir(dir.path()).is_ok());
        assert!(check_is_data_dir(Path::new("/")).is_err());
        assert!(check_is_data_dir(Path::new("/etc")).is_err());
    }

    #[test]
    fn a_symlinked_data_directory_is_removed_with_its_link() {
        let dir = tempfile::tempdir().unwrap();
        let (real, link) = (dir.path().join("disk/clusterd"), dir.path().join("link"));
        std::fs::create_dir_all(real.join("pki")).unwrap();
        std::fs::write(real.join("pki/ca.key"), "secret").unwrap();
        std::os::unix::fs::symlink(&real, &link).unwrap();
        assert!(describe_data_dir(&link).unwrap().starts_with("directory "));
        remove_data(&link, &[]).unwrap();
        assert!(!real.exists() && !link.is_symlink());
        assert_eq!(describe_data_dir(&link), None);
    }

    #[test]
    fn snapshots_are_preserved_without_their_flag() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("data");
        let snapshot = data.join("snapshots/clusterd-01234567-20270115T080000Z-r7.snapshot");
        for (folder, file) in [("pki", data.join("pki/ca.key")), ("snapshots", snapshot.clone())] {
            std::fs::create_dir_all(data.join(folder)).unwrap();
            std::fs::write(file, "secret").unwrap();
        }
        std::fs::write(data.join("cluster-id"), "").unwrap();
        assert!(describe_data_dir(&data).unwrap().ends_with("except its snapshots"));
        remove_data(&data, &preserved_dirs(&data, false, true)).unwrap();
        assert!(snapshot.exists());
        assert_eq!(
            std::fs::read_dir(&data).unwrap().count(),
            1,
            "only the snapshots should remain"
        );
        assert_eq!(describe_data_dir(&data), None);
        check_is_data_dir(&data).unwrap();
        remove_data(&data, &preserved_dirs(&data, true, false)).unwrap();
        assert!(!data.exists());
    }

    #[test]
    fn volumes_are_preserved_without_their_flag() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("data");
        std::fs::create_dir_all(data.join("storage/photos")).unwrap();
        assert!(check_is_data_dir(&data).is_err());
        for name in ["storage/pvc-1", "node/pods"] {
            std::fs::create_dir_all(data.join(name)).unwrap();
        }
        assert!(describe_data_dir(&data).unwrap().ends_with("except its volumes"));
        remove_data(&data, &preserved_dirs(&data, true, false)).unwrap();
        assert!(data.join("storage/pvc-1").exists() && !data.join("node").exists());
        assert_eq!(describe_data_dir(&data), None);
        check_is_data_dir(&data).unwrap();
        remove_data(&data, &preserved_dirs(&data, false, true)).unwrap();
        assert!(!data.exists());
    }

    #[test]
    fn manifests_and_image_archives_are_always_preserved() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("data");
        for name in ["manifests", "images", "pod-manifests", "pki"] {
            std::fs::create_dir_all(data.join(name)).unwrap();
        }
        let files = ["manifests/app.yaml", "pod-manifests/pod.yaml"].map(|name| data.join(name));
        files.iter().for_each(|file| std::fs::write(file, "").unwrap());
        let line = describe_data_dir(&data).unwrap();
        assert!(line.ends_with("except its manifests and pod-manifests"), "{line}");
        remove_data(&data, &preserved_dirs(&data, true, true)).unwrap();
        assert!(files.iter().all(|file| file.exists()));
        assert!(!data.join("images").exists() && !data.join("pki").exists());
        assert_eq!(describe_data_dir(&data), None);
        check_is_data_dir(&data).unwrap();
    }

    #[test]
    fn a_mount_point_is_emptied_but_not_removed() {
        let dir = tempfile::tempdir().unwrap();
        let disk = dir.path().join("disk");
        std::fs::create_dir_all(disk.join("pki")).unwrap();
        std::fs::write(disk.join("pki/ca.key"), "secret").unwrap();
        if skip::require("mounts", rustix::mount::mount_bind(&disk, &disk)).is_none() {
            return;
        }

        let before = describe_data_dir(&disk);
        let removed = remove_data(&disk, &[]);
        let after = describe_data_dir(&disk);
        rustix::mount::unmount(&disk, rustix::mount::UnmountFlags::DETACH).unwrap();
        removed.unwrap();
        assert!(before.unwrap().starts_with("everything in "));
        assert_eq!(after, None);
        assert_eq!(std::fs::read_dir(&disk).unwrap().count(), 0, "the secrets are still there");
    }
}
