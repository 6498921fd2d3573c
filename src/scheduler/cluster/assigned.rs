//! The form in which the scheduler cache keeps assigned pods.
//!
//! A bound pod is a reference to the informer's object and to a *template*: one [`PodInfo`] for all pods
//! with the same namespace, labels, claims, requests and affinity. A template has no uid or name, and its
//! `pod` has only the namespace, the labels, the claims and the cloud disks.

use std::borrow::Borrow;
use std::collections::hash_map::Entry;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use foldhash::HashMap;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{PersistentVolumeClaimVolumeSource, Pod, PodSpec, Volume};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::reconcile::{CachedPod, Object};
use crate::scheduler::affinity::Affinity;
use crate::scheduler::pod::PodInfo;
use crate::scheduler::sparse::shrink_if_sparse;

/// A bound or assumed pod.
#[derive(Clone, Debug)]
pub(crate) struct AssignedPod {
    /// A template if `object` is set, so read the uid, name and status through the methods.
    pub(crate) info: Arc<PodInfo>,
    object: Option<Arc<CachedPod>>,
}

impl AssignedPod {
    pub(super) fn new(info: Arc<PodInfo>) -> Self {
        Self { info, object: None }
    }

    pub(crate) fn uid(&self) -> &str {
        self.object.as_ref().map_or(self.info.uid.as_str(), |object| object.uid())
    }

    pub(crate) fn name(&self) -> &str {
        self.object.as_ref().map_or(self.info.key.1.as_str(), |object| object.name())
    }

    /// The informer's object, once the pod's binding has been observed.
    pub(crate) fn object(&self) -> Option<&Arc<CachedPod>> {
        self.object.as_ref()
    }

    /// Whether the pod's binding has not been observed yet.
    pub(crate) fn is_assumed(&self) -> bool {
        self.object.is_none() && self.info.node().is_empty()
    }

    pub(crate) fn start_time(&self) -> Option<Timestamp> {
        match &self.object {
            Some(object) => object.status.start_time,
            None => Some(self.info.pod.status.as_ref()?.start_time.as_ref()?.0),
        }
    }

    /// See [`PodInfo::was_preempted`].
    pub(crate) fn was_preempted(&self) -> bool {
        let Some(object) = &self.object else { return self.info.was_preempted() };
        let condition = object.status.disruption_target.as_ref();
        condition.is_some_and(|it| it.status == "True" && it.reason == "PreemptionByScheduler")
    }

    /// Returns a [`PodInfo`] with this pod's own uid, name and metadata, for writes to the API.
    pub(crate) fn with_identity(&self) -> Arc<PodInfo> {
        let Some(object) = &self.object else { return self.info.clone() };
        Arc::new(PodInfo {
            pod: Arc::new(Pod { metadata: object.metadata.to_object_meta(), ..Pod::default() }),
            uid: object.uid().to_owned(),
            key: (object.namespace().to_owned(), object.name().to_owned()),
            ..PodInfo::clone(&self.info)
        })
    }
}

/// A pod as a map key that is looked up by its uid, which saves a copy of the uid.
#[derive(Debug)]
pub(super) struct ByUid(pub(super) AssignedPod);

impl Borrow<str> for ByUid {
    fn borrow(&self) -> &str {
        self.0.uid()
    }
}

impl Hash for ByUid {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.0.uid().hash(state);
    }
}

impl PartialEq for ByUid {
    fn eq(&self, other: &Self) -> bool {
        self.0.uid() == other.0.uid()
    }
}

impl Eq for ByUid {}

#[derive(Debug, PartialEq, Eq, Hash)]
struct TemplateKey {
    /// The address of [`CachedPod::shared`]. The template's pods keep it allocated.
    shared: usize,
    terminating: bool,
    /// The namespace, labels and claims, with separators that none of them can contain.
    text: String,
}

impl TemplateKey {
    fn of(object: &CachedPod) -> Self {
        let mut text = String::with_capacity(128);
        text.push_str(object.namespace());
        for (key, value) in object.metadata.labels.iter().flatten() {
            text.extend([",", key.as_str(), "=", value.as_str()]);
        }
        for volume in &object.claims {
            text.extend([";", volume.claim_name.as_str()]);
        }
        text.extend(object.cloud_volumes.iter().map(|volume| &*volume.json));

        Self {
            shared: Arc::as_ptr(object.shared()).addr(),
            terminating: object.is_deleting(),
            text,
        }
    }
}

/// The templates in use, each with the number of its pods.
#[derive(Debug, Default)]
pub(super) struct Templates(HashMap<TemplateKey, (Arc<PodInfo>, usize)>);

impl Templates {
    /// Pairs a bound pod with its template. Each call needs one of [`Self::release`].
    pub(super) fn acquire(&mut self, object: &Arc<CachedPod>) -> AssignedPod {
        let entry = self.0.entry(TemplateKey::of(object));
        let (info, pods) = entry.or_insert_with(|| (Arc::new(template_of(object)), 0));
        *pods += 1;
        AssignedPod { info: info.clone(), object: Some(object.clone()) }
    }

