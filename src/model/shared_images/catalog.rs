//! The names of all pushed images. They are in one ConfigMap, which masters write and nodes watch.

use std::collections::BTreeSet;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::ConfigMap;
use serde::{Deserialize, Serialize};

use super::{ImageId, SharedImage, UserKey};
use crate::client::{Client, SharedClient, Target, WriteOptions};
use crate::object::status::{Result, Status};
use crate::object::well_known::SYSTEM_NAMESPACE;
use crate::reconcile::{Informer, Object, get};
use crate::stdx::encoding::format::newer_release_message;
use crate::stdx::tasks::Tasks;

pub(crate) const NAME: &str = "clusterd-images";
/// The key of the images in the ConfigMap. Another format needs another key.
const KEY: &str = "images.v1.json";
/// The key of the removals. Release 0.4.0 ignores it, and drops it with its next write.
const REMOVALS_KEY: &str = "removals.v1.json";

pub(crate) const DELETED_SUFFIX: &str = ".deleted";

const IMAGES_PER_NAMESPACE_MAX: usize = 200;
/// With the longest names, this still fits into a ConfigMap.
const IMAGES_MAX: usize = 1500;
/// With the longest names, this many fit into the ConfigMap beside the images.
const REMOVALS_MAX: usize = 100;
const WRITE_ATTEMPTS_MAX: usize = 20;

#[derive(Clone, Default, PartialEq)]
pub(crate) struct Catalog {
    pub images: Vec<SharedImage>,
    /// The names that were removed while a pod or a revision had them, oldest first.
    pub removals: Vec<Removal>,
}

/// The record of a removed name, with which the diagnosis explains why its containers do not start.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Removal {
    /// Empty for all namespaces.
    pub namespace: String,
    pub name: String,
    pub removed_at: Timestamp,
}

/// The cached catalog.
#[derive(Clone)]
pub(crate) struct Watched(pub Informer<ConfigMap>);

impl Watched {
    pub(crate) fn start(client: SharedClient, tasks: &Tasks) -> Self {
        let by_name = format!("metadata.name={NAME}");
        Self(Informer::start(tasks, client, SYSTEM_NAMESPACE, "", &by_name))
    }

    /// Returns `None` until an image has been pushed.
    pub(crate) fn get(&self) -> Result<Option<Catalog>> {
        self.0.get(SYSTEM_NAMESPACE, NAME).map(|stored| Catalog::parse(&stored)).transpose()
    }
}

/// Returns the images in the catalog's ConfigMap.
pub(crate) fn listed_in(stored: &ConfigMap) -> Result<Vec<SharedImage>> {
    Ok(Catalog::parse(stored)?.images)
}

/// Returns the present images.
pub(crate) async fn listed(client: &dyn Client) -> Result<Vec<SharedImage>> {
    Ok(Catalog::read(client).await?.unwrap_or_default().images)
}

/// Returns the name under which the images of a deleted namespace are retained. No namespace has a dot.
pub(crate) fn deleted_namespace(namespace: &str) -> String {
    format!("{namespace}{DELETED_SUFFIX}")
}

/// Gives images their names again. One whose name stands for another image now becomes an earlier build.
pub(crate) async fn bring_back(client: &dyn Client, images: &[SharedImage]) -> Result<()> {
    Catalog::update(client, |catalog| {
        for image in images {
            let name = image.pushed_name();
            if catalog
                .usable_in(&image.namespace)
                .any(|listed| listed.id == image.id && listed.pushed_name() == name)
            {
                continue;
            }

            let name = match catalog.resolve(&image.namespace, name) {
                Some(_) => format!("{name}@{}", image.id),
                None => name.to_owned(),
            };
            catalog.insert(SharedImage { name, kept_for: BTreeSet::new(), ..image.clone() })?;
        }
        Ok(())
    })
    .await
}

impl Catalog {
    fn parse(stored: &ConfigMap) -> Result<Self> {
        let what = format!("the ConfigMap {SYSTEM_NAMESPACE}/{NAME}");
        let text = stored.data.as_ref().and_then(|data| data.get(KEY));
        let text = text.ok_or_else(|| Status::internal(newer_release_message(&what)))?;

        let images = serde_json::from_str(text);
        let images = images.map_err(|error| Status::internal(format!("{what}: {error}")))?;

        // Pods must start even if the removals, which only explain, cannot be read.
        let removals = stored.data.as_ref().and_then(|data| data.get(REMOVALS_KEY));
        let removals = removals.and_then(|text| serde_json::from_str(text).ok());
        Ok(Self { images, removals: removals.unwrap_or_default() })
    }

