//! Tells whether the containers of a service have ended, crash or keep running.
//!
//! The status of a workload does not: a container without a health check is ready from its start until it
//! crashes, and one that has ended is never ready.

use std::collections::BTreeMap;
use std::time::Duration;

use jiff::Timestamp;
use tokio::time::Instant;

use super::progress::{Counts, Phase, State, condition, is_observed};
use super::{annotation, kind};
use crate::cli::ctl::view;
use crate::cli::ctl::view::OwnerReference;
use crate::cli::ctl::view::pod::{ContainerStatus, Pod, Terminated};
use crate::cli::ctl::view::workload::Workload;
use crate::object::annotations::{RESTART, Restart, TRIAL, trial_duration, trial_ports};
use crate::object::rollout::AUTO_ROLLBACK;
use crate::object::well_known::annotation::REVISION;
use crate::object::{Value, meta, time};

/// A container that has run for this long does not crash at its start.
const SETTLE_TIME: Duration = Duration::from_secs(10);
/// How long it may take until a pod that has passed its trial is reported as ready.
const REPORT_DELAY: Duration = Duration::from_secs(5);
/// After a crash, a container must also outlast its previous run, up to this time.
const PREVIOUS_RUN_MAX: Duration = Duration::from_secs(50);
/// With the node's back-off, these take over a minute. An application often crashes until its database is up.
const RESTARTS_MAX: i64 = 4;

fn container(pod: &Pod) -> Option<&ContainerStatus> {
    pod.status.container_statuses.first()
}

fn terminated(pod: &Pod) -> Option<&Terminated> {
    container(pod)?.state.terminated.as_ref()
}

fn previous_run(pod: &Pod) -> Option<&Terminated> {
    container(pod)?.last_state.terminated.as_ref()
}

fn restart_count(pod: &Pod) -> i64 {
    container(pod).map_or(0, |container| container.restart_count)
}

fn is_backing_off(pod: &Pod) -> bool {
    container(pod).is_some_and(|container| container.state.waiting.reason == "CrashLoopBackOff")
}

fn restart_policy(pod: &Pod) -> Option<Restart> {
    Restart::parse(pod.metadata.annotation(RESTART))
}

fn run_time(terminated: &Terminated) -> Option<Duration> {
    let started = time::parse(&terminated.started_at)?;
    let finished = time::parse(&terminated.finished_at)?;
    finished.duration_since(started).try_into().ok()
}

/// Returns the exit code of a container that its restart policy leaves stopped.
pub(super) fn exit_code_if_final(pod: &Pod) -> Option<i64> {
    let code = terminated(pod)?.exit_code?;
    let restarts = restart_policy(pod)?.restarts(code as i32, restart_count(pod) as u32);
    (!restarts).then_some(code)
}

pub(crate) fn has_ended_successfully(pod: &Value) -> bool {
    exit_code_if_final(&view::read(pod)) == Some(0)
}

/// Whether a deployment that changes nothing starts the pod's container again, as `docker compose up` does.
/// A short task that has succeeded is left alone, like a Job.
pub(super) fn needs_new_start(pod: &Value) -> bool {
    let pod = &view::read(pod);
    match exit_code_if_final(pod) {
        Some(0) => terminated(pod).and_then(run_time) > Some(SETTLE_TIME),
        Some(_) => true,
        None => is_backing_off(pod),
    }
}

/// Says how often a pod's container has been restarted, if at all.
pub(super) fn describe_restarts(pod: &Pod) -> Option<String> {
    let code = previous_run(pod)?.exit_code?;
    Some(format!("Restarts: {}. The last run exited with code {code}.", restart_count(pod)))
}

/// Whether a pod runs, but is kept from serving because it has not passed its trial.
pub(super) fn is_on_trial(pod: &Pod) -> bool {
    let has_trial = pod.metadata.annotations.as_ref().is_some_and(|all| all.contains_key(TRIAL));
    has_trial && container(pod).is_some_and(|it| it.state.running.is_some() && !it.ready)
}