    pub(super) fn release(&mut self, pod: &AssignedPod) {
        let Some(object) = &pod.object else { return };
        if let Entry::Occupied(mut entry) = self.0.entry(TemplateKey::of(object)) {
            entry.get_mut().1 -= 1;
            if entry.get().1 == 0 {
                entry.remove();
                shrink_if_sparse(&mut self.0);
            }
        }
    }
}

fn template_of(object: &CachedPod) -> PodInfo {
    let metadata = ObjectMeta {
        namespace: object.metadata.namespace.clone(),
        labels: object.metadata.labels.clone(),
        ..ObjectMeta::default()
    };

    let volumes = object.claims.iter().map(|volume| Volume {
        persistent_volume_claim: Some(PersistentVolumeClaimVolumeSource {
            claim_name: volume.claim_name.clone(),
            read_only: None,
        }),
        ..Volume::default()
    });
    let volumes = volumes.chain(object.cloud_volumes.iter().filter_map(|volume| volume.decode()));
    let spec = PodSpec { volumes: Some(volumes.collect()), ..PodSpec::default() };

    PodInfo {
        pod: Arc::new(Pod { metadata, spec: Some(spec), status: None }),
        key: (object.namespace().to_owned(), String::new()),
        affinity: Affinity::in_namespace(object.shared(), object.namespace()).map(Box::new),
        terminating: object.is_deleting(),
        ..PodInfo::new(object.shared().clone())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::model::storage::pod_claim_keys;
    use crate::scheduler::cycle::Nomination;
    use crate::scheduler::testing::{SchedulerFixture, cached_pod, pod, pod_with_labels};

    /// A pod on the node "a" that requests one CPU.
    fn replica(name: &str, spec: Value, status: Value) -> Arc<CachedPod> {
        let info = pod_with_labels(name, "1", json!({"app": "web"}), spec);
        let mut pod = json!(*info.pod);
        pod["spec"]["nodeName"] = json!("a");
        pod["status"] = status;
        cached_pod(pod)
    }

    #[test]
    fn replicas_share_a_template_that_is_freed_with_the_last() {
        let mut world = SchedulerFixture::with(&["a"]);
        let [one, two] = ["1", "2"].map(|name| replica(name, json!({}), json!({})));
        let template = Arc::downgrade(&world.cluster.add_bound_pod(&one));
        for object in [&two, &one] {
            assert!(template.ptr_eq(&Arc::downgrade(&world.cluster.add_bound_pod(object))));
        }
        assert_eq!(world.cluster.table.row(0).requested("cpu"), 2_000);
        world.cluster.remove_pod("1");
        assert!(template.upgrade().is_some());
        world.cluster.remove_pod("2");
        assert!(template.upgrade().is_none());
        assert_eq!(world.cluster.table.row(0).requested("cpu"), 0);
    }

    #[test]
    fn a_template_has_the_ports_claims_and_affinity_of_its_pods() {
        let mut world = SchedulerFixture::with(&["a"]);
        let term = json!({"topologyKey": "kubernetes.io/hostname",
            "labelSelector": {"matchLabels": {"name": "repelled"}}});
        let containers = json!([{"name": "c", "ports": [{"containerPort": 80, "hostPort": 80}]}]);
        let spec = json!({
            "containers": containers,
            "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "claim"}}],
            "affinity": {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}},
        });
        let template = world.cluster.add_bound_pod(&replica("1", spec.clone(), json!({})));
        world.cluster.add_bound_pod(&replica("2", spec, json!({})));
        world.cluster.remove_pod("2");
        let claims = pod_claim_keys(&template.pod).into_iter().map(|(key, _)| key.to_string());
        assert_eq!(claims.collect::<Vec<_>>(), ["default/claim"]);
        let same_port = pod("p", "0", json!({"containers": containers}));
        assert_eq!(world.expect_unschedulable(&same_port).refused_by, ["NodePorts"]);
        let repelled = pod("repelled", "0", json!({}));
        assert_eq!(world.expect_unschedulable(&repelled).refused_by, ["InterPodAffinity"]);
        world.cluster.remove_pod("1");
        assert_eq!(world.best_node_unless_tied(&same_port), "a");
    }

    #[test]
    fn preemption_tells_replicas_apart() {
        let mut world = SchedulerFixture::with(&["a"]);
        for (name, year) in [("1", 2021), ("2", 2024), ("3", 2022), ("4", 2023)] {
            let status = json!({"startTime": format!("{year}-01-01T00:00:00Z")});
            world.cluster.add_bound_pod(&replica(name, json!({}), status));
        }
        let why = world.expect_unschedulable(&pod("p", "1", json!({"priority": 1})));
        assert_eq!(why.nominate, Nomination::Node("a".to_owned()));
        let [victim] = why.victims.as_slice() else { panic!("{why:?}") };
        assert_eq!([victim.uid.as_str(), victim.key.1.as_str(), victim.pod.name()], ["2"; 3]);
    }
}
