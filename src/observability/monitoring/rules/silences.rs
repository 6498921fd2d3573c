//! Decides which alerts are silenced.
//!
//! A silence in `kube-system` may cover any alert. One in another namespace covers only alerts about that
//! namespace, and of those not the ones that an administrator's rules raise.

use std::collections::HashMap;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::ConfigMap;

use super::definition::Origin;
use crate::model::alerting::{self, SILENCES_MAX, Silence};
use crate::observability::monitoring::storage::{Labels, NAMESPACE};
use crate::reconcile::{Informer, Object};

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

    /// Returns until when an alert of a rule from `origin` is silenced.
    pub(super) fn until(&self, origin: &Origin, labels: &Labels) -> Option<Timestamp> {
        let namespace = labels.value(NAMESPACE);
        let is_own = origin.namespace.as_deref().is_none_or(|author| author == namespace);
        let own = self.0.get(namespace).filter(|_| is_own);

        (self.0.get(alerting::NAMESPACE).into_iter().chain(own).flatten())
            .filter(|it| it.matchers.iter().all(|(name, value)| labels.value(name) == value))
            .map(|silence| silence.ends_at)
            .max()
    }
}
