//! The node's task that fetches the images it must keep, and removes those that no longer have a name.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};

use super::node::SharedImages;
use super::placement::{Position, is_keeper};
use crate::model::shared_images::catalog::Catalog;
use crate::reconcile::informer::CacheSync;
use crate::runtime::volumes::system::run_on_blocking_thread;
use crate::runtime::{Kubelet, SharedKubelet};
use crate::stdx::tasks::RESTART;
use crate::stdx::tasks::background_job::{BackgroundJob, JobKind};
use crate::stdx::tasks::backoff::Backoff;
use crate::stdx::tasks::retry::Retry;

/// An upload is on its node before the catalog names it, so a file without a name stays for this long.
const GRACE: Duration = Duration::from_secs(600);
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(300));
/// Nodes change often in a large cluster, and their names seldom.
const NODE_CHECK_DELAY: Duration = Duration::from_secs(5);

pub(super) fn start(kubelet: &SharedKubelet, images: &Arc<SharedImages>) {
    let shared = kubelet.clone();
    let images = images.clone();
    kubelet.tasks.spawn_loop("copies of pushed images", RESTART, move || {
        run(shared.clone(), images.clone())
    });
}

async fn run(kubelet: SharedKubelet, images: Arc<SharedImages>) -> Result<()> {
    images.catalog.0.synced().await;
    kubelet.cluster_nodes.synced().await;

    let mut changes = images.catalog.0.changes();
    let mut retry = Retry::new(BACKOFF);
    let mut job = None;

    loop {
        changes.mark_unchanged();
        let catalog = images.catalog.get()?;
        let is_used = catalog.is_some();
        let nodes = if is_used { node_names(&kubelet) } else { BTreeSet::new() };

        let swept = sweep(&kubelet, &images, catalog.as_ref()).await;
        let kept = keep_own(&kubelet, &images, &catalog.unwrap_or_default(), &nodes).await;
        let result = kept.and(swept);
        if is_used {
            job.get_or_insert_with(|| BackgroundJob::new(JobKind::IMAGE_COPIES)).record(&result);
        }
        if result.is_ok() {
            retry = Retry::new(BACKOFF);
        }

        tokio::select! {
            changed = changes.changed() => changed?,
            () = until_nodes_differ(&kubelet, &nodes), if is_used => {}
            () = tokio::time::sleep(GRACE), if matches!(result, Ok(true)) => {}
            // After a failure, the file is likely to be that of the failed transfer.
            () = images.file_added.notified(), if result.is_ok() => {}
            _ = retry.sleep(), if result.is_err() => {}
        }
    }
}

fn node_names(kubelet: &Kubelet) -> BTreeSet<String> {
    kubelet.cluster_nodes.keys().into_iter().map(|key| key.name.to_string()).collect()
}

async fn until_nodes_differ(kubelet: &Kubelet, known: &BTreeSet<String>) {
    let mut changes = kubelet.cluster_nodes.changes();
    while node_names(kubelet) == *known && changes.changed().await.is_ok() {
        tokio::time::sleep(NODE_CHECK_DELAY).await;
    }
}

/// Fetches all that it can, and returns the last error.
async fn keep_own(
    kubelet: &Kubelet,
    images: &SharedImages,
    catalog: &Catalog,
    nodes: &BTreeSet<String>,
) -> Result<()> {
    let own = Position::of(&kubelet.config.name);
    let all: Vec<Position> = nodes.iter().map(|name| Position::of(name)).collect();

    let mut result = Ok(());
    for id in catalog.ids() {
        if is_keeper(own, &all, &id) {
            let kept = images.keep(&id).await;
            result = kept.with_context(|| format!("cannot copy image {}", id.short())).and(result);
        }
    }
    result
}

/// Returns whether there are files to remove later. Without a catalog all archives stay, so that it can be
/// restored if somebody has deleted it.
async fn sweep(kubelet: &Kubelet, images: &SharedImages, cached: Option<&Catalog>) -> Result<bool> {
    let store = images.store.clone();
    let wanted = cached.map(Catalog::ids);
    if run_on_blocking_thread(move || Ok(store.unwanted(wanted.as_ref())?)).await?.is_empty() {
        return Ok(false);
    }

    // After a restart, the cache may be older than the files.
    let wanted = Catalog::read(&*kubelet.client).await?.as_ref().map(Catalog::ids);
    let store = images.store.clone();
    run_on_blocking_thread(move || Ok(store.sweep(wanted.as_ref(), GRACE)?)).await
}
