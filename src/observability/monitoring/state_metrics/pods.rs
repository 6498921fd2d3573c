//! The series of pods and their containers.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{
    Container, ContainerState, ContainerStateTerminated, ContainerStatus, Pod, PodCondition,
};

use super::kind::{
    FamilyVisitor, Kind, Label, Objects, Priority, Samples, bool_label, identifying_labels, text,
    unix_seconds,
};
use crate::model::stack::pods::unrequested_restarts;
use crate::reconcile::{CachedPod, MetadataRef, Object};

const PHASES: [&str; 5] = ["Pending", "Succeeded", "Failed", "Unknown", "Running"];
const QOS_CLASSES: [&str; 3] = ["BestEffort", "Burstable", "Guaranteed"];

pub(super) static PODS: Kind<Pod> = Kind {
    name: "pod",
    name_label: "pod",
    has_uid_label: true,
    counts: &[],
    values: &[
        ("start_time", "Unix time at which the kubelet accepted the pod.", |pod| {
            unix_seconds(&pod.status.as_ref()?.start_time)
        }),
        ("completion_time", "Unix time at which the last container ended.", |pod| {
            let ended = statuses(pod).filter_map(|it| it.state.as_ref()?.terminated.as_ref());
            ended.filter_map(|state| unix_seconds(&state.finished_at)).max()
        }),
        ("deletion_timestamp", "Unix time at which the pod is to be deleted.", |pod| {
            unix_seconds(&pod.metadata.deletion_timestamp)
        }),
        ("status_unschedulable", "1 while no node fits the pod.", |pod| {
            (condition(pod, "PodScheduled")?.status == "False").then_some(1)
        }),
    ],
    labelled: &[
        ("info", "Information about the pod.", add_info),
        ("owner", "The pod's owners.", |pod, samples| samples.add_owners(&pod.metadata)),
        ("status_phase", "The pod's phase.", |pod, samples| {
            let phase = pod.status.as_ref().map_or("", |status| text(&status.phase));
            samples.add_states("phase", &PHASES, phase);
        }),
        ("status_qos_class", "The pod's QoS class.", |pod, samples| {
            let class = pod.status.as_ref().map_or("", |status| text(&status.qos_class));
            samples.add_states("qos_class", &QOS_CLASSES, class);
        }),
        ("status_ready", "Whether the pod is ready.", |pod, samples| {
            samples.add_status(condition(pod, "Ready").map(|it| it.status.as_str()));
        }),
        ("status_scheduled", "Whether the pod is bound to a node.", |pod, samples| {
            samples.add_status(condition(pod, "PodScheduled").map(|it| it.status.as_str()));
        }),
        ("status_reason", "Why the pod is in its phase, such as Evicted.", |pod, samples| {
            let reason = pod.status.as_ref().and_then(|status| status.reason.as_deref());
            let unscheduled = condition(pod, "PodScheduled").map(|it| text(&it.reason));
            if let Some(reason) = reason.or(unscheduled.filter(|it| *it == "SchedulingGated")) {
                samples.add(&[("reason", reason)], 1);
            }
        }),
        ("spec_volumes_persistentvolumeclaims_info", "The pod's PVCs.", |pod, samples| {
            for volume in pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten()) {
                if let Some(claim) = &volume.persistent_volume_claim {
                    let claim = ("persistentvolumeclaim", claim.claim_name.as_str());
                    samples.add(&[("volume", &volume.name), claim], 1);
                }
            }
        }),
        ("container_info", "Information about a container.", add_container_info),
        ("container_resource_requests", "A container's requests.", |pod, samples| {
            for container in containers(pod) {
                let requests = container.resources.as_ref().and_then(|it| it.requests.as_ref());
                samples.add_resources(
                    &[("container", &container.name), ("node", node(pod))],
                    requests,
                );
            }
        }),
        ("container_resource_limits", "A container's limits.", |pod, samples| {
            for container in containers(pod) {
                let limits = container.resources.as_ref().and_then(|it| it.limits.as_ref());
                samples
                    .add_resources(&[("container", &container.name), ("node", node(pod))], limits);
            }
        }),
        ("container_state_started", "Unix time at which a container started.", |pod, samples| {
            add_values(samples, statuses(pod), |it| {
                let state = it.state.as_ref()?;
                let running = state.running.as_ref().map(|running| &running.started_at);
                unix_seconds(running.or(state.terminated.as_ref().map(|end| &end.started_at))?)
            });
        }),
        ("container_status_ready", "Whether a container is ready.", |pod, samples| {
            add_values(samples, statuses(pod), |it| Some(it.ready.into()));
        }),
        ("container_status_restarts_total", "Number of a container's restarts.", |pod, samples| {
            add_values(samples, statuses(pod), |it| Some(it.restart_count.into()));
        }),
        (
            "container_status_unrequested_restarts",
            "Restarts since the last start on request, if the last run ended by itself.",
            add_unrequested_restarts,
        ),
        ("container_status_running", "Whether a container is running.", |pod, samples| {
            add_values(samples, statuses(pod), |it| {
                Some(it.state.as_ref()?.running.is_some().into())
            });
        }),
        ("container_status_waiting", "Whether a container is waiting.", |pod, samples| {
            add_values(samples, statuses(pod), |it| {
                Some(it.state.as_ref()?.waiting.is_some().into())
            });
        }),
        ("container_status_terminated", "Whether a container has ended.", |pod, samples| {
            add_values(samples, statuses(pod), |it| Some(end_of(&it.state).is_some().into()));
        }),
        ("container_status_waiting_reason", "Why a container is waiting.", |pod, samples| {
            add_reasons(samples, statuses(pod), waiting_reason);
        }),
        ("container_status_terminated_reason", "Why a container has ended.", |pod, samples| {
            add_reasons(samples, statuses(pod), |it| end_of(&it.state)?.reason.as_deref());
        }),
        ("container_status_last_terminated_reason", "Why its last run ended.", |pod, samples| {
            add_reasons(samples, statuses(pod), |it| end_of(&it.last_state)?.reason.as_deref());
        }),
        (
            "container_status_last_terminated_exitcode",
            "Exit code of its last run.",
            |pod, samples| {
                add_values(samples, statuses(pod), |it| {
                    Some(end_of(&it.last_state)?.exit_code.into())
                });
            },
        ),
        ("init_container_status_ready", "Whether an init container is ready.", |pod, samples| {
            add_values(samples, init_statuses(pod), |it| Some(it.ready.into()));
        }),
        (
            "init_container_status_restarts_total",
            "Restarts of an init container.",
            |pod, samples| {
                add_values(samples, init_statuses(pod), |it| Some(it.restart_count.into()));
            },
        ),
        ("init_container_status_waiting_reason", "Why an init container waits.", |pod, samples| {
            add_reasons(samples, init_statuses(pod), waiting_reason);
        }),
        (
            "init_container_status_terminated_reason",
            "Why an init container ended.",
            |pod, samples| {
                add_reasons(samples, init_statuses(pod), |it| end_of(&it.state)?.reason.as_deref());
            },
        ),
    ],
};

