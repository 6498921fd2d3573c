//! Collects the objects, warnings and errors of a conversion.

use std::collections::{BTreeMap, HashMap};

use k8s_openapi::Resource;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Secret, Service};
use k8s_openapi::api::networking::v1::{Ingress, NetworkPolicy};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::Serialize;

use super::traefik::{IngressRoute, Middleware};
use super::{External, annotate};
use crate::compose::project::model::Pairs;
use crate::model::stack::parts::{DATA_BYTES_MAX, PartsError};
use crate::object::names;

/// An object of a stack that is not a workload.
#[derive(PartialEq, Serialize)]
#[serde(untagged)]
pub(super) enum Manifest {
    Ingress(Ingress),
    IngressRoute(IngressRoute),
    Middleware(Middleware),
    NetworkPolicy(NetworkPolicy),
    Pvc(PersistentVolumeClaim),
    Secret(Secret),
    Service(Service),
}

impl Manifest {
    fn data_bytes(&self) -> usize {
        let Self::Secret(secret) = self else { return 0 };
        secret.data.iter().flatten().map(|(_, bytes)| bytes.0.len()).sum()
    }

    fn key(&self) -> Key {
        match self {
            Self::Ingress(object) => Key::new(Ingress::KIND, &object.metadata),
            Self::IngressRoute(object) => Key::new(object.kind, &object.metadata),
            Self::Middleware(object) => Key::new(object.kind, &object.metadata),
            Self::NetworkPolicy(object) => Key::new(NetworkPolicy::KIND, &object.metadata),
            Self::Pvc(object) => Key::new(PersistentVolumeClaim::KIND, &object.metadata),
            Self::Secret(object) => Key::new(Secret::KIND, &object.metadata),
            Self::Service(object) => Key::new(Service::KIND, &object.metadata),
        }
    }
}

/// Identifies an object in the stack's namespace.
#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(super) struct Key {
    pub kind: &'static str,
    pub name: String,
}

impl Key {
    pub(super) fn new(kind: &'static str, metadata: &ObjectMeta) -> Self {
        Self { kind, name: metadata.name.clone().unwrap_or_default() }
    }
}

/// The entry of a project that an object is made of.
#[derive(PartialEq, Eq, Hash)]
pub(super) enum Origin {
    /// A top-level volume, secret or config, by its location.
    Definition(String),
    /// The source of a bind mount.
    Bind(String),
}

/// The result of adding an object.
#[derive(Clone)]
struct Added {
    key: Key,
    /// Whether a different object already had the key.
    is_conflict: bool,
}

#[derive(Default)]
pub(super) struct Output {
    pub objects: BTreeMap<Key, Manifest>,
    pub external: Vec<External>,
    /// May have duplicates, as may `errors`.
    pub warnings: Vec<String>,
    pub errors: Vec<String>,
    /// What [`Self::add_once`] has built.
    added: HashMap<Origin, Added>,
    /// The content of the Secrets. Many of them may be copies of one file.
    data_bytes: usize,
}

impl Output {
    pub(super) fn warn(&mut self, location: &str, text: &str) {
        self.warnings.push(format!("{location}: {text}"));
    }

    pub(super) fn refuse(&mut self, location: &str, text: &str) {
        self.errors.push(format!("{location}: {text}"));
    }

    /// Adds an object, and returns its name. Several services may add the same one.
    pub(super) fn add(&mut self, location: &str, object: Manifest) -> String {
        let added = self.insert(object);
        self.report(location, added)
    }

    /// Like [`Self::add`], but builds the object only for the first mount of its origin. Otherwise a large
    /// file would be encoded and hashed again for each service.
    pub(super) fn add_once(
        &mut self,
        location: &str,
        origin: Origin,
        build: impl FnOnce(&mut Self) -> Manifest,
    ) -> String {
        if let Some(added) = self.added.get(&origin) {
            return self.report(location, added.clone());
        }

        if self.data_bytes > DATA_BYTES_MAX {
            self.errors.push(PartsError::TooLarge.to_string());
            return String::new();
        }

        let object = build(self);
        self.data_bytes += object.data_bytes();
        let added = self.insert(object);
        self.added.insert(origin, added.clone());
        self.report(location, added)
    }

    fn insert(&mut self, object: Manifest) -> Added {
        let key = object.key();
        let is_conflict = self.objects.get(&key).is_some_and(|earlier| *earlier != object);
        self.objects.entry(key.clone()).or_insert(object);
        Added { key, is_conflict }
    }

    /// Refuses the location if there was a conflict, and returns the object's name.
    fn report(&mut self, location: &str, added: Added) -> String {
        let Key { kind, name } = added.key;
        if added.is_conflict {
            let text = format!("another entry also becomes the {kind} {name:?}; rename one");
            self.refuse(location, &text);
        }
        name
    }

    /// Adds Docker labels to an object. One that cannot be a Kubernetes label becomes an annotation.
    pub(super) fn add_labels(&mut self, location: &str, metadata: &mut ObjectMeta, labels: &Pairs) {
        for (key, value) in labels {
            if !names::validate_qualified_name(key).is_empty() || key.contains("stack.clusterd.io/")
            {
                // Traefik does not read the labels of pods, and the routes say so once for all of them.
                if !key.starts_with("traefik.") {
                    self.warn(location, &format!("{key:?} is not a valid key, and is left out"));
                }
            } else if names::validate_label_value(value).is_empty()
                && !key.starts_with("clusterd.io/")
            {
                metadata.labels.get_or_insert_default().insert(key.clone(), value.clone());
            } else {
                annotate(metadata, key, value);
            }
        }
    }
}
