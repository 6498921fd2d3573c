//! Converts between the plain directories that workers handle and the images of `enforceSize` volumes.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use super::call::Call;
use super::space;
use super::store::DATA;
use crate::runtime::Kubelet;
use crate::runtime::volumes::local_path::{self, MOUNT_POINTS};
use crate::runtime::volumes::system::{self, host_command, run, run_on_blocking_thread};
use crate::stdx::ids;

/// Mounts an image that is no volume's live data. The caller unmounts the result.
pub(super) async fn mount(kubelet: &Kubelet, image: &Path) -> Result<PathBuf> {
    let mount_point = kubelet.config.data_dir.join(MOUNT_POINTS).join(ids::uid());
    system::mount("ext4", image, &mount_point, &["loop,nosuid,nodev".to_owned()]).await?;
    Ok(mount_point)
}

/// Creates a volume's image with the content of `directory`.
pub(super) async fn build(
    kubelet: &Kubelet,
    call: &Call,
    directory: &Path,
    image: &Path,
    capacity: i64,
) -> Result<()> {
    space::make_room_for_image(kubelet, image, capacity).await;
    local_path::format_image(image, capacity).await?;

    let mount_point = mount(kubelet, image).await?;
    let filled = call.wait(fill(directory, mount_point.clone())).await;
    system::unmount(&mount_point).await?;
    filled??;

    Ok(tokio::fs::File::open(image).await?.sync_all().await?)
}

/// `mkfs.ext4 -d` would need no mount, but it rounds the files' times to seconds.
async fn fill(directory: &Path, mount_point: PathBuf) -> Result<()> {
    let mut copy = host_command("cp");
    copy.kill_on_drop(true).args(["-a", "--"]).arg(directory).arg(mount_point.join(DATA));
    run(&mut copy, &[0]).await.context("cannot put the data in a volume of the claim's size")?;

    run_on_blocking_thread(|| Ok(rustix::fs::syncfs(std::fs::File::open(mount_point)?)?)).await
}
