//! Decides whether a scheduled service runs now, and how its last run has ended. Pure functions.
//!
//! A pod's name has the time at which it was due. So a pass whose status was not stored starts no second run.

use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::Pod;

use crate::model::predicates::is_terminal;
use crate::model::stack::kind::Revision;
use crate::model::stack::pods;
use crate::model::stack::schedule::{Run, RunResult, ScheduleStatus, Started};
use crate::object::lifecycle::INTERRUPTED_CONDITION;
use crate::object::schedule::Schedule;
use crate::object::time_zone;
use crate::reconcile::Object;
use crate::stdx::sort::StableSort;

/// How late a run may start, for example after a reboot. A nightly job should not begin in business hours.
const LATENESS_MAX: SignedDuration = SignedDuration::from_hours(1);
/// For how long a pod that cannot start, such as one without its image, holds up the later runs.
const START_TIME_MAX: SignedDuration = SignedDuration::from_mins(5);
/// So many pods of finished runs stay, for their logs.
const FINISHED_PODS_MAX: usize = 3;

/// What the planner sees of one service.
pub(super) struct Facts<'a> {
    /// The name of its Deployment.
    pub name: &'a str,
    pub schedule: &'a str,
    pub time_zone: &'a str,
    pub is_stopped: bool,
    /// The pods of its runs.
    pub pods: &'a [Pod],
    pub now: Timestamp,
}

#[derive(Default)]
pub(super) struct Plan<'a> {
    /// The name of the pod to create.
    pub start: Option<String>,
    pub delete: Vec<&'a Pod>,
}

/// The times of a schedule.
struct Times {
    schedule: Schedule,
    zone: TimeZone,
}

impl Times {
    fn of(facts: &Facts<'_>) -> Option<Self> {
        let schedule = Schedule::parse(facts.schedule).ok()?;
        Some(Self { schedule, zone: time_zone::lookup(facts.time_zone).ok()? })
    }

    fn after(&self, time: Timestamp) -> Option<Timestamp> {
        self.schedule.next(time, &self.zone)
    }
}

/// Returns the steps that are due, and changes the status as if they had been taken.
pub(super) fn plan<'a>(facts: &Facts<'a>, status: &mut ScheduleStatus) -> Plan<'a> {
    let mut plan = Plan { start: None, delete: outdated(facts.pods) };
    follow_run(facts, status, &mut plan);

    // The times that have passed under another schedule, or during a stop, are not made up for.
    if status.schedule != facts.schedule || status.time_zone != facts.time_zone {
        facts.schedule.clone_into(&mut status.schedule);
        facts.time_zone.clone_into(&mut status.time_zone);
        status.next = None;
    }
    let (Some(times), false) = (Times::of(facts), facts.is_stopped) else {
        status.next = None;
        return plan;
    };

    let upcoming = times.after(facts.now);
    match status.next {
        Some(due) if due <= facts.now => plan.start = start_run(facts, &times, due, status),
        // A small step back of the clock must not repeat a run. After a large one, the runs must go on.
        Some(due) if times.after(facts.now + LATENESS_MAX).is_some_and(|limit| due <= limit) => {
            return plan;
        }
        _ => {}
    }
    status.next = upcoming;
    plan
}

fn outdated(all: &[Pod]) -> Vec<&Pod> {
    let mut finished = Vec::from_iter(all.iter().filter(|pod| is_terminal(pod)));
    finished.sort_stable_by_key(|pod| std::cmp::Reverse(pod.name().to_owned()));
    finished.into_iter().skip(FINISHED_PODS_MAX).filter(|pod| !pod.is_deleting()).collect()
}