    /// Reads the catalog past the cache. Returns `None` until an image has been pushed.
    pub(crate) async fn read(client: &dyn Client) -> Result<Option<Self>> {
        get::<ConfigMap>(client, SYSTEM_NAMESPACE, NAME)
            .await?
            .as_ref()
            .map(Self::parse)
            .transpose()
    }

    /// Changes the stored catalog. `change` runs again after a conflict.
    pub(crate) async fn update(
        client: &dyn Client,
        change: impl Fn(&mut Self) -> Result<()>,
    ) -> Result<()> {
        for _ in 0..WRITE_ATTEMPTS_MAX {
            let stored = get::<ConfigMap>(client, SYSTEM_NAMESPACE, NAME).await?;
            let before = stored.as_ref().map(Self::parse).transpose()?.unwrap_or_default();

            let mut after = before.clone();
            change(&mut after)?;
            if after == before {
                return Ok(());
            }

            match after.write(client, stored).await {
                Err(status) if status.is_conflict() || status.is_already_exists() => {}
                result => return result,
            }
        }
        Err(Status::too_many_requests("too many images are being pushed: try again", 1))
    }

    async fn write(&self, client: &dyn Client, stored: Option<ConfigMap>) -> Result<()> {
        let exists = stored.is_some();
        let text = serde_json::to_string(&self.images).map_err(Status::internal)?;

        let mut object = stored.unwrap_or_default();
        object.metadata.name = Some(NAME.to_owned());

        let data = object.data.insert([(KEY.to_owned(), text)].into());
        if !self.removals.is_empty() {
            let removals = serde_json::to_string(&self.removals).map_err(Status::internal)?;
            data.insert(REMOVALS_KEY.to_owned(), removals);
        }

        let target =
            Target::object(&ConfigMap::gvr(), SYSTEM_NAMESPACE, if exists { NAME } else { "" });
        let options = WriteOptions::default();
        match exists {
            true => client.update(&target, object.to_value(), &options).await.map(drop),
            false => client.create(&target, object.to_value(), &options).await.map(drop),
        }
    }

    /// Returns the images that the pods of `namespace` may use.
    pub(crate) fn usable_in(&self, namespace: &str) -> impl Iterator<Item = &SharedImage> {
        let images = self.images.iter();
        images.filter(move |image| image.namespace.is_empty() || image.namespace == namespace)
    }

    /// A namespace's own image comes before one for all namespaces.
    pub(crate) fn resolve(&self, namespace: &str, name: &str) -> Option<&SharedImage> {
        let named = self.usable_in(namespace).filter(|image| image.name == name);
        named.min_by_key(|image| image.namespace.is_empty())
    }

    /// Like [`Self::resolve`], but an earlier build that is kept for `user` comes first.
    pub(crate) fn resolve_for(
        &self,
        user: &UserKey,
        namespace: &str,
        name: &str,
    ) -> Option<&SharedImage> {
        let mut kept = self.usable_in(namespace).filter(|image| image.kept_for.contains(user));
        kept.find(|image| image.pushed_name() == name).or_else(|| self.resolve(namespace, name))
    }

    /// Returns the build that the name of `image` stands for, if that is another.
    pub(crate) fn replaced_by(&self, image: &SharedImage) -> Option<&SharedImage> {
        self.resolve(&image.namespace, &image.name).filter(|current| current.id != image.id)
    }

    pub(crate) fn ids(&self) -> BTreeSet<ImageId> {
        self.images.iter().map(|image| image.id.clone()).collect()
    }

    /// Removes a name with its earlier builds. Returns whether there was such an image.
    pub(crate) fn remove(&mut self, namespace: &str, name: &str) -> bool {
        let before = self.images.len();
        self.images.retain(|image| image.namespace != namespace || image.pushed_name() != name);
        self.images.len() < before
    }

