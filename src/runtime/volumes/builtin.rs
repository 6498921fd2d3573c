//! Mounts the volume types that need no driver: `local` and `nfs`.

use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use k8s_openapi::api::core::v1 as core;

use super::record::MountRecord;
use super::system::{self, host_command, run};

pub(super) fn mount_options(record: &MountRecord, more: Option<&str>) -> Vec<String> {
    record.options.iter().map(String::as_str).chain(more).map(str::to_owned).collect()
}

/// Returns the path of a host directory for containers to mount. The directory is bind-mounted on
/// `target` only if the volume has mount options.
pub(super) async fn set_up_host_directory(
    record: &MountRecord,
    dir: PathBuf,
    target: PathBuf,
) -> Result<PathBuf> {
    if record.options.is_empty() {
        return Ok(dir);
    }
    system::mount("none", &dir, &target, &mount_options(record, Some("bind"))).await?;
    Ok(target)
}

/// Sets up a `local` volume: a directory, a raw block device, or a file system on a block device.
pub(super) async fn set_up_local_volume(
    record: &MountRecord,
    source: &core::LocalVolumeSource,
    target: PathBuf,
) -> Result<PathBuf> {
    let path = tokio::fs::canonicalize(&source.path).await;
    let path = path.with_context(|| format!("path {:?} does not exist", source.path))?;
    let kind = tokio::fs::metadata(&path).await?.file_type();

    if record.block {
        ensure!(kind.is_block_device(), "path {path:?} is not a block device");
        return Ok(path);
    }
    if kind.is_dir() {
        return set_up_host_directory(record, path, target).await;
    }
    ensure!(kind.is_block_device(), "path {path:?} is neither a directory nor a block device");

    // Read-only access is applied to the container's mount instead, because the kernel refuses to mount
    // one device both read-only and read-write.
    mount_device(record, &path, source.fs_type.as_deref(), &target, &record.options).await?;
    Ok(target)
}

/// Mounts the file system of a block device, and first creates it if the device is blank.
pub(super) async fn mount_device(
    record: &MountRecord,
    device: &Path,
    fs_type: Option<&str>,
    target: &Path,
    options: &[String],
) -> Result<()> {
    if system::is_mounted(target).await? {
        return Ok(());
    }

    let wanted = fs_type.filter(|kind| !kind.is_empty());
    if is_unformatted_device(device).await? {
        let is_read_only = record.read_only || options.iter().any(|option| option == "ro");
        ensure!(!is_read_only, "cannot mount the unformatted device {device:?} read-only");

        let kind = wanted.unwrap_or("ext4");
        ensure!(kind.bytes().all(|c| c.is_ascii_alphanumeric()), "invalid fsType {kind:?}");

        // The device is readable, and blkid knows nothing on it. If its PersistentVolume has held data,
        // `data_guard` has stopped the mount unless an administrator has accepted an empty volume.
        tracing::info!(volume = record.name, device = %device.display(), kind, "formatting a blank device");
        run(host_command(&format!("mkfs.{kind}")).arg(device), &[0]).await?;
    }

    system::mount(wanted.unwrap_or("auto"), device, target, options).await
}

/// Whether a device has neither a file system nor a partition table.
pub(super) async fn is_unformatted_device(device: &Path) -> Result<bool> {
    use tokio::io::AsyncReadExt;
    // blkid exits with 2 for an unreadable device, too.
    let read = async { tokio::fs::File::open(device).await?.read_u64().await };
    read.await.with_context(|| format!("cannot read {device:?}"))?;

    let output = run(host_command("blkid").arg("-p").arg(device), &[0, 2]).await?;
    Ok(output.status.code() == Some(2) && output.stderr.is_empty())
}

/// Mounts an NFS export with the host's `mount.nfs`.
pub(super) async fn mount_nfs(
    record: &MountRecord,
    source: &core::NFSVolumeSource,
    target: PathBuf,
) -> Result<PathBuf> {
    let options = mount_options(record, record.read_only.then_some("ro"));
    let mounted =
        system::mount("nfs", Path::new(&nfs_mount_source(source)?), &target, &options).await;
    match Path::new("/sbin/mount.nfs").exists() {
        true => mounted?,
        false => mounted.context("mount.nfs is missing: install nfs-common or nfs-utils")?,
    }
    Ok(target)
}

/// Builds the NFS source `server:/path`. It must not look like a command-line option, because `mount`
/// passes it to `mount.nfs` without `--`.
fn nfs_mount_source(source: &core::NFSVolumeSource) -> Result<String> {
    let core::NFSVolumeSource { server, path, .. } = source;
    let allowed = |c: char| c.is_ascii_alphanumeric() || ".-_:[]%".contains(c);
    ensure!(
        !server.is_empty() && !server.starts_with('-') && server.chars().all(allowed),
        "nfs.server {server:?} must be a host name or an IP address"
    );

    Ok(match server.parse::<std::net::Ipv6Addr>() {
        Ok(_) => format!("[{server}]:{path}"),
        Err(_) => format!("{server}:{path}"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_nfs_server_is_a_name_or_an_address() {
        let of = |server: &str| {
            let (server, path) = (server.to_owned(), "/a b".to_owned());
            nfs_mount_source(&core::NFSVolumeSource { server, path, read_only: None }).ok()
        };
        assert_eq!(of("nas.example").as_deref(), Some("nas.example:/a b"));
        assert_eq!(of("fd00::1").as_deref(), Some("[fd00::1]:/a b"));
        assert_eq!([of("-v"), of(""), of("/dev/sda"), of("a,b")], [None, None, None, None]);
    }
}
