//! Backs up pushed images, and brings them back.
//!
//! An image never changes, so it has one backup, which also holds its names. The leader renews that backup
//! while the image is in the cluster's list, and restores the image by itself if no node has its files.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use jiff::SignedDuration;
use serde::de::IgnoredAny;
use tokio::time::{Instant, sleep};

use super::{access, check_ready};
use crate::model::cluster_identity::Identity;
use crate::model::saved_namespace::RESTORING;
use crate::model::shared_images::catalog::{bring_back, deleted_namespace, listed};
use crate::model::shared_images::{ImageId, SharedImage};
use crate::model::volume_copies::Request;
use crate::object::{Status, Value};
use crate::reconcile::Object;
use crate::recovery::volumes::catalog::IMAGES;
use crate::recovery::volumes::error::{Error, Result};
use crate::recovery::volumes::state::{State, is_up};
use crate::stdx::tasks::background_job::{BackgroundJob, JobKind};
use crate::stdx::tasks::{RESTART, Tasks};
use crate::volume_worker::job::{Backup, Origin};

/// The annotations of a backup with the image's entries in the list, as JSON, and with the cluster's ID.
const NAMES: &str = "names";
const CLUSTER: &str = "cluster";
/// The most entries that a backup holds. Those of today come first.
const NAMES_MAX: usize = 50;

const ROUND_INTERVAL: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_secs(60);
/// How often the nodes are asked whether they still have all images.
const SURVEY_INTERVAL: Duration = Duration::from_secs(300);
const RENEWAL: SignedDuration = SignedDuration::from_hours(7 * 24);
/// An image that has left the list can thus be restored for at least 30 days.
const LIFETIME: SignedDuration = SignedDuration::from_hours(37 * 24);

fn names_in(backup: &Backup) -> Vec<SharedImage> {
    let text = backup.origin.annotations.get(NAMES);
    text.and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default()
}

/// A handle has at most 63 characters.
fn handle_of(image: &ImageId) -> String {
    format!("image-{:.56}", image.hex())
}

fn has_same_name(one: &SharedImage, other: &SharedImage) -> bool {
    (&one.namespace, one.pushed_name()) == (&other.namespace, other.pushed_name())
}

/// Whether this cluster, or one that it was restored from, has made a backup.
fn is_own(state: &State, backup: &Backup) -> bool {
    let identity = (state.identity)();
    backup
        .origin
        .annotations
        .get(CLUSTER)
        .is_some_and(|id| *id == identity.id || identity.ancestors.contains(id))
}

/// The nodes that work, and the images that each has. A node of release 0.4.0 does not tell.
struct Holders(BTreeMap<String, Option<BTreeSet<ImageId>>>);

impl Holders {
    async fn ask(state: &State) -> Self {
        let mut holders = BTreeMap::new();
        for node in state.caches.nodes.list("").iter().filter(|node| is_up(node)) {
            let images = state.nodes.call(node.name(), &Request::Images, &|_| ()).await;
            holders.insert(node.name().to_owned(), images.ok());
        }
        Self(holders)
    }

    fn of(&self, image: &ImageId) -> Option<&String> {
        let mut all = self.0.iter();
        all.find(|(_, images)| images.as_ref().is_some_and(|held| held.contains(image)))
            .map(|(node, _)| node)
    }

    /// Gives a node the files of an image, unless one has them. Returns whether they came from a backup.
    async fn provide(&self, state: &State, image: &SharedImage) -> Result<bool> {
        if self.of(&image.id).is_some() {
            return Ok(false);
        }
        if state.backups.is_some() {
            check_ready(state)?;
        }

        let handle = handle_of(&image.id);
        let backups = state.catalog.image_backups();
        let Some(backup) =
            backups.iter().find(|backup| backup.origin.handle == handle && !backup.is_damaged)
        else {
            let is_unknown = self.0.is_empty() || self.0.values().any(Option::is_none);
            return if is_unknown { Ok(false) } else { Err(Error::ImageLost(image.name.clone())) };
        };
        let node = self.0.iter().find(|(_, images)| images.is_some());
        let (node, _) =
            node.ok_or_else(|| Status::unavailable("no node can take a pushed image"))?;

        let _shared = state.repository_use.read().await;
        let request =
            Request::RestoreImage { id: backup.id.clone(), repository: access(state).await? };
        state.nodes.call::<IgnoredAny>(node, &request, &|_| ()).await?;
        tracing::info!(image = image.name, node, "restored a pushed image from its backup");
        Ok(true)
    }
}

