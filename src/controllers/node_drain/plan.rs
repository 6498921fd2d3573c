//! Decides which pods a drain evicts and which volumes it moves. The rules for pods are kubectl's.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::{Node, PersistentVolume, Pod};

use super::is_cordoned;
use crate::model::node_drain::{DrainSpec, DrainedPod, DrainedVolume, Loss, PodAction};
use crate::model::restore_testing::CHECK_POD_PREFIX;
use crate::model::stack::claims::is_host_path;
use crate::model::{predicates, storage};
use crate::object::status::Result;
use crate::object::well_known::annotation::MIRROR_POD;
use crate::reconcile::{Object, ObjectKey};
use crate::stdx::sort::StableSort;

/// A pod that matches the drain's selector.
pub(super) struct Candidate {
    pub pod: Pod,
    /// The result of reading the DaemonSet that controls the pod, if one does.
    pub daemon_set: Option<Result<()>>,
}

#[derive(Debug, Default)]
pub(super) struct Plan {
    pub pods: Vec<DrainedPod>,
    pub volumes: Vec<DrainedVolume>,
    pub warnings: Vec<String>,
    /// Why the drain cannot begin.
    pub errors: Vec<String>,
}

struct Decision {
    action: PodAction,
    losses: Vec<Loss>,
    /// The error for a pod that blocks the drain. For any other pod it is a warning, or empty.
    reason: String,
}

impl Decision {
    fn new(action: PodAction, reason: &str) -> Self {
        Self { action, losses: Vec::new(), reason: reason.to_owned() }
    }

    /// Notes a loss, which blocks the drain unless the spec accepts it. The first obstacle is reported.
    fn add_loss(&mut self, loss: Loss, spec: &DrainSpec, pod: &Pod, text: LossText<'_>) {
        self.losses.push(loss);
        if self.action == PodAction::Block {
            return;
        }

        let is_accepted = match loss {
            Loss::NoController => spec.force,
            Loss::EmptyDir => spec.delete_empty_dir_data,
        };
        let confirmed = spec.confirmed_pods.as_ref();
        let reason = if confirmed.is_some_and(|uids| !uids.iter().any(|uid| uid == pod.uid())) {
            self.action = PodAction::Block;
            "Pods that need a consent which the confirmation did not give"
        } else if is_accepted {
            text.warning
        } else {
            self.action = PodAction::Block;
            text.error
        };
        reason.clone_into(&mut self.reason);
    }
}

#[derive(Clone, Copy)]
struct LossText<'a> {
    warning: &'a str,
    error: &'a str,
}

const EMPTY_DIR: LossText<'static> = LossText {
    warning: "deleting Pods with local storage",
    error: "Pods with local storage (use --delete-emptydir-data to override)",
};
const NO_CONTROLLER: LossText<'static> = LossText {
    warning: "deleting Pods that declare no controller",
    error: "Pods that declare no controller (use --force to override)",
};

fn decide(spec: &DrainSpec, Candidate { pod, daemon_set }: &Candidate) -> Decision {
    let is_finished = predicates::is_terminal(pod);
    let mut decision = Decision::new(PodAction::Evict, "");

    match daemon_set {
        _ if is_finished => {}
        None => {}
        Some(Err(status)) if status.is_not_found() => {
            let text = LossText { warning: &status.message, error: &status.message };
            decision.add_loss(Loss::NoController, spec, pod, text);
        }
        Some(Err(status)) => return Decision::new(PodAction::Block, &status.message),
        Some(Ok(())) if spec.ignore_daemon_sets => {
            return Decision::new(PodAction::Skip, "ignoring DaemonSet-managed Pods");
        }
        Some(Ok(())) => {
            let reason = "DaemonSet-managed Pods (use --ignore-daemonsets to ignore)";
            return Decision::new(PodAction::Block, reason);
        }
    }

    if pod.annotation(MIRROR_POD).is_some() {
        return Decision::new(PodAction::Skip, "");
    }
    // The check of a restore test has only scratch files.
    if is_finished || pod.name().starts_with(CHECK_POD_PREFIX) {
        return decision;
    }

    let mut volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    if volumes.any(|volume| volume.empty_dir.is_some()) {
        decision.add_loss(Loss::EmptyDir, spec, pod, EMPTY_DIR);
    }
    if pod.controller().is_none() {
        decision.add_loss(Loss::NoController, spec, pod, NO_CONTROLLER);
    }
    decision
}

/// Returns one line for each reason, with its pods.
fn by_reason(pods: &BTreeMap<String, Vec<String>>) -> Vec<String> {
    pods.iter().map(|(reason, pods)| format!("{reason}: {}", pods.join(", "))).collect()
}

/// Whether the labels and the taints of a node allow a pod.
fn admits(node: &Node, pod: &Pod) -> bool {
    let taints = node.spec.as_ref().and_then(|spec| spec.taints.as_deref()).unwrap_or_default();
    let tolerations = pod.spec.as_ref().and_then(|spec| spec.tolerations.as_deref());
    let effects = ["NoSchedule", "NoExecute"];

    predicates::node_affinity_matches(pod, node)
        && predicates::untolerated(taints, tolerations.unwrap_or_default(), &effects).is_none()
}

/// A bound local-path volume on the node.
struct NodeVolume<'a> {
    name: &'a str,
    claim: ObjectKey,
    /// The unfinished pods that mount the volume.
    users: Vec<&'a Pod>,
}

