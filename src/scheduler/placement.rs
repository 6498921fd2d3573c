//! Decides about one pod: a cycle with its profile's plugins, and with its volumes and devices.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::resource::v1::ResourceClaim;

use super::advice::Advice;
use super::cluster::Cluster;
use super::cycle::{Decision, Nomination, Rules, Unschedulable, schedule};
use super::devices;
use super::devices::claims::ClaimChoice;
use super::devices::filter::{PodDevices, may_need_devices};
use super::framework::EventKind;
use super::pod::PodInfo;
use super::run::{ClusterAndQueue, Scheduler};
use crate::reconcile::Object;
use crate::stdx::tasks::blocking::run_in_place;

pub(super) struct Placement {
    pub(super) decision: Decision,
    /// The ResourceClaims of a pod that has a node.
    pub(super) claims: Vec<ClaimChoice>,
    /// The ResourceClaim that an unschedulable pod should give up.
    pub(super) obstacle: Option<Arc<ResourceClaim>>,
}

impl From<Decision> for Placement {
    fn from(decision: Decision) -> Self {
        Self { decision, claims: Vec::new(), obstacle: None }
    }
}

impl Scheduler {
    /// Puts a pod back without a cycle or a report, if it is too early to look for its devices.
    pub(super) fn defer_for_devices(
        &self,
        pod: &PodInfo,
        state: &mut ClusterAndQueue,
        now: Duration,
    ) -> bool {
        if !may_need_devices(pod) {
            return false;
        }

        if !state.devices.is_ready || state.devices.lacks_generated_claim(pod) {
            self.devices_needed.notify_one();
            let events = vec![EventKind::Node];
            state.queue.mark_unschedulable(&pod.uid, vec![devices::NAME], events, now);
            return true;
        }

        let Some(end) = state.devices.pauses.end(pod.pod.namespace(), now) else { return false };
        state.queue.postpone(&pod.uid, end);
        true
    }

    pub(super) fn decide(
        &self,
        pod: &Arc<PodInfo>,
        state: &mut ClusterAndQueue,
        advice: Option<&Advice>,
        tie_break: u64,
    ) -> Placement {
        let cluster = &mut state.cluster;
        if let Some(rejected) = self.volumes.pre_filter(pod, cluster) {
            return rejected.into();
        }

        let profile = self.profiles.of(pod);
        let rules = Rules { advice, ..profile.rules() };
        if !state.devices.is_needed_by(pod) {
            return schedule(pod, cluster, &rules, tie_break).into();
        }

        let namespace = pod.pod.namespace();
        if let Err(error) = state.devices.pauses.check(namespace, self.context.clock.monotonic()) {
            return rejection(cluster, &error).into();
        }

        let mut devices = PodDevices::new(pod, &state.devices, self.context.clock.now());
        let timeout = profile.config.arguments.device_timeout;
        let decision = run_in_place(|| match devices.pre_filter(timeout) {
            Ok(()) => {
                let rules = Rules { devices: Some(&devices), ..rules };
                schedule(pod, cluster, &rules, tie_break)
            }
            Err(error) => rejection(cluster, &error),
        });

        let pause = devices.pause();
        let placement = with_devices(decision, devices, cluster);
        state.devices.pauses.add(namespace, pause, self.context.clock.monotonic());
        placement
    }
}

fn with_devices(decision: Decision, devices: PodDevices<'_>, cluster: &Cluster) -> Placement {
    if let Some(error) = devices.selector_error() {
        return rejection(cluster, error).into();
    }

    match &decision {
        Decision::Bind(node) => {
            let row = cluster.table.find(node).map(|row| cluster.table.row(row));
            let claims = row.map(|row| devices.choose(&row)).unwrap_or_default();
            Placement { decision, claims, obstacle: None }
        }
        Decision::Unschedulable(why) => {
            let mut why = why.clone();
            // Preemption may have failed for lack of devices on a node that another plugin has rejected.
            why.refused_by.push(devices::NAME);

            // Other devices may make preemption needless.
            let obstacle = devices.obstacle();
            if obstacle.is_some() {
                why.nominate = Nomination::Keep;
                why.victims.clear();
            }
            Placement { decision: Decision::Unschedulable(why), claims: Vec::new(), obstacle }
        }
    }
}

fn rejection(cluster: &Cluster, reason: &dyn std::fmt::Display) -> Decision {
    Decision::Unschedulable(Unschedulable {
        cause: format!("0/{} nodes are available: {reason}.", cluster.table.len()),
        preemption: None,
        refused_by: vec![devices::NAME],
        nominate: Nomination::Nowhere,
        victims: Vec::new(),
    })
}