pub(in crate::recovery::volumes) fn start(state: Arc<State>, tasks: &Tasks) {
    if state.backups.is_some() {
        tasks.spawn_loop("backups of pushed images", RESTART, move || run(state.clone()));
    }
}

async fn run(state: Arc<State>) -> anyhow::Result<()> {
    let job = BackgroundJob::new(JobKind::IMAGE_BACKUPS);
    let mut next_survey = Instant::now();
    loop {
        sleep(ROUND_INTERVAL).await;
        if check_ready(&state).is_err() {
            continue;
        }

        let result = round(&state, &mut next_survey).await;
        job.record(&result);
        if result.is_err() {
            sleep(RETRY_INTERVAL).await;
        }
    }
}

async fn round(state: &State, next_survey: &mut Instant) -> Result<()> {
    let mut images = BTreeMap::<ImageId, Vec<SharedImage>>::new();
    for image in listed(&*state.client).await? {
        if !image.namespace.ends_with(&deleted_namespace("")) {
            images.entry(image.id.clone()).or_default().push(image);
        }
    }

    let mut backups = state.catalog.image_backups();
    backups.retain(|backup| is_own(state, backup) && !backup.is_damaged);
    let newest = |id: &ImageId| backups.iter().find(|backup| backup.origin.handle == handle_of(id));
    let is_saved = |id: &ImageId| {
        (state.identity)().is_rehearsal
            || newest(id).is_some_and(|backup| covers(state, backup, &images[id]))
    };
    if images.is_empty() || (images.keys().all(is_saved) && Instant::now() < *next_survey) {
        return Ok(());
    }

    let _working = state.image_work.lock().await;
    let holders = Holders::ask(state).await;
    let mut result = Ok(());
    for (id, names) in &images {
        result = result.and(match holders.of(id) {
            Some(_) if is_saved(id) => Ok(()),
            Some(node) => back_up(state, node, names, newest(id)).await,
            None => holders.provide(state, &names[0]).await.map(drop),
        });
    }

    if result.is_ok() && holders.0.values().any(Option::is_some) {
        *next_survey = Instant::now() + SURVEY_INTERVAL;
    }
    result
}

fn covers(state: &State, backup: &Backup, names: &[SharedImage]) -> bool {
    let saved = names_in(backup);
    state.clock.now().duration_since(backup.time) < RENEWAL
        && names
            .iter()
            .take(NAMES_MAX)
            .all(|name| saved.iter().any(|other| has_same_name(name, other)))
}

async fn back_up(
    state: &State,
    node: &str,
    current: &[SharedImage],
    earlier: Option<&Backup>,
) -> Result<()> {
    let mut names = current.to_vec();
    let former = earlier.into_iter().flat_map(names_in);
    names.extend(former.filter(|name| !current.iter().any(|other| has_same_name(name, other))));
    names.truncate(NAMES_MAX);
    names.iter_mut().for_each(|name| name.kept_for.clear());

    let image = current[0].id.clone();
    let annotations = [(NAMES, serde_json::to_string(&names)?), (CLUSTER, (state.identity)().id)];
    let volume = Origin {
        namespace: IMAGES.to_owned(),
        claim: handle_of(&image),
        handle: handle_of(&image),
        node: node.to_owned(),
        annotations: annotations.map(|(key, value)| (key.to_owned(), value)).into(),
        ..Origin::default()
    };

    let _shared = state.repository_use.read().await;
    let request =
        Request::BackUpImage { image, volume: volume.clone(), repository: access(state).await? };
    let made: Vec<Backup> = state.nodes.call(node, &request, &|_| ()).await?;
    let made = made.into_iter().take(1).map(|backup| Backup { origin: volume.clone(), ..backup });
    state.catalog.add(&Vec::from_iter(made));
    Ok(())
}

/// Returns the full IDs of the backups that a newer one has replaced, or whose image is long gone.
pub(super) async fn expired(state: &State, hidden: &[Backup]) -> Result<Vec<String>> {
    let mut backups = state.catalog.image_backups();
    backups.extend(hidden.iter().filter(|backup| backup.origin.namespace == IMAGES).cloned());
    backups.retain(|backup| is_own(state, backup));
    if backups.is_empty() {
        return Ok(Vec::new());
    }

    let present =
        BTreeSet::from_iter(listed(&*state.client).await?.iter().map(|image| handle_of(&image.id)));
    let is_expired = |backup: &&Backup| {
        let handle = &backup.origin.handle;
        let is_old =
            state.clock.is_settled() && state.clock.now().duration_since(backup.time) > LIFETIME;
        (is_old && !present.contains(handle))
            || backups.iter().any(|later| {
                later.origin.handle == *handle && later.time > backup.time && !later.is_damaged
            })
    };

    let identity = (state.identity)();
    let removable = backups.iter().filter(|backup| may_remove(&identity, backup));
    Ok(removable.filter(is_expired).map(|backup| backup.id.clone()).collect())
}

