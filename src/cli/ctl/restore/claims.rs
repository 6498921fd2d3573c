//! Decides where the data of each PVC comes from. A PVC that has had a volume is restored empty only if the
//! user asks for that.

use std::collections::BTreeSet;
use std::fmt;

use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::api::storage::v1::StorageClass;

use super::fields;
use super::objects::{self, Stage};
use super::request::{Problem, Request};
use super::sets::{self, Allowed, Member};
use crate::model::local_path::DRIVER;
use crate::model::saved_namespace::SavedNamespace;
use crate::model::storage::{PvcOrVolume, allows_topology, claim_key, pod_claim_keys, volume_name};
use crate::model::volume_copies::origin_of;
use crate::model::volume_operations::{
    BACKED_UP, BackupKind, RESTORE_FROM, VolumeBackup, claim_condition,
};
use crate::model::{new_volume, predicates};
use crate::reconcile::{Object, ObjectKey};

/// The objects that the cluster has now.
#[derive(Default)]
pub(super) struct Cluster {
    /// The VolumeBackups of the namespace that is restored.
    pub copies: Vec<VolumeBackup>,
    /// The PVCs of the namespace to which the restore writes.
    pub claims: Vec<PersistentVolumeClaim>,
    pub volumes: Vec<PersistentVolume>,
    pub classes: Vec<StorageClass>,
    pub nodes: Vec<Node>,
}

pub(super) enum Source {
    Present,
    Empty,
    /// An existing volume is bound. It has outlived its PVC, or an administrator has prepared it.
    Volume(PersistentVolume),
    /// A new volume is filled.
    Fill {
        copy: VolumeBackup,
        class: StorageClass,
        node: Node,
    },
    /// Present data is replaced. With `as_set`, one operation does so for all PVCs of the pod.
    Replace {
        copy: VolumeBackup,
        as_set: bool,
    },
}

impl Source {
    pub fn copy(&self) -> Option<&VolumeBackup> {
        match self {
            Self::Fill { copy, .. } | Self::Replace { copy, .. } => Some(copy),
            Self::Present | Self::Empty | Self::Volume(_) => None,
        }
    }
}

impl fmt::Display for Source {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Present => write!(out, "keep as it is"),
            Self::Empty => write!(out, "none: it starts empty"),
            Self::Volume(volume) => write!(out, "the existing volume {}, as it is", volume.name()),
            Self::Fill { copy, node, .. } => {
                write!(out, "copy {} to node {}", sets::describe(&copy.spec), node.name())
            }
            Self::Replace { copy, as_set: true } if !copy.spec.companions.is_empty() => {
                let others = copy.spec.companions.join(", ");
                write!(out, "replace with {}, together with {others}", sets::describe(&copy.spec))
            }
            Self::Replace { copy, .. } => {
                write!(out, "replace with {}", sets::describe(&copy.spec))
            }
        }
    }
}

/// A PVC as the snapshot has it, and the source from which the restore takes the PVC's data.
pub(super) struct PlannedPvc {
    pub saved: PersistentVolumeClaim,
    pub source: Source,
}

#[derive(Default)]
pub(super) struct PvcPlan {
    pub claims: Vec<PlannedPvc>,
    pub problems: Vec<Problem>,
    /// Whether a volume is gone and its last data is not among the copies. That data may be listed a moment
    /// later.
    pub may_lack_copies: bool,
}

struct Planner<'a> {
    request: &'a Request,
    saved: &'a SavedNamespace,
    cluster: &'a Cluster,
    /// The IDs of the copies that an interrupted run has chosen.
    chosen: &'a [String],
    /// The snapshot's pods and pod templates.
    pods: Vec<Pod>,
}

