//! Keeps the build that a revision or a pod runs, when its name is pushed again.
//!
//! The push renames the replaced entry of the catalog to `NAME@ID`, which no pod can name, and records the
//! revisions and pods that exist at that moment. Their containers go on getting that build, also after a
//! rollback, which reuses the revision. No workload is changed, so nothing drifts or restarts.
//!
//! Release 0.2.0 takes such an entry for one more image, so its nodes keep the copies.

use std::collections::BTreeSet;

use k8s_openapi::api::apps::v1::{ControllerRevision, ReplicaSet};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::Deserialize;

use crate::client::pages::Pages;
use crate::client::{Client, ListOptions, Target};
use crate::model::shared_images::catalog::Catalog;
use crate::model::shared_images::{SharedImage, UserKey};
use crate::object::rollout::{AUTO_ROLLBACK, COMPLETED_REVISION};
use crate::object::status::{Result, Status};
use crate::object::well_known::label::{POD_TEMPLATE_HASH, REVISION_HASH};
use crate::object::{Value, meta};
use crate::reconcile::Object;
use crate::runtime::images::reference::canonical_name;

/// The most earlier builds of one image name. It equals the default `revisionHistoryLimit`.
const BUILDS_PER_NAME_MAX: usize = 10;
const BUILDS_PER_NAMESPACE_MAX: usize = 100;
const CONSUMERS_PER_BUILD_MAX: usize = 200;
/// The size limit of the catalog, which must fit into the 1 MiB of a ConfigMap.
const CATALOG_BYTES_MAX: usize = 1_000_000;
const PAGE_SIZE: u64 = 200;

/// A pod, ReplicaSet or ControllerRevision that names images. After a push, it may still need the builds that
/// those names had before.
pub(super) struct ImageConsumer {
    key: UserKey,
    namespace: String,
    images: Vec<String>,
    is_pod: bool,
}

/// Returns the key of a pod's revision, or its own if it has none.
pub(super) fn key_of_pod(pod: &ObjectMeta) -> UserKey {
    let owner = pod.owner_references.iter().flatten().find(|it| it.controller == Some(true));
    let of_revision = owner.and_then(|owner| {
        let label = if owner.kind == "ReplicaSet" { POD_TEMPLATE_HASH } else { REVISION_HASH };
        Some(UserKey::new(&owner.uid, pod.labels.as_ref()?.get(label)?))
    });
    of_revision.unwrap_or_else(|| UserKey::new(pod.uid.as_deref().unwrap_or(""), ""))
}

impl ImageConsumer {
    pub(super) fn names(&self, canonical: &str) -> bool {
        self.images.iter().any(|image| image == canonical)
    }

    fn new(object: &Value, key: UserKey, pod_spec: &Value) -> Self {
        let lists = ["containers", "initContainers", "volumes"].map(|name| &pod_spec[name]);
        let items = lists.into_iter().filter_map(Value::as_array).flatten();
        let images =
            items.filter_map(|it| it["image"].as_str().or(it["image"]["reference"].as_str()));

        let namespace = meta::namespace(object).to_owned();
        Self { key, namespace, images: images.map(canonical_name).collect(), is_pod: false }
    }

    fn of_pod(pod: &Value) -> Option<Self> {
        if matches!(meta::text(pod, &["status", "phase"]), "Succeeded" | "Failed") {
            return None;
        }

        let key = key_of_pod(&ObjectMeta::deserialize(pod["metadata"].clone()).ok()?);
        Some(Self { is_pod: true, ..Self::new(pod, key, &pod["spec"]) })
    }

    fn of_replica_set(set: &Value) -> Option<Self> {
        // Whoever applies a manifest again after its automatic rollback wants the repaired build.
        let annotations = &set["metadata"]["annotations"];
        if annotations[AUTO_ROLLBACK] == "true"
            && annotations[COMPLETED_REVISION].is_null()
            && set["spec"]["replicas"] == 0
        {
            return None;
        }

        let hash = set["metadata"]["labels"][POD_TEMPLATE_HASH].as_str()?;
        Some(Self::new(set, UserKey::new(meta::uid(set), hash), &set["spec"]["template"]["spec"]))
    }

    fn of_controller_revision(revision: &Value) -> Option<Self> {
        let owners = revision["metadata"]["ownerReferences"].as_array()?;
        let owner = owners.iter().find(|owner| owner["controller"] == true)?;
        let label_of_pods = if owner["kind"] == "DaemonSet" {
            meta::text(revision, &["metadata", "labels", REVISION_HASH])
        } else {
            meta::name(revision)
        };

        let key = UserKey::new(owner["uid"].as_str()?, label_of_pods);
        Some(Self::new(revision, key, &revision["data"]["spec"]["template"]["spec"]))
    }
}

