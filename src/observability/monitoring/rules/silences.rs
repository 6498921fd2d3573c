//! Decides which alerts are silenced, and removes the silences that have ended.
//!
//! A silence in `kube-system` may cover any alert. One in another namespace covers only alerts about that
//! namespace, and of those not the ones that an administrator's rules raise.

use std::collections::HashMap;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::ConfigMap;

use super::Shared;
use super::definition::Origin;
use crate::client::DeleteOptions;
use crate::model::alerting::{self, SILENCE_PREFIX, SILENCES_MAX, Silence};
use crate::observability::monitoring::storage::{Labels, NAMESPACE};
use crate::reconcile::{Informer, Object};

const REMOVAL_PERIOD: Duration = Duration::from_secs(60);

/// The silences that are in force at one time, by namespace.
#[derive(Default)]
pub(super) struct Silences(HashMap<String, Vec<Silence>>);

impl Silences {
    pub(super) fn read(objects: &Informer<ConfigMap>, now: Timestamp) -> Self {
        let mut all = Self::default();
        for object in objects.list("") {
            let silences = all.0.entry(object.namespace().to_owned()).or_default();
            if silences.len() < SILENCES_MAX {
                silences.extend(Silence::of(&object).filter(|silence| silence.ends_at > now));
            }
        }
        all
    }

    /// Returns the number of silences that are stored in `namespace`.
    pub(super) fn count_in(&self, namespace: &str) -> usize {
        self.0.get(namespace).map_or(0, Vec::len)
    }

    /// Returns until when an alert of a rule from `origin` is silenced.
    pub(super) fn until(&self, origin: &Origin, labels: &Labels) -> Option<Timestamp> {
        let homes = [alerting::NAMESPACE, labels.value(NAMESPACE)];
        let homes = homes.into_iter().filter(|home| may_cover(home, origin));

        (homes.filter_map(|home| self.0.get(home)).flatten())
            .filter(|silence| matches(silence, labels))
            .map(|silence| silence.ends_at)
            .max()
    }
}

/// Whether a silence that is stored in the namespace `home` applies to the rules from `origin`.
pub(super) fn may_cover(home: &str, origin: &Origin) -> bool {
    home == alerting::NAMESPACE || origin.namespace.as_deref().is_none_or(|author| author == home)
}

pub(super) fn matches(silence: &Silence, labels: &Labels) -> bool {
    silence.matchers.iter().all(|(name, value)| labels.value(name) == value)
}

/// Deletes the silences that have ended. Never returns.
pub(super) async fn remove_ended(shared: &Shared) {
    let mut changes = shared.silences.changes();
    loop {
        while shared.silences.is_empty() {
            // `shared` holds the sender.
            let _ = changes.changed().await;
        }

        let now = shared.context.clock.now();
        for object in shared.silences.list("").iter().filter(|object| is_removable(object, now)) {
            // The version keeps a silence that someone has just extended.
            let resource_version = object.metadata.resource_version.clone();
            let options = DeleteOptions { resource_version, ..DeleteOptions::default() };
            if let Err(error) = shared.context.client.delete(&object.target(), &options).await {
                tracing::debug!(%error, silence = object.name(), "cannot delete an ended silence");
            }
        }
        tokio::time::sleep(REMOVAL_PERIOD).await;
    }
}

/// Whether `object` is an ended silence of `ctl` or the dashboard. One with another name belongs to someone's
/// manifest. And nobody can have another ConfigMap deleted by giving it the label of a silence.
fn is_removable(object: &ConfigMap, now: Timestamp) -> bool {
    object.name().starts_with(SILENCE_PREFIX)
        && object.metadata.generate_name.as_deref() == Some(SILENCE_PREFIX)
        && !object.is_deleting()
        && Silence::of(object).is_some_and(|silence| silence.ends_at <= now)
}