pub(super) fn plan(
    request: &Request,
    saved: &SavedNamespace,
    cluster: &Cluster,
    chosen: &[String],
) -> serde_json::Result<PvcPlan> {
    let mut claims = Vec::new();
    let mut pods = Vec::new();
    for object in &saved.objects {
        let comes_back = objects::comes_back(object, saved);
        if comes_back && objects::stage(object) == Stage::Claims {
            claims.push(PersistentVolumeClaim::from_value(object.clone())?);
        } else if (comes_back && !objects::is_finished_job(object))
            || object["status"]["phase"] == "Running"
        {
            pods.extend(fields::pod_of(object));
        }
    }

    let planner = Planner { request, saved, cluster, chosen, pods };
    let may_lack_copies = claims.iter().any(|claim| planner.may_lack_copy(claim));
    let mut plan = PvcPlan { may_lack_copies, ..PvcPlan::default() };
    for unit in planner.units(&claims) {
        match planner.plan_unit(&unit) {
            Ok(planned) => plan.claims.extend(planned),
            Err(problem) => plan.problems.push(problem),
        }
    }
    plan.claims.sort_by(|left, right| left.saved.name().cmp(right.saved.name()));

    for id in request.backups.iter().filter(|id| !chosen.contains(id)) {
        let mut used = plan.claims.iter().filter_map(|claim| claim.source.copy());
        if plan.problems.is_empty() && !used.any(|copy| copy.spec.id == *id) {
            plan.problems.push(Problem::UnusedBackup(id.clone()));
        }
    }
    let unknown = request.empty_claims.iter().filter(|name| named(&claims, name).is_none());
    plan.problems.extend(unknown.cloned().map(Problem::UnknownClaim));
    Ok(plan)
}

fn named<'a, T: Object>(objects: &'a [T], name: &str) -> Option<&'a T> {
    objects.iter().find(|object| object.name() == name)
}

fn claims_of(pod: &Pod) -> BTreeSet<String> {
    pod_claim_keys(pod).into_iter().map(|(key, _)| key.name).collect()
}

fn names(unit: &[&PersistentVolumeClaim]) -> String {
    unit.iter().map(|claim| claim.name()).collect::<Vec<_>>().join(", ")
}

impl<'a> Planner<'a> {
    /// Groups the PVCs of local-path volumes, so that PVCs which a pod uses together are in one group.
    fn units(&self, claims: &'a [PersistentVolumeClaim]) -> Vec<Vec<&'a PersistentVolumeClaim>> {
        // A StatefulSet without replicas has no pod that would tell.
        let mut links: Vec<_> = self.pods.iter().map(claims_of).collect();
        for claim in claims {
            let copies = self.member(claim).own_copies().into_iter().map(|copy| &copy.spec);
            if let Some(last) = copies.filter(|it| it.expires.is_none()).max_by_key(|it| it.time) {
                links.push(last.companions.iter().chain([&last.claim]).cloned().collect());
            }
        }

        let mut units: Vec<Vec<_>> = claims.iter().map(|claim| vec![claim]).collect();
        for link in links {
            let linked = units.extract_if(.., |unit| {
                unit.iter().any(|claim| link.contains(claim.name()) && !self.is_external(claim))
            });
            let joined: Vec<_> = linked.flatten().collect();
            if !joined.is_empty() {
                units.push(joined);
            }
        }
        units
    }

    /// Whether the PVC had a volume that is not local-path.
    fn is_external(&self, claim: &PersistentVolumeClaim) -> bool {
        named(&self.saved.volumes, volume_name(claim)).is_some_and(|it| origin_of(it).is_none())
    }

    fn member(&self, claim: &'a PersistentVolumeClaim) -> Member<'a> {
        // A PVC without a volume may have got one after the snapshot.
        let origin = named(&self.saved.volumes, volume_name(claim)).and_then(origin_of);
        let handle = origin.map_or_else(|| new_volume::name(claim), |origin| origin.handle);

        // A running standby would be of another time when it is read.
        let mut copies: Vec<_> = self.cluster.copies.iter().collect();
        copies.retain(|copy| copy.spec.claim == claim.name());
        copies.retain(|copy| copy.spec.kind != BackupKind::Standby || copy.spec.expires.is_some());

        let named = copies.iter().copied().find(|copy| match self.awaited_copy(claim) {
            Some(name) => copy.name() == name || copy.spec.id == name,
            None => self.request.backups.iter().chain(self.chosen).any(|id| *id == copy.spec.id),
        });
        let condition = claim_condition(claim, BACKED_UP);
        let backed_up_until = condition.and_then(|own| Some(own.last_probe_time.as_ref()?.0));
        Member { claim: claim.name(), handle, copies, named, backed_up_until }
    }

    /// Returns the name of the copy with which the existing PVC is still to be filled.
    fn awaited_copy(&self, claim: &PersistentVolumeClaim) -> Option<&'a str> {
        match self.present_volume(claim) {
            Some(volume) => volume.annotation(RESTORE_FROM),
            None => named(&self.cluster.claims, claim.name())?.annotation(RESTORE_FROM),
        }
    }

    fn present_volume(&self, claim: &PersistentVolumeClaim) -> Option<&'a PersistentVolume> {
        let present =
            named(&self.cluster.claims, claim.name()).filter(|it| it.phase() == "Bound")?;
        named(&self.cluster.volumes, volume_name(present))
    }

