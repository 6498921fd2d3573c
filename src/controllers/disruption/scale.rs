//! Computes a PodDisruptionBudget's expected pod count from the desired replicas of the pods'
//! controllers.
//!
//! Counting existing pods would not work: the base of a percentage must not shrink with each pod that is
//! lost.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet, StatefulSet};
use k8s_openapi::api::core::v1::ReplicationController;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;

use crate::client::{SharedClient, Target};
use crate::controllers::Kinds;
use crate::model::hub_view::local_replicas;
use crate::object::meta;
use crate::object::status::{Result, Status};
use crate::reconcile::informer::CacheSync;
use crate::reconcile::{CachedPod, Informer, Informers, Object};

/// Finds the desired replicas of a pod's controller: in the informer caches for built-in kinds, otherwise
/// through the scale subresource.
pub struct ScaleFinder {
    replications: Informer<ReplicationController>,
    sets: Informer<ReplicaSet>,
    deployments: Informer<Deployment>,
    stateful: Informer<StatefulSet>,
    kinds: Kinds,
}

/// The uid and replicas of a pod's controller.
type Scale = (String, i32);

/// The scale of a cached workload, unless it is a later one of the name that `owner` refers to.
fn scale_of<T: Object>(
    workload: &T,
    replicas: Option<i32>,
    owner: &OwnerReference,
) -> Option<Scale> {
    (workload.uid() == owner.uid).then(|| (owner.uid.clone(), local_replicas(workload, replicas)))
}

impl ScaleFinder {
    /// Creates a finder. `kinds` provides API discovery, to map an owner's kind to its resource.
    pub fn new(informers: &Informers, kinds: Kinds) -> Self {
        Self {
            replications: informers.of(),
            sets: informers.of(),
            deployments: informers.of(),
            stateful: informers.of(),
            kinds,
        }
    }

    /// The informer caches that must have synced before replica counts are looked up.
    pub fn reads(&self) -> Vec<Arc<dyn CacheSync>> {
        vec![
            Arc::new(self.replications.clone()),
            Arc::new(self.sets.clone()),
            Arc::new(self.deployments.clone()),
            Arc::new(self.stateful.clone()),
        ]
    }

    /// Returns the total desired replicas of the controllers of `pods`, and the names of pods that have
    /// no controller.
    pub async fn expected(
        &self,
        client: &SharedClient,
        pods: &[Arc<CachedPod>],
    ) -> Result<(i32, Vec<String>)> {
        let mut scales: BTreeMap<String, i32> = BTreeMap::new();
        let mut unmanaged = Vec::new();
        for pod in pods {
            let Some(owner) = pod.controller() else {
                unmanaged.push(pod.name().to_owned());
                continue;
            };
            if scales.contains_key(&owner.uid) {
                continue;
            }

            let found = match self.cached_scale(pod.namespace(), owner) {
                Some(found) => Some(found),
                None => self.fetch_scale(client, pod.namespace(), owner).await?,
            };
            let Some((uid, scale)) = found else {
                let text = format!("found no controllers for pod {:?}", pod.name());
                return Err(Status::failure(500, "", text));
            };
            scales.insert(uid, scale);
        }

        Ok((scales.values().fold(0, |sum, scale| sum.saturating_add(*scale)), unmanaged))
    }

    fn cached_scale(&self, namespace: &str, owner: &OwnerReference) -> Option<Scale> {
        let group = owner.api_version.split_once('/').map_or("", |(group, _)| group);
        match (group, owner.kind.as_str()) {
            ("", "ReplicationController") => {
                let found = self.replications.get(namespace, &owner.name)?;
                let replicas = found.spec.as_ref().and_then(|spec| spec.replicas);
                scale_of(&*found, replicas, owner)
            }
            ("apps", "StatefulSet") => {
                let found = self.stateful.get(namespace, &owner.name)?;
                let replicas = found.spec.as_ref().and_then(|spec| spec.replicas);
                scale_of(&*found, replicas, owner)
            }
            ("apps", "ReplicaSet") => {
                let set = self.sets.get(namespace, &owner.name)?;
                if set.uid() != owner.uid {
                    return None;
                }

                if let Some(parent) = set.controller().filter(|parent| parent.kind == "Deployment")
                {
                    let found = self.deployments.get(namespace, &parent.name)?;
                    let replicas = found.spec.as_ref().and_then(|spec| spec.replicas);
                    return scale_of(&*found, replicas, parent);
                }

                let replicas = set.spec.as_ref().and_then(|spec| spec.replicas);
                Some((owner.uid.clone(), local_replicas(&*set, replicas)))
            }
            _ => None,
        }
    }

    /// Reads the scale subresource of an owner whose kind has no informer cache here.
    async fn fetch_scale(
        &self,
        client: &SharedClient,
        namespace: &str,
        owner: &OwnerReference,
    ) -> Result<Option<Scale>> {
        let group = owner.api_version.split_once('/').map_or("", |(group, _)| group);
        let kinds = (self.kinds)();
        let kind = kinds.iter().find(|it| it.gvr.group == group && it.kind == owner.kind);
        let Some(kind) = kind else {
            let text = format!("no matches for kind {:?} in group {group:?}", owner.kind);
            return Err(Status::failure(500, "", text));
        };

        let target = Target::object(&kind.gvr, namespace, &owner.name).sub("scale");
        match client.get(&target).await {
            Ok(scale) => {
                let replicas = meta::at(&scale, &["spec", "replicas"]).and_then(|it| it.as_i64());
                let replicas = i32::try_from(replicas.unwrap_or(0)).unwrap_or(i32::MAX);
                Ok((meta::uid(&scale) == owner.uid).then(|| (owner.uid.clone(), replicas)))
            }
            Err(status) if status.is_not_found() => {
                // A 404 that names no object is about the path.
                let named = status.details.as_ref().is_some_and(|it| !it.name.is_empty());
                if named {
                    return Ok(None);
                }
                let resource = kind.gvr.group_resource();
                let text = format!("{resource} does not implement the scale subresource");
                Err(Status::failure(500, "", text))
            }
            Err(status) => Err(status),
        }
    }
}
