//! Enqueues the charts whose values come from a Secret that has changed. It caches no Secret.

use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::Deserialize;

use super::kinds::{HelmChart, HelmChartConfig, Settings};
use crate::reconcile::reflector::Sink;
use crate::reconcile::{Informer, Object, ObjectKey, Queue};

pub(super) struct SecretWatch {
    pub charts: Informer<HelmChart>,
    pub configs: Informer<HelmChartConfig>,
    pub queue: Queue<ObjectKey>,
    pub revision: AtomicU64,
}

#[derive(Deserialize)]
struct SecretMetadata {
    metadata: ObjectMeta,
}

impl SecretWatch {
    fn enqueue_users(&self, secret: &[u8]) {
        let Ok(SecretMetadata { metadata }) = serde_json::from_slice(secret) else { return };
        let secret = ObjectKey::of(&metadata);

        for chart in self.charts.list(&secret.namespace) {
            if uses(&chart.spec.settings, &secret.name) {
                self.queue.add(chart.key());
            }
        }
        for config in self.configs.list(&secret.namespace) {
            if uses(&config.spec, &secret.name) {
                self.queue.add(config.key());
            }
        }

        if let Some(revision) = metadata.resource_version.and_then(|text| text.parse().ok()) {
            self.progress(revision);
        }
    }
}

fn uses(settings: &Settings, secret: &str) -> bool {
    settings.values_secrets.iter().any(|reference| reference.name == secret)
}

impl Sink for SecretWatch {
    fn replace(&self, _: Vec<Bytes>, revision: u64) {
        self.progress(revision);

        for key in self.charts.keys() {
            self.queue.add(key);
        }
    }

    fn upsert(&self, object: Bytes) {
        self.enqueue_users(&object);
    }

    fn remove(&self, object: Bytes) {
        self.enqueue_users(&object);
    }

    fn progress(&self, revision: u64) {
        self.revision.store(revision, Ordering::Relaxed);
    }

    fn revision(&self) -> u64 {
        self.revision.load(Ordering::Relaxed)
    }
}