/// Records the result of the run in progress, if it has one.
fn follow_run<'a>(facts: &Facts<'a>, status: &mut ScheduleStatus, plan: &mut Plan<'a>) {
    let Some(started) = &status.running else { return };
    let Some(pod) = facts.pods.iter().find(|pod| pod.name() == started.pod) else {
        return end_run(status, RunResult::Failed, "its pod was deleted before it had ended");
    };

    let is_overdue = facts.now.duration_since(started.time) > START_TIME_MAX;
    match (pods::phase(pod), pods::problem(pod)) {
        // A program that exits with 0 when it is told to stop has not done its work.
        _ if pod.is_deleting() && !facts.is_stopped => {
            end_run(status, RunResult::Failed, "its pod was deleted before it had ended");
        }
        ("Succeeded", _) if pods::is_true(pod, INTERRUPTED_CONDITION) => {
            end_run(status, RunResult::Failed, "its container was stopped before it had ended");
        }
        ("Succeeded", _) => end_run(status, RunResult::Succeeded, ""),
        ("Failed", problem) => end_run(status, RunResult::Failed, &problem.unwrap_or_default()),
        _ if facts.is_stopped => {
            plan.delete.push(pod);
            end_run(status, RunResult::Stopped, "");
        }
        ("Pending", Some(problem)) if is_overdue => {
            plan.delete.push(pod);
            end_run(status, RunResult::Failed, &problem);
        }
        _ => {}
    }
}

pub(super) fn end_run(status: &mut ScheduleStatus, result: RunResult, reason: &str) {
    let reason = reason.chars().take(Revision::MESSAGE_LENGTH_MAX).collect();
    if let Some(Started { time, .. }) = status.running.take() {
        status.last = Some(Run { time, result, reason });
    }
}

