//! What the cluster has of one stack.
//!
//! It is read from the API for each pass, because a step must see the effect of the step before it. Decoding
//! costs far more than listing, so a pass takes the objects that have not changed from the pass before it.
//! A clone shares the objects, so the preparation of a deployment does not decode them again either.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Event, Node, Pod};

use super::error::Result;
use super::managed_fields::is_applied;
use super::objects::PVC;
use super::objects::{
    Kind, POD, REPLICA_SET, WORKLOADS, annotation, display_name, is_among, kind, service_label,
};
use super::scope::{Scope, decode};
use crate::client::ListOptions;
use crate::compose::convert::Cluster;
use crate::model::predicates::is_terminal;
use crate::model::stack::one_off::is_one_off;
use crate::model::stack::pods::{self, Counts};
use crate::object::annotations::SERVICE_LABEL;
use crate::object::lifecycle::NO_DRAIN;
use crate::object::well_known::annotation::REVISION;
use crate::object::{Status, Value, meta, raw_json};
use crate::reconcile::Object;
use crate::reconcile::decode::without_managed_fields;

#[derive(Clone, Default)]
pub(super) struct Live {
    /// The stack's own objects, by their display names.
    objects: BTreeMap<String, Arc<Value>>,
    /// The ReplicaSets, by the UIDs of their Deployments.
    sets: BTreeMap<String, Vec<Arc<Value>>>,
    /// By the labels of their services.
    pods: BTreeMap<String, Vec<Arc<Pod>>>,
    /// The pods of one-off commands that have not ended. They are no instances of their services.
    pub one_offs: Vec<Arc<Pod>>,
    pub claims: Vec<Value>,
    /// The nodes on which a service waits to be updated.
    pub nodes: BTreeMap<String, Node>,
    /// The output of the latest health check that has failed, by the pod's UID.
    pub failed_checks: BTreeMap<String, String>,
}

/// Identifies one state of one object.
#[derive(PartialEq, Eq, Hash)]
struct Version {
    uid: String,
    resource_version: String,
}

impl Version {
    fn new(uid: &str, resource_version: &str) -> Self {
        Self { uid: uid.to_owned(), resource_version: resource_version.to_owned() }
    }

    fn of_json(json: &[u8]) -> Option<Self> {
        let mut version = Self::new("", "");
        for (key, text) in raw_json::members(raw_json::member(json, "metadata")?) {
            match key {
                b"uid" => version.uid = serde_json::from_slice(text).ok()?,
                b"resourceVersion" => {
                    version.resource_version = serde_json::from_slice(text).ok()?
                }
                _ => {}
            }
        }
        (!version.resource_version.is_empty()).then_some(version)
    }
}

/// The objects of an earlier reading.
struct Decoded {
    pods: HashMap<Version, Arc<Pod>>,
    others: HashMap<Version, Arc<Value>>,
}

impl Decoded {
    fn of(live: Live) -> Self {
        let pods = live.pods.into_values().flatten().chain(live.one_offs);
        let pods = pods.map(|pod| (Version::new(pod.uid(), &pod.revision().to_string()), pod));

        let sets = live.sets.into_values().flatten();
        let claims = live.claims.into_iter().map(Arc::new);
        let others = live.objects.into_values().chain(sets).chain(claims);
        let others = others.map(|object| {
            (Version::new(meta::uid(&object), meta::resource_version(&object)), object)
        });
        Self { pods: pods.collect(), others: others.collect() }
    }

    fn pod(&mut self, json: &[u8]) -> Result<Arc<Pod>> {
        if let Some(pod) = Version::of_json(json).and_then(|version| self.pods.remove(&version)) {
            return Ok(pod);
        }

        let pod = Pod::from_json(&without_managed_fields(json)).map_err(Status::internal)?;
        Ok(Arc::new(pod))
    }

    fn other(&mut self, kind: Kind, json: &[u8]) -> Result<Arc<Value>> {
        match Version::of_json(json).and_then(|version| self.others.remove(&version)) {
            Some(object) => Ok(object),
            // A stack applies no ReplicaSet, so the owners of its fields do not matter.
            None if kind.name == REPLICA_SET.name => {
                Ok(Arc::new(decode(kind, &without_managed_fields(json))?))
            }
            None => Ok(Arc::new(decode(kind, json)?)),
        }
    }
}