fn node_volumes<'a>(
    node: &str,
    volumes: &'a [PersistentVolume],
    pods: &'a [Pod],
) -> Vec<NodeVolume<'a>> {
    let mut found = Vec::new();
    for volume in volumes {
        if storage::data_node(volume) == Some(node)
            && let Some(claim) = storage::claim_key(volume)
            && !is_host_path(&claim.name)
        {
            found.push(NodeVolume { name: volume.name(), claim, users: Vec::new() });
        }
    }

    for pod in pods {
        for (claim, is_ephemeral) in storage::pod_claim_keys(pod) {
            if is_ephemeral {
                // It is deleted with its pod, whose successor gets a new one.
                found.retain(|volume| volume.claim != claim);
            } else if !predicates::is_terminal(pod)
                && let Some(volume) = found.iter_mut().find(|volume| volume.claim == claim)
            {
                volume.users.push(pod);
            }
        }
    }

    found.sort_stable_by(|left, right| left.claim.cmp(&right.claim));
    found
}

impl Plan {
    pub(super) fn for_pods(spec: &DrainSpec, candidates: &[Candidate]) -> Self {
        let mut plan = Self::default();
        let mut warnings = BTreeMap::<String, Vec<String>>::new();
        let mut errors = BTreeMap::<String, Vec<String>>::new();

        for candidate in candidates {
            let pod = &candidate.pod;
            let Decision { action, losses, reason } = decide(spec, candidate);
            if action == PodAction::Block {
                let error = format!("cannot delete {reason}");
                errors.entry(error).or_default().push(pod.key().to_string());
            } else if !reason.is_empty() {
                warnings.entry(reason).or_default().push(pod.key().to_string());
            }

            plan.pods.push(DrainedPod {
                namespace: pod.namespace().to_owned(),
                name: pod.name().to_owned(),
                uid: pod.uid().to_owned(),
                action,
                losses,
                ..DrainedPod::default()
            });
        }

        plan.errors = by_reason(&errors);
        if plan.errors.is_empty() && !warnings.is_empty() {
            plan.warnings.push(by_reason(&warnings).join("; "));
        }
        plan
    }

    /// Adds the moves, and notes the volumes that stay. `pods` are all pods of the node.
    pub(super) fn add_volumes(
        &mut self,
        spec: &DrainSpec,
        volumes: &[PersistentVolume],
        pods: &[Pod],
    ) {
        let mut stranded = Vec::new();
        let mut shared = Vec::new();

        for NodeVolume { name, claim, users } in node_volumes(&spec.node, volumes, pods) {
            let evicted = users.iter().filter(|user| self.evicted(user).is_some()).count();
            let is_wanted = evicted > 0 || spec.pod_selector.is_empty();

            // A move would delete a pod that the drain is to leave alone.
            if spec.move_volumes && is_wanted && evicted == users.len() {
                self.volumes.push(DrainedVolume {
                    namespace: claim.namespace,
                    claim: claim.name,
                    volume: name.to_owned(),
                    after_eviction: users.iter().any(|user| user.controller().is_none()),
                    ..DrainedVolume::default()
                });
                continue;
            }

            shared.extend((evicted > 0).then(|| claim.to_string()));
            for user in users.iter().filter(|user| user.controller().is_some()) {
                if let Some(pod) = self.evicted(user) {
                    pod.local_claims.push(claim.name.clone());
                    stranded.push(format!("{} (PVC {})", pod.key(), claim.name));
                }
            }
        }

        if spec.move_volumes && !shared.is_empty() {
            self.warnings.push(format!(
                "not moving PVCs that are shared with Pods that remain, so their other Pods will stay \
                 Pending: {}",
                shared.join(", ")
            ));
        } else if !stranded.is_empty() {
            self.warnings.push(format!(
                "Pods with local-path volumes will stay Pending until the node is uncordoned (use \
                 --move-volumes to move the volumes): {}",
                stranded.join(", ")
            ));
        }
    }

    /// Notes the evicted pods whose successors no other node may run. Call it after [`Self::add_volumes`].
    pub(super) fn note_missing_nodes(
        &mut self,
        spec: &DrainSpec,
        nodes: &[Node],
        volumes: &[PersistentVolume],
        pods: &[Pod],
    ) {
        let is_other = |node: &&Node| node.name() != spec.node && !is_cordoned(node);
        let others = Vec::from_iter(nodes.iter().filter(is_other));

        let moved = BTreeSet::from_iter(self.volumes.iter().map(|volume| volume.volume.as_str()));
        let staying = volumes.iter().filter(|volume| !moved.contains(volume.name()));
        let by_claim: BTreeMap<ObjectKey, &PersistentVolume> =
            staying.filter_map(|volume| Some((storage::claim_key(volume)?, volume))).collect();

        for pod in pods.iter().filter(|pod| pod.controller().is_some()) {
            let claims = storage::pod_claim_keys(pod).into_iter();
            let lasting = claims.filter(|(_, is_ephemeral)| !is_ephemeral);
            let needed = Vec::from_iter(lasting.filter_map(|(claim, _)| by_claim.get(&claim)));
            let may_run = |node: &&Node| {
                admits(node, pod)
                    && needed.iter().all(|volume| storage::affinity_admits(volume, node))
            };

            if !predicates::is_terminal(pod)
                && !others.iter().any(may_run)
                && let Some(planned) = self.evicted(pod)
            {
                planned.has_no_other_node = true;
            }
        }
    }

    fn evicted(&mut self, pod: &Pod) -> Option<&mut DrainedPod> {
        let mut planned = self.pods.iter_mut();
        planned.find(|planned| planned.action == PodAction::Evict && planned.uid == pod.uid())
    }
}