    /// Records that a name was removed. At the limit, the namespace with the most records loses its oldest.
    pub(crate) fn note_removal(&mut self, namespace: &str, name: &str, removed_at: Timestamp) {
        let removals = &mut self.removals;
        removals.push(Removal {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            removed_at,
        });

        if removals.len() > REMOVALS_MAX {
            let count_of = |index: &usize| {
                removals
                    .iter()
                    .filter(|other| other.namespace == removals[*index].namespace)
                    .count()
            };
            let oldest = (0..removals.len()).rev().max_by_key(count_of).unwrap_or(0);
            removals.remove(oldest);
        }
    }

    /// Returns the removal that has left the pods of `namespace` without a pushed image of this name.
    pub(crate) fn removal_of(&self, namespace: &str, name: &str) -> Option<&Removal> {
        let removal = self.removals.iter().rfind(|removal| {
            removal.name == name && ["", namespace].contains(&removal.namespace.as_str())
        })?;
        self.resolve(namespace, name).is_none().then_some(removal)
    }

    pub(crate) fn check_room(&self, namespace: &str, name: &str) -> Result<()> {
        let all = self.images.iter().filter(|image| !image.is_earlier());
        let own = all.clone().filter(|image| image.namespace == namespace);
        if own.clone().any(|image| image.name == name) {
            return Ok(());
        }

        let limit = if own.count() >= IMAGES_PER_NAMESPACE_MAX {
            format!("a namespace has at most {IMAGES_PER_NAMESPACE_MAX}")
        } else if all.count() >= IMAGES_MAX {
            format!("a cluster has at most {IMAGES_MAX}")
        } else {
            return Ok(());
        };
        Err(Status::bad_request(format!("{limit} pushed images: remove some with `ctl image rm`")))
    }

    pub(crate) fn insert(&mut self, image: SharedImage) -> Result<()> {
        self.check_room(&image.namespace, &image.name)?;
        self.images.retain(|other| other.namespace != image.namespace || other.name != image.name);
        self.removals.retain(|old| old.namespace != image.namespace || old.name != image.name);
        self.images.push(image);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn image(namespace: &str, name: &str) -> SharedImage {
        SharedImage {
            namespace: namespace.to_owned(),
            namespace_uid: String::new(),
            name: name.to_owned(),
            id: ImageId::of_config(namespace.as_bytes()),
            archive_bytes: 1,
            pushed_at: jiff::Timestamp::UNIX_EPOCH,
            kept_for: BTreeSet::new(),
        }
    }

    #[test]
    fn a_name_has_effect_only_in_its_namespace() {
        let images = vec![image("", "web"), image("a", "web"), image("a", "db")];
        let catalog = Catalog { images, ..Catalog::default() };

        assert_eq!(catalog.resolve("a", "web").unwrap().namespace, "a");
        assert_eq!(catalog.resolve("b", "web").unwrap().namespace, "");
        assert!(catalog.resolve("b", "db").is_none());
    }

    #[test]
    fn a_removal_is_known_until_the_next_push_whatever_other_namespaces_remove() {
        let mut catalog = Catalog::default();
        catalog.note_removal("a", "web", Timestamp::UNIX_EPOCH);
        for index in 0..2 * REMOVALS_MAX {
            catalog.note_removal("b", &index.to_string(), Timestamp::UNIX_EPOCH);
        }

        assert_eq!(catalog.removals.len(), REMOVALS_MAX);
        assert!(catalog.removal_of("a", "web").is_some());
        assert!(catalog.removal_of("b", "web").is_none());

        catalog.insert(image("a", "web")).unwrap();
        assert_eq!(catalog.removals.len(), REMOVALS_MAX - 1);
    }

    #[test]
    fn a_full_namespace_can_only_replace_images() {
        let mut catalog = Catalog::default();
        for index in 0..IMAGES_PER_NAMESPACE_MAX {
            catalog.insert(image("a", &index.to_string())).unwrap();
        }

        assert!(catalog.insert(image("a", "new")).unwrap_err().message.contains("at most 200"));
        catalog.insert(image("a", "0")).unwrap();
        catalog.insert(image("b", "new")).unwrap();
        assert_eq!(catalog.images.len(), IMAGES_PER_NAMESPACE_MAX + 1);
    }
}
