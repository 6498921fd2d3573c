//! Finds the disks of an `fc` volume by the links that udev creates.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result};
use k8s_openapi::api::core::v1::FCVolumeSource;

use super::scsi::{self, Disk};

/// Scans for the volume, and returns its device.
pub(super) async fn connect(source: &FCVolumeSource) -> Result<PathBuf> {
    // A scan of an iSCSI session would bring in the LUNs of other nodes.
    let iscsi_hosts = scsi::list(Path::new("/sys/class/iscsi_host"));
    let hosts = scsi::list(Path::new("/sys/class/scsi_host"));
    for host in hosts.iter().filter(|host| !iscsi_hosts.contains(host)) {
        if let Err(error) = scsi::scan(host, source.lun).await {
            tracing::debug!("skipped a SCSI host: {error:#}");
        }
    }

    let has_several_paths = source.target_wwns.as_ref().is_some_and(|names| names.len() > 1)
        || scsi::list(Path::new("/sys/class/fc_host")).len() > 1;
    let source = source.clone();
    let device = scsi::wait_for_device(has_several_paths, Arc::new(move || disks(&source))).await?;
    device.context("no fc disk found: check that the storage presents the LUN to this node")
}

pub(super) fn disks(source: &FCVolumeSource) -> Vec<Disk> {
    let mut disks = Vec::new();
    for directory in ["/dev/disk/by-id", "/dev/disk/by-path"].map(Path::new) {
        for link in scsi::list(directory).iter().filter(|link| is_link_of(source, link)) {
            let device = std::fs::read_link(directory.join(link)).unwrap_or_default();
            disks.extend(device.file_name().map(|name| Disk(name.to_string_lossy().into_owned())));
        }
    }
    disks
}

fn is_link_of(source: &FCVolumeSource, link: &str) -> bool {
    if let Some(id) = link.strip_prefix("scsi-") {
        // udev replaces the spaces in an identifier.
        return source.wwids.iter().flatten().any(|wwid| wwid.replace(' ', "_") == id);
    }

    let lun = source.lun.unwrap_or_default();
    let mut targets = source.target_wwns.iter().flatten();
    targets.any(|name| link.ends_with(&format!("fc-0x{}-lun-{lun}", name.to_lowercase())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_whole_disk_of_the_right_lun_matches() {
        let source = FCVolumeSource {
            target_wwns: Some(vec!["500A0982991B8DC5".to_owned()]),
            lun: Some(1),
            ..Default::default()
        };
        let link = "pci-0000:41:00.0-fc-0x500a0982991b8dc5-lun-1";

        assert!(is_link_of(&source, link));
        assert!(!is_link_of(&source, &format!("{link}0")));
        assert!(!is_link_of(&source, &format!("{link}-part1")));
        assert!(!is_link_of(&source, &link.replace("dc5", "dc6")));
    }
}
