//! `clusterd check`: what this host lacks and how to mend it, and what of ours is on it.
//! `clusterd uninstall`: removes all of that.
//!
//! Why both read one list: what is shown and what is removed must be the same things. Why snapshots
//! stay unless they are asked for: the cluster may go on elsewhere, or be restored from them. The data
//! of `local-path` volumes stays in the same way.

use std::io::{BufRead, IsTerminal, Write};
use std::path::{Path, PathBuf};

use rustix::mount::UnmountFlags;

use super::host::running;
use super::inventory::{Inventory, beside, kept};
use crate::membership::agent;
use crate::roles::EXIT_FAILURE;
use crate::roles::cli::{HostOptions, UninstallOptions};
use crate::runtime::csi::kubelet_dir;
use crate::runtime::docker::DockerEngine;
use crate::runtime::leftovers::{self, Made};
use crate::runtime::log_links::LogLinks;
use crate::runtime::volumes::STORAGE;
use crate::{backup, net};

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
        .chain(&[agent::DIRECTORY, backup::RESTORING])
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
    use crate::roles::commands::inventory::data_line;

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
}