fn is_owned_by(object: &Value, owner: &Value) -> bool {
    meta::owners(object).iter().any(|it| view::read::<OwnerReference>(it).uid == meta::uid(owner))
}

pub(super) fn replica_sets<'a>(
    workload: &'a Value,
    live: &'a [Value],
) -> impl Iterator<Item = &'a Value> {
    live.iter().filter(move |object| kind(object) == "ReplicaSet" && is_owned_by(object, workload))
}

/// Returns the ReplicaSets of earlier revisions that still have pods.
pub(super) fn earlier_sets<'a>(workload: &'a Value, live: &'a [Value]) -> Vec<&'a Value> {
    let revision: u64 = annotation(workload, REVISION).parse().unwrap_or(0);
    let active = replica_sets(workload, live)
        .filter(|set| view::read::<Workload>(set).spec.replicas != Some(0));
    active
        .filter(|set| annotation(set, REVISION).parse().is_ok_and(|own: u64| own < revision))
        .collect()
}

/// Returns the pods of a workload's present template that have not ended, or none while that is not known.
pub(super) fn current_pods<'a>(workload: &'a Value, live: &'a [Value]) -> Vec<&'a Value> {
    let fields: Workload = view::read(workload);
    let Counts { wanted, updated, .. } = Counts::of(&fields);
    let owner = match kind(workload) {
        _ if !is_observed(&fields) => None,
        "Deployment" => replica_sets(workload, live)
            .find(|set| annotation(set, REVISION) == annotation(workload, REVISION))
            .filter(|_| updated > 0),
        _ => (updated >= wanted).then_some(workload),
    };
    let Some(owner) = owner else { return Vec::new() };

    let owned = live.iter().filter(|object| kind(object) == "Pod" && is_owned_by(object, owner));
    let active = owned.filter(|pod| !view::read::<Pod>(pod).is_finished());
    active.filter(|pod| !meta::is_deleting(pod)).collect()
}

/// Returns the pods that show why an update does not succeed. Unlike [`current_pods`], they include the pods
/// of a Job that have ended, and the first new pod of a DaemonSet.
pub(super) fn suspect_pods<'a>(workload: &'a Value, live: &'a [Value]) -> Vec<&'a Value> {
    if kind(workload) == "Deployment" {
        return current_pods(workload, live);
    }

    let owned = live.iter().filter(|object| kind(object) == "Pod" && is_owned_by(object, workload));
    owned.filter(|pod| !meta::is_deleting(pod) && !view::read::<Pod>(pod).is_ready()).collect()
}

/// Returns the state of a service whose current pods have ended or keep crashing.
pub(super) fn outcome(workload: &Value, pods: &[&Value]) -> Option<State> {
    let workload: &Workload = &view::read(workload);
    let pods: Vec<Pod> = pods.iter().map(|pod| view::read(pod)).collect();

    // The controller's report of its rollback says more.
    let is_rolling_out =
        condition(workload, "Progressing").is_none_or(|it| it.reason != "NewReplicaSetAvailable");
    let may_roll_back = workload.metadata.annotation(AUTO_ROLLBACK) == "true" && is_rolling_out;
    if let Some(text) = pods.iter().find_map(|pod| failure(workload, pod)) {
        return (!may_roll_back).then_some(State { phase: Phase::Failed, text });
    }

    let ended = pods.iter().filter_map(exit_code_if_final).count();
    let ready = pods.iter().filter_map(container).filter(|container| container.ready).count();
    let wanted = Counts::of(workload).wanted;
    if ended == 0 || ((ended + ready) as i64) < wanted {
        return None;
    }

    Some(match ready {
        0 => State { phase: Phase::Completed, text: "completed".to_owned() },
        _ => State {
            phase: Phase::Ready,
            text: format!("{ready}/{wanted} ready, {ended} completed"),
        },
    })
}