/// All pods. Only those that are reported are decoded, one part at a time.
pub(super) struct PodSnapshot(pub(super) Vec<Arc<CachedPod>>);

impl Objects for PodSnapshot {
    fn kind(&self) -> &'static str {
        PODS.name
    }

    fn count(&self) -> usize {
        self.0.len()
    }

    fn metadata(&self, position: usize) -> MetadataRef<'_> {
        MetadataRef::of(&*self.0[position])
    }

    /// Pods about which an alert may fire come first.
    fn priority(&self, position: usize) -> Priority {
        let status = &self.0[position].status;
        let is_troubled = status.highest_restarts.0 > 0 || status.has_waiting_container;
        match status.phase.as_str() {
            "Succeeded" | "Failed" => Priority::Low,
            "Running" if !is_troubled => Priority::Low,
            _ => Priority::PodWithProblem,
        }
    }

    fn labels(&self, position: usize) -> Vec<Label<'_>> {
        identifying_labels(self.metadata(position), PODS.name_label, PODS.has_uid_label)
    }

    fn visit_families(&self, positions: &[usize], visit: FamilyVisitor<'_>) {
        let decoded =
            positions.iter().map(|position| self.0[*position].decode_without_node_fields());
        let pods: Vec<Pod> = decoded.map(Option::unwrap_or_default).collect();
        PODS.visit_families(&Vec::from_iter(&pods), visit);
    }
}