/// Lists the pods and revisions in `namespace`, or in all namespaces if it is empty. Pods come first, so that
/// they keep their build if it has too many consumers.
pub(super) async fn list_consumers(
    client: &dyn Client,
    namespace: &str,
) -> Result<Vec<ImageConsumer>> {
    type Reader = fn(&Value) -> Option<ImageConsumer>;
    let kinds: [(_, Reader); 3] = [
        (Pod::gvr(), ImageConsumer::of_pod),
        (ReplicaSet::gvr(), ImageConsumer::of_replica_set),
        (ControllerRevision::gvr(), ImageConsumer::of_controller_revision),
    ];

    let mut consumers = Vec::new();
    for (gvr, read) in kinds {
        let target = Target::object(&gvr, namespace, "");
        let options = ListOptions { limit: PAGE_SIZE, ..ListOptions::default() };
        let mut pages = Pages::new(client, &target, options);
        while let Some(page) = pages.next_page().await? {
            for item in &page.items {
                consumers.extend(read(&serde_json::from_slice(item).map_err(Status::internal)?));
            }
        }
    }
    Ok(consumers)
}

/// Adds an image to the catalog. The build that it replaces stays available to the `consumers` that use it.
pub(super) fn push(
    catalog: &mut Catalog,
    image: &SharedImage,
    consumers: &[ImageConsumer],
) -> Result<()> {
    if let Some(replaced) = catalog.replaced_by(image) {
        let mut kept_for = BTreeSet::new();
        for consumer in consumers.iter().filter(|consumer| consumer.names(&image.name)) {
            let build = catalog.resolve_for(&consumer.key, &consumer.namespace, &image.name);
            if build == Some(replaced) && kept_for.len() < CONSUMERS_PER_BUILD_MAX {
                kept_for.insert(consumer.key.clone());
            }
        }

        // It belongs to the namespace of the push, also if it was pushed for all namespaces.
        let earlier = SharedImage {
            namespace: image.namespace.clone(),
            namespace_uid: image.namespace_uid.clone(),
            name: format!("{}@{}", image.name, replaced.id.short()),
            kept_for,
            ..replaced.clone()
        };
        if !earlier.kept_for.is_empty() {
            catalog.images.push(earlier);
        }
    }

    catalog.insert(image.clone())?;
    while let Some(index) = surplus_build(catalog, image, consumers)? {
        let SharedImage { namespace, name, .. } = catalog.images.remove(index);
        tracing::info!(namespace, name, "dropped an earlier build, because there are too many");
    }
    Ok(())
}

/// Returns the index of the earlier build to drop, if the push of `image` has exceeded a limit.
fn surplus_build(
    catalog: &Catalog,
    image: &SharedImage,
    consumers: &[ImageConsumer],
) -> Result<Option<usize>> {
    let all = catalog.images.iter().enumerate().filter(|(_, build)| build.is_earlier());
    let of_namespace = all.clone().filter(|(_, build)| build.namespace == image.namespace);
    let of_name = of_namespace.clone().filter(|(_, build)| build.pushed_name() == image.name);
    let bytes = serde_json::to_string(&catalog.images).map_err(Status::internal)?.len();

    let candidates: Vec<_> = if of_name.clone().count() > BUILDS_PER_NAME_MAX {
        of_name.collect()
    } else if of_namespace.clone().count() > BUILDS_PER_NAMESPACE_MAX {
        of_namespace.collect()
    } else if bytes > CATALOG_BYTES_MAX {
        all.collect()
    } else {
        return Ok(None);
    };

    // The pusher's own builds go first: unused ones, then those without pods, and of equals the oldest.
    let least_needed = candidates.into_iter().min_by_key(|(_, build)| {
        let own_consumers =
            consumers.iter().filter(|consumer| build.kept_for.contains(&consumer.key));
        (build.namespace != image.namespace, own_consumers.map(|consumer| consumer.is_pod).max())
    });
    Ok(least_needed.map(|(index, _)| index))
}