fn failure(workload: &Workload, pod: &Pod) -> Option<String> {
    if let Some(code) = exit_code_if_final(pod) {
        return (code != 0).then(|| format!("failed: exited with code {code}"));
    }

    // A service with a limit of restarts gets all of them.
    let has_limit =
        matches!(restart_policy(pod), Some(Restart::OnFailure(Some(_)) | Restart::Always(Some(_))))
            || workload.spec.backoff_limit.is_some_and(|limit| limit < i64::from(i32::MAX));
    if has_limit || !is_backing_off(pod) || restart_count(pod) < RESTARTS_MAX {
        return None;
    }

    let code = Value::from(previous_run(pod).and_then(|run| run.exit_code));
    let advice = if code == 0 { "; if it runs once, set restart: \"no\"" } else { "" };
    Some(format!("keeps exiting with code {code}, and is still being restarted{advice}"))
}

/// Measures how long the containers of a service have been running.
#[derive(Default)]
pub(super) struct Uptimes {
    /// By container ID.
    first_seen: BTreeMap<String, Instant>,
    /// Whether the containers ran before this deployment, so that only the clock of their node can tell.
    pub were_running: bool,
}

impl Uptimes {
    /// Whether every container that has not ended has run long enough not to be crashing.
    pub(super) fn have_settled(&mut self, pods: &[&Value], now: Timestamp) -> bool {
        let mut have_settled = true;
        let pods: Vec<Pod> = pods.iter().map(|pod| view::read(pod)).collect();
        for pod in pods.iter().filter(|pod| exit_code_if_final(pod).is_none()) {
            let crash = previous_run(pod).filter(|run| run.exit_code != Some(0));
            let crashed_after = crash.and_then(run_time);
            let required = SETTLE_TIME + crashed_after.unwrap_or_default().min(PREVIOUS_RUN_MAX);

            have_settled &= self.uptime(pod, now).is_some_and(|uptime| uptime >= required);
        }
        have_settled
    }

    /// Returns the state of a service whose new pod should have passed its trial by now. It has failed if the
    /// pod has had more than `patience` to open its ports.
    pub(super) fn trial_state(
        &mut self,
        pods: &[&Value],
        patience: Duration,
        now: Timestamp,
    ) -> Option<State> {
        let pod = pods.iter().map(|pod| view::read::<Pod>(pod)).find(is_on_trial)?;
        // Until its health check has passed, the node does not look at a container's ports.
        let has_started = container(&pod)?.started == Some(true);
        let ports =
            Vec::from_iter(trial_ports(pod.metadata.annotation(TRIAL)).map(|it| it.to_string()));

        let expected = trial_duration(restart_count(&pod) as u32) + REPORT_DELAY;
        let uptime = self.uptime(&pod, now).filter(|uptime| *uptime > expected)?;
        if !has_started || ports.is_empty() {
            return None;
        }

        let ports = ports.join(" and ");
        Some(match uptime > patience.max(expected) {
            true => {
                State { phase: Phase::Failed, text: format!("does not listen on port {ports}") }
            }
            false => State {
                phase: Phase::Started,
                text: format!("waiting until it listens on port {ports}"),
            },
        })
    }