/// Returns the name of the pod to create for a run that is due, or records that the run is missed.
fn start_run(
    facts: &Facts<'_>,
    times: &Times,
    due: Timestamp,
    status: &mut ScheduleStatus,
) -> Option<String> {
    let name = format!("{}-{}", facts.name, due.as_second());
    let earliest = facts.now - LATENESS_MAX;
    let is_in_time = due >= earliest || times.after(earliest).is_some_and(|time| time <= facts.now);
    let exists = facts.pods.iter().any(|pod| pod.name() == name);

    // A pod that is being deleted may still run, so only its end lets another one start.
    let obstacle = match facts.pods.iter().all(is_terminal) {
        _ if exists => None,
        false => Some("the run before it had not ended"),
        true if !is_in_time => Some("the cluster was not running then"),
        true => None,
    };
    if let Some(reason) = obstacle {
        status.last = Some(Run { time: due, result: RunResult::Missed, reason: reason.to_owned() });
        return None;
    }

    status.running = Some(Started { pod: name.clone(), time: facts.now });
    (!exists).then_some(name)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// A service with its pods, whose plans are carried out.
    struct Service {
        schedule: &'static str,
        is_stopped: bool,
        pods: Vec<Pod>,
        status: ScheduleStatus,
    }

    fn at(time: &str) -> Timestamp {
        format!("2027-01-{time}Z").parse().unwrap()
    }

    impl Service {
        /// It runs at 02:00 UTC, and was deployed at noon of the first day.
        fn nightly() -> Self {
            let status = ScheduleStatus::default();
            let mut service =
                Self { schedule: "0 3 * * *", is_stopped: false, pods: vec![], status };
            assert!(!service.starts_at("01T12:00:00"));
            service
        }

        fn starts_at(&mut self, time: &str) -> bool {
            let pods = self.pods.clone();
            let facts = Facts {
                name: "report",
                schedule: self.schedule,
                time_zone: "Europe/Berlin",
                is_stopped: self.is_stopped,
                pods: &pods,
                now: at(time),
            };
            let plan = plan(&facts, &mut self.status);

            self.pods.retain(|pod| !plan.delete.contains(&pod));
            let Some(name) = plan.start else { return false };
            let pod = json!({"metadata": {"name": name}, "status": {"phase": "Running"}});
            self.pods.push(serde_json::from_value(pod).unwrap());
            true
        }

        fn set_state(&mut self, phase: &str, state: serde_json::Value) {
            let container = json!({"name": "report", "image": "", "imageID": "", "ready": false,
                "restartCount": 0, "state": state});
            let status = json!({"phase": phase, "containerStatuses": [container]});
            self.pods.last_mut().unwrap().status = serde_json::from_value(status).unwrap();
        }

        fn exit(&mut self, code: i32) {
            let phase = if code == 0 { "Succeeded" } else { "Failed" };
            self.set_state(phase, json!({"terminated": {"exitCode": code}}));
        }

        fn failure(&self) -> Option<String> {
            self.status.failure().map(ToString::to_string)
        }
    }

    #[test]
    fn a_failure_stands_until_a_run_succeeds() {
        let mut service = Service::nightly();
        assert!(!service.starts_at("02T01:59:59"));
        assert!(service.starts_at("02T02:00:00"));

        service.exit(3);
        assert!(service.starts_at("03T02:00:00"));
        let failure = "the run of 2027-01-02T02:00:00Z failed: exited with code 3";
        assert_eq!(service.failure().as_deref(), Some(failure));

        service.exit(0);
        assert!(!service.starts_at("03T02:01:00"));
        assert_eq!(service.failure(), None);
        assert_eq!(service.status.next, Some(at("04T02:00:00")));
    }

    #[test]
    fn an_interrupted_run_fails_whatever_its_exit_code() {
        let mut service = Service::nightly();
        assert!(service.starts_at("02T02:00:00"));

        service.exit(0);
        let conditions = json!([{"type": INTERRUPTED_CONDITION, "status": "True"}]);
        let status = service.pods[0].status.as_mut().unwrap();
        status.conditions = serde_json::from_value(conditions).unwrap();

        assert!(!service.starts_at("02T02:01:00"));
        assert!(service.failure().unwrap().ends_with("was stopped before it had ended"));
    }

    #[test]
    fn runs_do_not_overlap() {
        let mut service = Service::nightly();
        assert!(service.starts_at("02T02:00:00"));
        assert!(!service.starts_at("03T02:00:00"));
        assert!(service.failure().unwrap().ends_with("missed: the run before it had not ended"));
    }

    #[test]
    fn a_run_starts_up_to_an_hour_late_and_is_then_missed() {
        assert!(Service::nightly().starts_at("02T02:59:00"));
        assert!(Service::nightly().starts_at("09T02:30:00"));

        let mut service = Service::nightly();
        assert!(!service.starts_at("02T03:01:00"));
        assert!(service.failure().unwrap().ends_with("missed: the cluster was not running then"));
    }

    #[test]
    fn neither_a_lost_status_nor_a_step_of_the_clock_repeats_a_run() {
        let mut service = Service::nightly();
        let stored = service.status.clone();
        assert!(service.starts_at("02T02:00:00"));
        service.exit(0);

        service.status = stored;
        for time in ["02T02:00:01", "02T01:59:00", "02T02:00:00"] {
            assert!(!service.starts_at(time), "{time}");
        }
        assert_eq!(service.status.last.unwrap().result, RunResult::Succeeded);
    }

    #[test]
    fn the_runs_go_on_after_a_clock_that_was_far_ahead() {
        let mut service = Service::nightly();
        assert!(!service.starts_at("20T12:00:00"));
        assert!(!service.starts_at("01T13:00:00"));
        assert!(service.starts_at("02T02:00:00"));
    }

    #[test]
    fn a_stop_ends_the_run_and_misses_nothing() {
        let mut service = Service::nightly();
        assert!(service.starts_at("02T02:00:00"));

        service.is_stopped = true;
        assert!(!service.starts_at("03T02:00:00"));
        assert_eq!(service.pods, []);

        service.is_stopped = false;
        assert!(!service.starts_at("04T02:10:00"));
        assert_eq!(service.failure(), None);
        assert!(service.starts_at("05T02:00:00"));
    }

    #[test]
    fn a_new_schedule_counts_from_now() {
        let mut service = Service::nightly();
        service.schedule = "0 14 * * *";
        assert!(!service.starts_at("01T13:30:00"));
        assert_eq!(service.status.next, Some(at("02T13:00:00")));
    }

    #[test]
    fn a_run_that_cannot_start_fails_and_makes_way() {
        let mut service = Service::nightly();
        assert!(service.starts_at("02T02:00:00"));
        service.set_state("Pending", json!({"waiting": {"reason": "ErrImagePull"}}));

        assert!(!service.starts_at("02T02:06:00"));
        assert!(service.failure().unwrap().contains("cannot get the image"));
        assert!(service.starts_at("03T02:00:00"));
    }

    #[test]
    fn only_the_pods_of_the_latest_runs_stay() {
        let mut service = Service::nightly();
        for day in 2..9 {
            assert!(service.starts_at(&format!("0{day}T02:00:00")));
            service.exit(0);
        }

        service.starts_at("08T03:00:00");
        let names = ["06", "07", "08"].map(|day| at(&format!("{day}T02:00:00")).as_second());
        let kept = Vec::from_iter(service.pods.iter().map(|pod| pod.name().to_owned()));
        assert_eq!(kept, names.map(|second| format!("report-{second}")));
    }
}