type Statuses<'a> = std::slice::Iter<'a, ContainerStatus>;

fn statuses(pod: &Pod) -> Statuses<'_> {
    pod.status.as_ref().and_then(|it| it.container_statuses.as_deref()).unwrap_or_default().iter()
}

fn init_statuses(pod: &Pod) -> Statuses<'_> {
    let statuses = pod.status.as_ref().and_then(|it| it.init_container_statuses.as_deref());
    statuses.unwrap_or_default().iter()
}

fn containers(pod: &Pod) -> &[Container] {
    pod.spec.as_ref().map_or(&[], |spec| &spec.containers)
}

fn node(pod: &Pod) -> &str {
    pod.spec.as_ref().map_or("", |spec| text(&spec.node_name))
}

fn condition<'a>(pod: &'a Pod, kind: &str) -> Option<&'a PodCondition> {
    pod.status.as_ref()?.conditions.as_ref()?.iter().find(|condition| condition.type_ == kind)
}

fn end_of(state: &Option<ContainerState>) -> Option<&ContainerStateTerminated> {
    state.as_ref()?.terminated.as_ref()
}

fn waiting_reason(status: &ContainerStatus) -> Option<&str> {
    status.state.as_ref()?.waiting.as_ref()?.reason.as_deref()
}

/// Leaves out a container whose last run has ended with its sandbox. The node stops such a container, for
/// example when the service whose network it has joined is restarted.
fn add_unrequested_restarts(pod: &Pod, samples: &mut Samples<'_>) {
    let sandbox = condition(pod, "PodReadyToStartContainers");
    let sandbox_change = sandbox.and_then(|sandbox| unix_seconds(&sandbox.last_transition_time));

    for status in statuses(pod) {
        let ended = end_of(&status.last_state).and_then(|run| unix_seconds(&run.finished_at));
        if ended > sandbox_change {
            samples.add(&[("container", &status.name)], unrequested_restarts(pod, status));
        }
    }
}

fn add_values(
    samples: &mut Samples<'_>,
    statuses: Statuses<'_>,
    value: fn(&ContainerStatus) -> Option<i64>,
) {
    for status in statuses {
        samples.add_if_set(&[("container", &status.name)], value(status));
    }
}

fn add_reasons(
    samples: &mut Samples<'_>,
    statuses: Statuses<'_>,
    reason: fn(&ContainerStatus) -> Option<&str>,
) {
    for status in statuses {
        if let Some(reason) = reason(status) {
            samples.add(&[("container", &status.name), ("reason", reason)], 1);
        }
    }
}

fn add_info(pod: &Pod, samples: &mut Samples<'_>) {
    let spec = pod.spec.as_ref();
    let status = pod.status.as_ref();
    let controller = pod.controller();
    let labels = [
        ("host_ip", status.map_or("", |status| text(&status.host_ip))),
        ("pod_ip", status.map_or("", |status| text(&status.pod_ip))),
        ("node", node(pod)),
        ("created_by_kind", controller.map_or("", |owner| &owner.kind)),
        ("created_by_name", controller.map_or("", |owner| &owner.name)),
        ("priority_class", spec.map_or("", |spec| text(&spec.priority_class_name))),
        ("host_network", bool_label(spec.and_then(|spec| spec.host_network))),
    ];
    samples.add(&labels, 1);
}

fn add_container_info(pod: &Pod, samples: &mut Samples<'_>) {
    for status in statuses(pod) {
        let spec = containers(pod).iter().find(|container| container.name == status.name);
        let labels = [
            ("container", status.name.as_str()),
            ("image_spec", spec.map_or("", |spec| text(&spec.image))),
            ("image", &status.image),
            ("image_id", &status.image_id),
            ("container_id", text(&status.container_id)),
        ];
        samples.add(&labels, 1);
    }
}