impl Live {
    /// Reads the workloads with their ReplicaSets, pods and PVCs, and the objects of some `more` kinds.
    pub(super) async fn read(scope: &Scope, more: &[&[Kind]]) -> Result<Self> {
        let mut live = Self::default();
        live.refresh(scope, more).await?;
        Ok(live)
    }

    /// Like [`Self::read`], but decodes only the objects that have changed.
    pub(super) async fn refresh(&mut self, scope: &Scope, more: &[&[Kind]]) -> Result<()> {
        let mut earlier = Decoded::of(std::mem::take(self));

        // In this order, no pod is older than the numbers in its workload's status.
        for kind in [&WORKLOADS[..], &[REPLICA_SET, POD, PVC], &more.concat()].concat() {
            for json in scope.list_json(kind).await? {
                match kind.name == POD.name {
                    true => self.add_pod(earlier.pod(&json)?),
                    false => self.add(earlier.other(kind, &json)?),
                }
            }
        }
        Ok(())
    }

    #[cfg(test)]
    pub(super) fn of(objects: &[Value], pods: Vec<Pod>) -> Self {
        let mut live = Self::default();
        objects.iter().for_each(|object| live.add(Arc::new(object.clone())));
        pods.into_iter().for_each(|pod| live.add_pod(Arc::new(pod)));
        live
    }

    fn add_pod(&mut self, pod: Arc<Pod>) {
        if !is_one_off(&*pod) {
            self.pods.entry(service_of(&pod).to_owned()).or_default().push(pod);
        } else if !is_terminal(&pod) {
            self.one_offs.push(pod);
        }
    }

    fn add(&mut self, object: Arc<Value>) {
        if PVC.matches(&object) {
            self.claims.push(Arc::unwrap_or_clone(object));
        } else if REPLICA_SET.matches(&object) {
            let owner =
                meta::controller_of(&object).map_or("", |owner| meta::text(owner, &["uid"]));
            self.sets.entry(owner.to_owned()).or_default().push(object);
        } else if meta::owners(&object).is_empty() {
            // An object with an owner has the label only because its controller has copied it.
            self.objects.insert(display_name(&object), object);
        }
    }

    /// Whether the cluster has an object as `wanted` describes it, so that applying it would change nothing.
    pub(super) fn has_applied(&self, wanted: &Value) -> bool {
        let present = match PVC.matches(wanted) {
            true => self.claims.iter().find(|claim| meta::name(claim) == meta::name(wanted)),
            false => self.get(wanted),
        };
        present.is_some_and(|present| is_applied(present, wanted))
    }

    /// Reads why health checks fail, if any pod may have such a problem.
    pub(super) async fn read_failed_checks(&mut self, scope: &Scope) -> Result<()> {
        if self.all_pods().all(|pod| pods::is_ready(pod) || !pods::is_running(pod)) {
            return Ok(());
        }

        let options =
            ListOptions { field_selector: "reason=Unhealthy".to_owned(), ..Default::default() };
        let mut events = scope.list_of::<Event>(&scope.namespace, &options).await?;
        events.sort_unstable_by_key(Object::revision);

        for event in events {
            let message = event.message.unwrap_or_default();
            if let Some((_, output)) = message.split_once(" probe ") {
                let output = output.split_once(':').map_or(output, |(_, text)| text).trim();
                self.failed_checks
                    .insert(event.involved_object.uid.unwrap_or_default(), output.to_owned());
            }
        }
        Ok(())
    }

    /// Returns the object of the same kind and name.
    pub(super) fn get(&self, object: &Value) -> Option<&Value> {
        self.by_name(&display_name(object))
    }

    pub(super) fn by_name(&self, display_name: &str) -> Option<&Value> {
        self.objects.get(display_name).map(Arc::as_ref)
    }

    pub(super) fn of_kinds<'a>(&'a self, kinds: &'a [Kind]) -> impl Iterator<Item = &'a Value> {
        self.objects.values().map(Arc::as_ref).filter(|object| is_among(object, kinds))
    }

    pub(super) fn workloads(&self) -> impl Iterator<Item = &Value> {
        self.of_kinds(&WORKLOADS)
    }

    pub(super) fn all_pods(&self) -> impl Iterator<Item = &Pod> {
        self.pods.values().flatten().map(Arc::as_ref)
    }

