//! The leader's task that removes the images of deleted namespaces, and unused earlier builds.

use std::time::Duration;

use k8s_openapi::api::core::v1::Namespace;
use tokio::time::{Instant, sleep_until};

use super::catalog::{Catalog, Watched, get};
use super::earlier;
use crate::client::Client;
use crate::model::shared_images::SharedImage;
use crate::object::status::Result;
use crate::reconcile::{Informers, Object};
use crate::stdx::tasks::{RESTART, Tasks};

/// How often unused earlier builds are removed. That lists pods and revisions and only frees disk space, so
/// it is rare.
const EARLIER_BUILDS_INTERVAL: Duration = Duration::from_secs(1800);

pub(crate) fn start_cleanup(informers: &Informers, tasks: &Tasks) {
    let watched = Watched::start(informers.client(), tasks);
    let informers = informers.clone();
    tasks.spawn_loop("cleanup of pushed images", RESTART, move || {
        clean_up_forever(watched.clone(), informers.clone())
    });
}

async fn clean_up_forever(watched: Watched, informers: Informers) -> anyhow::Result<()> {
    let mut catalog_changes = watched.0.changes();
    while watched.get()?.is_none() {
        catalog_changes.changed().await?;
    }

    let client = informers.client();
    let namespaces = informers.of::<Namespace>();
    let mut namespace_changes = namespaces.changes();
    let mut next_check = Instant::now();

    loop {
        let catalog = watched.get()?.unwrap_or_default();
        for image in &catalog.images {
            let cached = namespaces.get("", &image.namespace);
            let is_current = cached.is_some_and(|it| it.uid() == image.namespace_uid);
            if !is_current && !image.namespace.is_empty() {
                remove_if_orphaned(&*client, image).await?;
            }
        }

        let has_earlier = catalog.images.iter().any(SharedImage::is_earlier);
        tokio::select! {
            changed = catalog_changes.changed() => changed?,
            changed = namespace_changes.changed() => changed?,
            () = sleep_until(next_check), if has_earlier => {
                earlier::remove_unused(&*client, &catalog).await?;
                next_check = Instant::now() + EARLIER_BUILDS_INTERVAL;
            }
        }
    }
}

async fn remove_if_orphaned(client: &dyn Client, image: &SharedImage) -> Result<()> {
    // The cache may not have a new namespace yet.
    let namespace = get::<Namespace>(client, "", &image.namespace).await?;
    if namespace.is_some_and(|it| it.uid() == image.namespace_uid) {
        return Ok(());
    }

    Catalog::update(client, |catalog| {
        catalog.images.retain(|other| other.namespace_uid != image.namespace_uid);
        Ok(())
    })
    .await
}