/// Removes the earlier builds of `seen` that no revision or pod needs any more. A build that was kept after
/// `seen` was read stays, because its consumers may be newer than the lists.
pub(super) async fn remove_unused(client: &dyn Client, seen: &Catalog) -> Result<()> {
    let mut unused: Vec<_> = seen.images.iter().filter(|image| image.is_earlier()).collect();
    let namespaces: BTreeSet<_> = unused.iter().map(|build| build.namespace.clone()).collect();
    for namespace in namespaces {
        let consumers = list_consumers(client, &namespace).await?;
        unused.retain(|build| {
            !consumers.iter().any(|consumer| build.kept_for.contains(&consumer.key))
        });
    }

    Catalog::update(client, |catalog| {
        catalog.images.retain(|image| !unused.contains(&image));
        Ok(())
    })
    .await
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::model::shared_images::ImageId;

    const NAME: &str = "docker.io/library/web:latest";

    fn build(namespace: &str, number: u8) -> SharedImage {
        SharedImage {
            namespace: namespace.to_owned(),
            namespace_uid: String::new(),
            name: NAME.to_owned(),
            id: ImageId::of_config(&[number]),
            archive_bytes: number.into(),
            pushed_at: jiff::Timestamp::UNIX_EPOCH,
            kept_for: BTreeSet::new(),
        }
    }

    fn revision(namespace: &str, number: u8) -> ImageConsumer {
        let object = json!({"metadata": {"namespace": namespace}});
        let spec = json!({"containers": [{"image": "web"}]});
        ImageConsumer::new(&object, UserKey::new(namespace, &number.to_string()), &spec)
    }

    fn number_for(catalog: &Catalog, consumer: &ImageConsumer) -> u64 {
        catalog.resolve_for(&consumer.key, &consumer.namespace, NAME).unwrap().archive_bytes
    }

    #[test]
    fn each_revision_keeps_its_build_and_the_limit_spares_one_that_runs() {
        let mut catalog = Catalog::default();
        let mut consumers = Vec::new();
        for number in 0..13 {
            push(&mut catalog, &build("a", number), &consumers).unwrap();
            consumers.push(ImageConsumer { is_pod: number == 0, ..revision("a", number) });
        }

        // Revisions 1 and 2 have the builds that were the newest when their own were dropped.
        let numbers: Vec<_> =
            consumers.iter().map(|consumer| number_for(&catalog, consumer)).collect();
        assert_eq!(numbers, [0, 11, 12, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12]);

        assert!(catalog.remove("a", NAME));
        assert!(catalog.images.is_empty());
    }

    #[test]
    fn a_push_keeps_only_the_build_that_it_takes_from_somebody() {
        let consumers = [revision("a", 0), revision("b", 0), revision("c", 0)];
        let mut catalog =
            Catalog { images: vec![build("", 1), build("a", 2)], ..Catalog::default() };

        push(&mut catalog, &build("a", 2), &consumers[..1]).unwrap();
        assert_eq!(catalog.images.len(), 2);

        push(&mut catalog, &build("b", 3), &consumers[1..2]).unwrap();
        push(&mut catalog, &build("", 4), &consumers).unwrap();
        assert_eq!(consumers.each_ref().map(|consumer| number_for(&catalog, consumer)), [2, 1, 1]);
        assert_eq!(number_for(&catalog, &revision("b", 1)), 3);
        assert_eq!(number_for(&catalog, &revision("c", 1)), 4);
    }

    #[test]
    fn a_pod_has_the_key_of_its_revision() {
        fn owned(kind: &str, label: &str, value: &str) -> Value {
            json!({"metadata": {"name": "web-1", "labels": {label: value},
                "ownerReferences": [{"kind": kind, "uid": "owner", "controller": true}]}})
        }

        for (kind, label) in [("DaemonSet", "1"), ("StatefulSet", "web-1")] {
            let pod = ImageConsumer::of_pod(&owned(kind, REVISION_HASH, label)).unwrap();
            let revision = ImageConsumer::of_controller_revision(&owned(kind, REVISION_HASH, "1"));
            assert_eq!(pod.key, revision.unwrap().key);
        }

        let pod = ImageConsumer::of_pod(&owned("ReplicaSet", POD_TEMPLATE_HASH, "1")).unwrap();
        let mut set = json!({"metadata": {"uid": "owner", "labels": {POD_TEMPLATE_HASH: "1"}},
            "spec": {"replicas": 0}});
        assert_eq!(pod.key, ImageConsumer::of_replica_set(&set).unwrap().key);

        set["metadata"]["annotations"] = json!({AUTO_ROLLBACK: "true"});
        assert!(ImageConsumer::of_replica_set(&set).is_none(), "it was rolled back");
    }
}