/// Whether this cluster may remove a backup. Until a restored cluster has taken over, its original may still
/// need the backups that the original has made.
fn may_remove(identity: &Identity, backup: &Backup) -> bool {
    let Some(maker) = backup.origin.annotations.get(CLUSTER) else { return false };
    *maker == identity.id || (identity.has_taken_over && identity.ancestors.contains(maker))
}

/// Gives a namespace the images with these IDs again, or else all that it had. Describes the result.
/// Only an administrator gets those of an earlier namespace with the same name.
pub(in crate::recovery::volumes) async fn restore(
    state: &State,
    namespace: &str,
    ids: &[String],
    is_by_administrator: bool,
) -> Result<String> {
    let object = state.namespaces.get("", namespace).ok_or(Error::CatalogIncomplete)?;
    // Only an administrator, who is copying another namespace, can have written this record.
    let record =
        object.annotation(RESTORING).and_then(|text| serde_json::from_str::<Value>(text).ok());
    let source = record.as_ref().and_then(|record| record["source"].as_str()).unwrap_or(namespace);
    if state.is_listing() {
        return Err(Error::CatalogIncomplete);
    }

    let listed = listed(&*state.client).await?;
    let is_of_source =
        |image: &&SharedImage| [source, &deleted_namespace(source)].contains(&&*image.namespace);
    let mut known = Vec::from_iter(listed.iter().filter(is_of_source).cloned());
    known.sort_by_key(|image| (image.namespace != source, image.is_earlier()));
    if known.is_empty() || !ids.is_empty() {
        let saved = state.catalog.image_backups();
        known.extend(saved.iter().flat_map(names_in).filter(|image| image.namespace == source));
    }
    known.retain(|image| is_by_administrator || image.namespace_uid == object.uid());

    let mut wanted = Vec::<SharedImage>::new();
    for image in known {
        let is_wanted = match ids {
            [] => !image.is_earlier() && wanted.iter().all(|other| other.name != image.name),
            ids => ids.iter().any(|id| id == image.id.as_str()),
        };
        let owned = SharedImage {
            namespace: namespace.to_owned(),
            namespace_uid: object.uid().to_owned(),
            ..image
        };
        wanted.extend(is_wanted.then_some(owned));
    }
    let for_all = listed.iter().filter(|image| image.namespace.is_empty());
    let for_all =
        Vec::from_iter(for_all.filter(|image| ids.iter().any(|id| id == image.id.as_str())));
    let files =
        BTreeMap::from_iter(wanted.iter().chain(for_all).map(|image| (image.id.as_str(), image)));
    if let Some(lost) = ids.iter().find(|id| !files.contains_key(id.as_str())) {
        return Err(Error::ImageLost(lost.clone()));
    }

    // A node removes the files of an image that is not in the list.
    bring_back(&*state.client, &wanted).await?;
    let _working = state.image_work.lock().await;
    let holders = Holders::ask(state).await;
    let mut downloaded = 0;
    for image in files.values() {
        downloaded += usize::from(holders.provide(state, image).await?);
    }
    Ok(format!("pushed images: {} are there, {downloaded} of them from a backup", files.len()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::cluster_identity::Record;

    #[test]
    fn a_restored_cluster_removes_the_backups_of_its_original_only_after_a_take_over() {
        let backups = ["restored", "original", "other"].map(|maker| {
            let mut backup = Backup::default();
            backup.origin.annotations.insert(CLUSTER.to_owned(), maker.to_owned());
            backup
        });
        let mut original = Record::default();
        original.identity.id = "original".to_owned();

        let mut identity = original.restored_as("restored").identity;
        assert_eq!(
            backups.each_ref().map(|backup| may_remove(&identity, backup)),
            [true, false, false]
        );

        identity.has_taken_over = true;
        assert_eq!(
            backups.each_ref().map(|backup| may_remove(&identity, backup)),
            [true, true, false]
        );
    }
}