    /// Returns the volume that the PVC had, if that volume still exists.
    fn former_volume(&self, claim: &PersistentVolumeClaim) -> Option<&'a PersistentVolume> {
        let volumes = &self.cluster.volumes;
        named(volumes, volume_name(claim)).or_else(|| named(volumes, &new_volume::name(claim)))
    }

    fn may_lack_copy(&self, claim: &'a PersistentVolumeClaim) -> bool {
        let member = self.member(claim);
        if self.is_external(claim) || member.named.is_some() || self.present_volume(claim).is_some()
        {
            return false;
        }

        match self.former_volume(claim) {
            Some(volume) => is_being_reclaimed(volume),
            None => member.own_copies().iter().all(|copy| copy.spec.kind != BackupKind::Deleted),
        }
    }

    /// Returns a volume to which the PVC can be bound without taking the volume from another PVC.
    fn free_volume(&self, claim: &PersistentVolumeClaim) -> Option<&'a PersistentVolume> {
        let key = ObjectKey::new(self.request.target(), claim.name());
        let former = self.former_volume(claim).filter(|volume| {
            let is_retained = volume.phase() == "Available" || is_retained(volume);
            !self.request.is_copy() && is_retained && claim_key(volume).is_none_or(|it| it == key)
        });

        let mut available = self.cluster.volumes.iter().filter(|it| it.phase() == "Available");
        let prepared = available.find(|volume| claim_key(volume).as_ref() == Some(&key));
        prepared.or(former).filter(|volume| !volume.is_deleting())
    }

    /// Returns the source of a PVC's data, or `None` if the data has to come from a copy.
    fn source_without_copy(
        &self,
        claim: &PersistentVolumeClaim,
        member: &Member,
    ) -> Result<Option<Source>, Problem> {
        let name = claim.name().to_owned();
        let has_copy = member.named.is_some() || !member.own_copies().is_empty();
        let free = self.free_volume(claim).filter(|_| member.named.is_none());
        let was_unused = volume_name(claim).is_empty() && self.former_volume(claim).is_none();
        let stays_empty = self.request.empty_claims.contains(&name)
            || (was_unused && !has_copy && free.is_none());

        if let Some(present) = named(&self.cluster.claims, &name) {
            let volume = self.present_volume(claim);
            let is_awaited = self.awaited_copy(claim).is_some();
            let is_unfinished = (is_awaited && member.named.is_some())
                || free.is_some_and(|free| free.name() == volume_name(present));
            let is_usable = !is_awaited && (volume.is_some() || stays_empty);
            if present.is_deleting() || !(is_usable || is_unfinished) {
                return Err(Problem::UnusableClaim(name));
            }

            let is_replaced =
                self.request.overwrite && !stays_empty && volume.and_then(origin_of).is_some();
            match (is_usable, is_replaced) {
                (true, false) => return Ok(Some(Source::Present)),
                (true, true) if has_copy => return Ok(None),
                (true, true) => return Err(Problem::NoCopy(name)),
                (false, _) => {}
            }
        }

        if stays_empty {
            if !claim.class().is_empty() && named(&self.cluster.classes, claim.class()).is_none() {
                return Err(no_class(claim));
            }
            return Ok(Some(Source::Empty));
        }
        if let Some(volume) = free {
            return Ok(Some(Source::Volume(volume.clone())));
        }
        if self.is_external(claim) {
            return Err(Problem::NotLocalPath {
                claim: name,
                volume: volume_name(claim).to_owned(),
            });
        }

        let reclaimed = self.former_volume(claim).filter(|volume| is_being_reclaimed(volume));
        let wants_newest = member.named.is_none() && self.request.snapshot.is_none();
        match reclaimed.and_then(origin_of) {
            Some(origin) if wants_newest => {
                Err(Problem::StillDeleting { claim: name, node: origin.node })
            }
            _ if has_copy => Ok(None),
            _ => Err(Problem::NoCopy(name)),
        }
    }

    fn plan_unit(&self, unit: &[&'a PersistentVolumeClaim]) -> Result<Vec<PlannedPvc>, Problem> {
        let mut planned = Vec::new();
        let mut needy = Vec::new();
        let mut members = Vec::new();
        for &claim in unit {
            let member = self.member(claim);
            if let Some(source) = self.source_without_copy(claim, &member)? {
                planned.push(PlannedPvc { saved: claim.clone(), source });
            } else {
                needy.push(claim);
                members.push(member);
            }
        }

        let keeps_data = planned.iter().any(|claim| {
            !matches!(claim.source, Source::Empty)
                && !self.request.empty_claims.iter().any(|name| name == claim.saved.name())
        });
        let replaced = needy.iter().filter(|claim| self.has_data(claim)).count();
        let allowed = match replaced {
            _ if keeps_data => Allowed::Deleted,
            0 => Allowed::Any,
            _ => Allowed::Backups,
        };

        let time = self.request.snapshot.as_ref().map(|_| self.saved.taken_at);
        let copies = sets::choose(&members, allowed, time);
        let copies = copies.ok_or_else(|| Problem::NoCommonTime(names(unit)))?;
        if time.is_none() && members.iter().all(|member| member.named.is_none()) {
            members.iter().zip(&copies).try_for_each(|(it, copy)| it.check_newest(&copy.spec))?;
        }

        let as_set = replaced == copies.len()
            && copies.iter().all(|copy| {
                copy.spec.time == copies[0].spec.time && copy.spec.companions.len() + 1 >= replaced
            });
        let node =
            copies.first().and_then(|copy| self.choose_node(unit, &planned, &copy.spec.node));
        for (claim, copy) in needy.into_iter().zip(copies.into_iter().cloned()) {
            let source = if self.has_data(claim) {
                Source::Replace { copy, as_set }
            } else {
                let class = named(&self.cluster.classes, claim.class());
                let class =
                    class.filter(|it| it.provisioner == DRIVER).ok_or_else(|| no_class(claim))?;
                let node = node.ok_or_else(|| Problem::NoNode(names(unit)))?;
                Source::Fill { copy, class: class.clone(), node: node.clone() }
            };
            planned.push(PlannedPvc { saved: claim.clone(), source });
        }
        Ok(planned)
    }

    fn has_data(&self, claim: &PersistentVolumeClaim) -> bool {
        self.present_volume(claim).is_some() && self.awaited_copy(claim).is_none()
    }

    /// Chooses the node for the new volumes of a group of PVCs. The leader cannot choose it, because the pods
    /// whose constraints count do not exist yet.
    fn choose_node(
        &self,
        unit: &[&PersistentVolumeClaim],
        planned: &[PlannedPvc],
        preferred: &str,
    ) -> Option<&'a Node> {
        let nodes = &self.cluster.nodes;
        let rebound = planned.iter().filter_map(|claim| match &claim.source {
            Source::Volume(volume) => Some(volume),
            _ => None,
        });
        let present = unit.iter().filter_map(|claim| origin_of(self.present_volume(claim)?));
        if let Some(placed) = present.chain(rebound.filter_map(origin_of)).next() {
            return named(nodes, &placed.node).filter(|node| is_ready(node));
        }

        let mut pods: Vec<&Pod> = self.pods.iter().collect();
        pods.retain(|pod| unit.iter().any(|claim| claims_of(pod).contains(claim.name())));

        named(nodes, preferred).into_iter().chain(nodes).find(|node| {
            let mut classes = unit.iter().filter_map(|it| named(&self.cluster.classes, it.class()));
            is_ready(node)
                && node.spec.as_ref().is_none_or(|spec| spec.unschedulable != Some(true))
                && classes.all(|class| allows_topology(class, node))
                && pods.iter().all(|pod| admits(node, pod))
                && (!pods.is_empty() || node.name() == preferred || admits(node, &Pod::default()))
        })
    }
}

fn no_class(claim: &PersistentVolumeClaim) -> Problem {
    Problem::NoClass { claim: claim.name().to_owned(), class: claim.class().to_owned() }
}

fn is_retained(volume: &PersistentVolume) -> bool {
    let policy = volume.spec.as_ref().and_then(|it| it.persistent_volume_reclaim_policy.as_deref());
    policy.is_none_or(|policy| policy == "Retain")
}

fn is_being_reclaimed(volume: &PersistentVolume) -> bool {
    volume.phase() == "Released" && !is_retained(volume)
}

fn is_ready(node: &Node) -> bool {
    let mut conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True")
}

fn admits(node: &Node, pod: &Pod) -> bool {
    let taints = node.spec.as_ref().and_then(|spec| spec.taints.as_deref()).unwrap_or_default();
    let tolerations =
        pod.spec.as_ref().and_then(|it| it.tolerations.as_deref()).unwrap_or_default();

    predicates::untolerated(taints, tolerations, &["NoSchedule", "NoExecute"]).is_none()
        && predicates::node_affinity_matches(pod, node)
}
