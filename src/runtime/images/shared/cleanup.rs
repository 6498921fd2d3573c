//! The leader's task that removes unused earlier builds, and the images of deleted namespaces.
//!
//! Those images are first retained for a week, as the namespace's volumes are, under a name that no pod has.

use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::Namespace;
use tokio::time::{Instant, sleep_until};

use super::earlier;
use crate::client::Client;
use crate::model::shared_images::SharedImage;
use crate::model::shared_images::catalog::{Catalog, Watched};
use crate::model::shared_images::catalog::{DELETED_SUFFIX, deleted_namespace};
use crate::object::status::Result;
use crate::reconcile::get;
use crate::reconcile::{Informers, Object};
use crate::stdx::clock::SharedClock;
use crate::stdx::tasks::{RESTART, Tasks};

/// How often unused earlier builds are removed. That lists pods and revisions and only frees disk space, so
/// it is rare.
const EARLIER_BUILDS_INTERVAL: Duration = Duration::from_secs(1800);

const RETENTION: SignedDuration = SignedDuration::from_hours(7 * 24);

pub(crate) fn start_cleanup(informers: &Informers, clock: SharedClock, tasks: &Tasks) {
    let watched = Watched::start(informers.client(), tasks);
    let informers = informers.clone();
    tasks.spawn_loop("cleanup of pushed images", RESTART, move || {
        clean_up_forever(watched.clone(), informers.clone(), clock.clone())
    });
}

async fn clean_up_forever(
    watched: Watched,
    informers: Informers,
    clock: SharedClock,
) -> anyhow::Result<()> {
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
            if !is_current && !image.namespace.is_empty() && !is_retained(image) {
                retain_if_orphaned(&*client, image, clock.now()).await?;
            }
        }

        let has_earlier =
            catalog.images.iter().any(|image| image.is_earlier() || is_retained(image));
        tokio::select! {
            changed = catalog_changes.changed() => changed?,
            changed = namespace_changes.changed() => changed?,
            () = sleep_until(next_check), if has_earlier => {
                earlier::remove_unused(&*client, &catalog).await?;
                remove_expired(&*client, &clock).await?;
                next_check = Instant::now() + EARLIER_BUILDS_INTERVAL;
            }
        }
    }
}

fn is_retained(image: &SharedImage) -> bool {
    image.namespace.ends_with(DELETED_SUFFIX)
}

async fn remove_expired(client: &dyn Client, clock: &SharedClock) -> Result<()> {
    let is_expired = |image: &SharedImage| {
        is_retained(image)
            && clock.is_settled()
            && clock.now().duration_since(image.pushed_at) > RETENTION
    };
    Catalog::update(client, |catalog| {
        catalog.images.retain(|image| !is_expired(image));
        Ok(())
    })
    .await
}

async fn retain_if_orphaned(
    client: &dyn Client,
    image: &SharedImage,
    now: Timestamp,
) -> Result<()> {
    // The cache may not have a new namespace yet.
    let namespace = get::<Namespace>(client, "", &image.namespace).await?;
    if namespace.is_some_and(|it| it.uid() == image.namespace_uid) {
        return Ok(());
    }

    Catalog::update(client, |catalog| {
        let is_orphan = |other: &mut SharedImage| {
            other.namespace_uid == image.namespace_uid && !is_retained(other)
        };
        let orphans = Vec::from_iter(catalog.images.extract_if(.., is_orphan));

        for orphan in orphans.into_iter().filter(|orphan| !orphan.is_earlier()) {
            let namespace = deleted_namespace(&orphan.namespace);
            catalog.remove(&namespace, &orphan.name);
            catalog.images.push(SharedImage { namespace, pushed_at: now, ..orphan });
        }
        Ok(())
    })
    .await
}