    /// Returns the workloads and the pods, as a conversion needs them.
    pub(super) fn as_cluster(&self) -> Cluster {
        let workloads = self.objects.values().filter(|object| is_among(object, &WORKLOADS));
        Cluster {
            workloads: workloads.cloned().collect(),
            pods: self.pods.values().flatten().cloned().collect(),
            ..Cluster::default()
        }
    }

    /// Returns the pods of all versions of an object's service, including those that are being deleted.
    pub(super) fn pods_of(&self, object: &Value) -> Vec<&Pod> {
        self.pods.get(service_label(object)).into_iter().flatten().map(Arc::as_ref).collect()
    }

    /// Returns the pods of an object's service whose containers run, the ready ones first.
    pub(super) fn running_pods(&self, object: &Value) -> Vec<&Pod> {
        let all = self.pods_of(object).into_iter();
        let running = all.filter(|pod| pods::is_running(pod) && !pod.is_deleting());
        let (ready, others): (Vec<_>, Vec<_>) = running.partition(|pod| pods::is_ready(pod));
        [ready, others].concat()
    }

    /// Whether any version of an object's service takes requests.
    pub(super) fn serves(&self, object: &Value) -> bool {
        self.running_pods(object).first().is_some_and(|pod| pods::is_ready(pod))
    }

    pub(super) fn sets_of(&self, workload: &Value) -> Vec<&Value> {
        self.sets.get(meta::uid(workload)).into_iter().flatten().map(Arc::as_ref).collect()
    }

    /// Returns the ReplicaSet of a Deployment's present template, once the Deployment's status names it.
    pub(super) fn current_set(&self, workload: &Value) -> Option<&Value> {
        let mut sets = self.sets_of(workload).into_iter();
        let set = sets.find(|set| annotation(set, REVISION) == annotation(workload, REVISION))?;
        Counts::of(workload).is_observed.then_some(set)
    }

    /// Returns the pods that a ReplicaSet, DaemonSet or Job owns, and that are not being deleted.
    pub(super) fn owned_pods(&self, owner: &Value) -> Vec<&Pod> {
        let is_owned = |pod: &&Pod| pod.controller().is_some_and(|own| own.uid == meta::uid(owner));
        self.pods_of(owner).into_iter().filter(is_owned).filter(|pod| !pod.is_deleting()).collect()
    }

    /// Returns the pods of all of a workload's templates, without those that are being deleted.
    pub(super) fn pods_of_workload(&self, workload: &Value) -> Vec<&Pod> {
        let owners = self.sets_of(workload).into_iter().chain([workload]);
        owners.flat_map(|owner| self.owned_pods(owner)).collect()
    }

    /// Returns the pods of a workload that would serve on for a moment if they were deleted.
    pub(super) fn draining_pods(&self, workload: &Value) -> Vec<&Pod> {
        let mut found = self.pods_of_workload(workload);
        found.retain(|pod| pods::is_ready(pod) && pod.annotation(NO_DRAIN).is_none());
        found
    }

    /// Returns the pods of a workload's present template, or none while that is not known.
    pub(super) fn new_pods(&self, workload: &Value) -> Vec<&Pod> {
        let counts = Counts::of(workload);
        match kind(workload) {
            "Deployment" => {
                self.current_set(workload).map_or(Vec::new(), |set| self.owned_pods(set))
            }
            _ if !counts.is_observed => Vec::new(),
            _ => {
                // While a DaemonSet is being updated, a ready pod may be an old one.
                let mut owned = self.owned_pods(workload);
                owned.retain(|pod| counts.updated >= counts.wanted || !pods::is_ready(pod));
                owned
            }
        }
    }

    /// Like [`Self::new_pods`], without the pods that have failed or succeeded as a whole.
    pub(super) fn current_pods(&self, workload: &Value) -> Vec<&Pod> {
        let mut current = self.new_pods(workload);
        current.retain(|pod| !is_terminal(pod));
        current
    }

    /// Whether a workload is a task that has done its work.
    pub(super) fn has_finished(&self, workload: &Value) -> bool {
        let counts = Counts::of(workload);
        let current = self.current_pods(workload);
        let has_all = !current.is_empty() && current.len() as i64 >= counts.wanted;
        let is_done = |pod: &Pod| pods::has_completed(pod) && !pods::is_resuming(pod);
        counts.has_ended || (has_all && current.into_iter().all(is_done))
    }
}

pub(super) fn service_of(pod: &Pod) -> &str {
    pod.label(SERVICE_LABEL).unwrap_or("")
}
