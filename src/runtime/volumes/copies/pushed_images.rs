//! Backs up and restores the files of pushed images, one image at a time.

use anyhow::Result;
use bytes::Bytes;

use super::call::Call;
use super::space;
use super::store::{DATA, Store};
use crate::model::shared_images::ImageId;
use crate::runtime::Kubelet;
use crate::runtime::images::shared;
use crate::volume_worker::job::{BackupOptions, Job, Member, Origin, Repository, Source};

pub(super) async fn back_up(
    kubelet: &Kubelet,
    call: &Call,
    image: &ImageId,
    origin: Origin,
    repository: Repository,
) -> Result<Bytes> {
    let files = shared::link_files(kubelet, image).await?;
    let scratch = kubelet.volumes.copies.with_lock(Store::new_scratch).await?;

    let directory = files.path().to_owned();
    let source = Source { directory, scratch: scratch.to_path_buf(), cgroups: Vec::new() };
    let volumes = vec![Member { source, origin }];
    let job = Job::Backup { repository, volumes, options: BackupOptions::default() };
    call.run(&job, space::reserve(kubelet)?).await
}

pub(super) async fn restore(
    kubelet: &Kubelet,
    call: &Call,
    id: String,
    repository: Repository,
) -> Result<Bytes> {
    let work = shared::work_directory(kubelet).await?;
    let target = work.path().join(DATA);

    let job = Job::Restore { repository, id, target: target.clone(), allow_damaged: false };
    let result = call.run(&job, space::reserve(kubelet)?).await?;
    shared::add_files(kubelet, target).await.map(|()| result)
}