    fn uptime(&mut self, pod: &Pod, now: Timestamp) -> Option<Duration> {
        let status = container(pod)?;
        let started = time::parse(&status.state.running.as_ref()?.started_at)?;

        let id = status.container_id.clone();
        let watched = self.first_seen.entry(id).or_insert_with(Instant::now).elapsed();
        let reported = Duration::try_from(now.duration_since(started)).unwrap_or_default();
        Some(if self.were_running { watched.max(reported) } else { watched })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn run(code: i64, seconds: u32) -> Value {
        json!({"terminated": {"exitCode": code, "startedAt": "2026-01-01T00:00:00Z",
            "finishedAt": format!("2026-01-01T00:00:{seconds:02}Z")}})
    }

    fn pod(policy: &str, status: Value) -> Value {
        json!({"metadata": {"annotations": {RESTART: policy}}, "status": {"containerStatuses": [status]}})
    }

    fn backing_off(policy: &str, restarts: u64) -> Value {
        let waiting = json!({"waiting": {"reason": "CrashLoopBackOff"}});
        pod(policy, json!({"state": waiting, "lastState": run(1, 2), "restartCount": restarts}))
    }

    #[test]
    fn a_service_completes_or_fails_by_its_restart_policy() {
        let deployment = json!({"kind": "Deployment", "spec": {"replicas": 1}});
        for (pod, phase) in [
            (pod("on-failure", json!({"state": run(0, 1)})), Some(Phase::Completed)),
            (pod("on-failure", json!({"state": run(1, 1)})), None),
            (pod("", json!({"state": run(0, 1)})), None),
            (pod("no", json!({"state": run(1, 1)})), Some(Phase::Failed)),
            (
                pod("on-failure:2", json!({"state": run(1, 1), "restartCount": 2})),
                Some(Phase::Failed),
            ),
            (backing_off("", 3), None),
            (backing_off("", 4), Some(Phase::Failed)),
            (backing_off("on-failure:9", 4), None),
        ] {
            assert_eq!(outcome(&deployment, &[&pod]).map(|state| state.phase), phase, "{pod}");
        }
    }

    #[test]
    fn only_a_short_task_that_succeeded_is_not_started_again() {
        assert!(!needs_new_start(&pod("on-failure", json!({"state": run(0, 1)}))));
        assert!(!needs_new_start(&pod("on-failure", json!({"state": {"running": {}}}))));
        assert!(needs_new_start(&pod("on-failure", json!({"state": run(0, 40)}))));
        assert!(needs_new_start(&pod("no", json!({"state": run(1, 1)}))));
        assert!(needs_new_start(&backing_off("", 1)));
    }

    #[test]
    fn the_pods_of_an_earlier_revision_do_not_count() {
        let object = |kind: &str, uid: &str, owner: &str, revision: &str| {
            json!({"kind": kind, "status": {"observedGeneration": 0, "updatedReplicas": 1},
                "metadata": {"uid": uid, "ownerReferences": [{"uid": owner}],
                    "annotations": {REVISION: revision}}})
        };
        let deployment = object("Deployment", "d", "", "2");
        let live = [
            object("ReplicaSet", "old", "d", "1"),
            object("ReplicaSet", "new", "d", "2"),
            object("Pod", "a", "old", ""),
            object("Pod", "b", "new", ""),
        ];
        assert_eq!(current_pods(&deployment, &live), [&live[3]]);
        assert_eq!(earlier_sets(&deployment, &live), [&live[0]]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_container_has_settled_when_it_outlasts_its_previous_run() {
        let now = "2026-01-02T00:00:00Z".parse().unwrap();
        let running = json!({"running": {"startedAt": "2026-01-01T00:01:00Z"}});
        let first = pod("", json!({"containerID": "1", "state": running}));
        let second =
            pod("", json!({"containerID": "2", "state": running, "lastState": run(1, 15)}));

        let mut uptimes = Uptimes::default();
        assert!(!uptimes.have_settled(&[&first, &second], now), "the node's clock may be behind");
        tokio::time::advance(SETTLE_TIME).await;
        assert!(uptimes.have_settled(&[&first], now));
        assert!(!uptimes.have_settled(&[&second], now));
        tokio::time::advance(Duration::from_secs(15)).await;
        assert!(uptimes.have_settled(&[&second], now));
        assert!(!uptimes.have_settled(&[&backing_off("", 1)], now));

        let mut unchanged = Uptimes { were_running: true, ..Uptimes::default() };
        assert!(unchanged.have_settled(&[&first], now));
    }
}
