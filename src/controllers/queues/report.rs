//! Turns a plan into writes: the Jobs' Admitted conditions, events and the Queues' statuses.
//!
//! Only the first Jobs of a queue are told why they wait, and no message has a figure that changes, so
//! the number of writes does not grow with the length of a queue.

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde_json::json;

use super::demand::HOST_PORT;
use super::plan::{Plan, Usage, Wait};
use super::resource::{Queue, format_amount};
use super::survey::{NOT_SCHEDULED, OVERDUE, QueuedJob, RECLAIMING, RETRY_AFTER, State, Survey};
use crate::client::PatchKind;
use crate::controllers::common::admission::{self, ADMITTED, Grant};
use crate::controllers::job::new_job_condition;
use crate::object::{Map, Value};
use crate::reconcile::{Change, EventType, Object};

/// How many Jobs of a queue get a condition that says why they wait.
const EXPLAINED_JOBS_MAX: usize = 20;
/// The most such conditions that one pass writes.
const EXPLANATIONS_MAX: usize = 64;
/// An admission ends if a pod is not created, or has no node, for this long.
const START_TIMEOUT: SignedDuration = SignedDuration::from_mins(2);
/// The same for a Job of which no pod has a node, if other pods have taken its room.
const NO_ROOM_TIMEOUT: SignedDuration = SignedDuration::from_secs(10);
/// A paused pass is repeated when a pod is bound, or after this time.
const PAUSE_RETRY: SignedDuration = SignedDuration::from_secs(1);

/// A change of a Job's condition, and the event to record if it succeeds.
pub(super) type JobWrite = (Change, Option<Change>);
/// A reason and a message.
type Why = (&'static str, String);

#[derive(Default)]
pub(super) struct Report {
    pub(super) jobs: Vec<JobWrite>,
    pub(super) queues: Vec<Change>,
    /// When to plan again without an event.
    pub(super) next_pass: Option<Timestamp>,
    /// Whether a change of a pod may change the plan.
    pub(super) depends_on_pods: bool,
}

#[derive(Clone, Default)]
struct Tally {
    admitted: usize,
    waiting: usize,
    explained: usize,
    /// The first waiting Job that others do not pass, or else the first.
    next: Option<(usize, Why)>,
    is_next_passed: bool,
}

#[derive(Clone, Copy)]
enum Verdict<'a> {
    Unchanged,
    /// With the nodes to avoid.
    Admit(&'a [usize]),
    PreemptFor(usize),
    Wait(Wait),
    Unplaceable,
}

struct Reporter<'a> {
    survey: &'a Survey,
    now: Timestamp,
    /// The last one is for all queues that do not exist.
    tallies: Vec<Tally>,
    explanations: usize,
    /// Whether the plan has considered the first Jobs of every queue.
    is_complete: bool,
    report: Report,
}

pub(super) fn report(survey: &Survey, plan: &Plan, now: Timestamp) -> Report {
    let mut verdicts = vec![Verdict::Unchanged; survey.jobs.len()];
    plan.unplaceable.iter().for_each(|job| verdicts[*job] = Verdict::Unplaceable);
    plan.admit.iter().for_each(|(job, avoided)| verdicts[*job] = Verdict::Admit(avoided));
    plan.waits.iter().for_each(|(job, wait)| verdicts[*job] = Verdict::Wait(*wait));
    plan.preempt.iter().for_each(|(job, other)| verdicts[*job] = Verdict::PreemptFor(*other));

    let mut reporter = Reporter {
        survey,
        now,
        tallies: vec![Tally::default(); survey.queues.len() + 1],
        explanations: 0,
        is_complete: !plan.is_truncated && !plan.is_paused,
        report: Report::default(),
    };
    if plan.is_truncated {
        reporter.plan_again_at(now);
    } else if plan.is_paused {
        reporter.report.depends_on_pods = true;
        reporter.plan_again_at(now + PAUSE_RETRY);
    }

    for (number, verdict) in verdicts.into_iter().enumerate() {
        reporter.report_job(number, verdict);
    }

    for (index, (queue, usage)) in survey.queues.iter().zip(&plan.usage).enumerate() {
        let status = reporter.status(queue, usage, &reporter.tallies[index]);
        if status != queue.status {
            let body = json!([{"op": "add", "path": "/status", "value": status}]);
            let target = queue.target().sub("status");
            reporter.report.queues.push(Change::Patch { target, kind: PatchKind::Json, body });
        }
    }
    reporter.report
}

impl Reporter<'_> {
    fn plan_again_at(&mut self, at: Timestamp) {
        self.report.next_pass = Some(self.report.next_pass.map_or(at, |other| other.min(at)));
    }

    fn tally(&mut self, job: &QueuedJob) -> &mut Tally {
        &mut self.tallies[job.queue.unwrap_or(self.survey.queues.len())]
    }

    fn report_job(&mut self, number: usize, verdict: Verdict<'_>) {
        let survey = self.survey;
        let job = &survey.jobs[number];
        let queue = admission::queue_of(&job.job).unwrap_or_default();
        let condition = admission::condition(&job.job);
        let is_granted = condition.is_some_and(|it| it.status == "True");

        match (job.state, verdict) {
            (_, Verdict::Admit(avoided)) => {
                self.tally(job).admitted += 1;
                let names: Vec<&str> = avoided.iter().map(|at| survey.nodes[*at].name()).collect();
                let grant =
                    Grant { queue, pods: job.wanted_pods(), avoided_nodes: &names.join(" ") };
                self.grant(job, &grant);
            }
            (_, Verdict::PreemptFor(other)) => {
                let other = admission::queue_of(&survey.jobs[other].job).unwrap_or_default();
                let message = format!("Preempted to return borrowed resources to queue {other}");
                self.requeue(job, &("Preempted", message));
            }
            (State::Admitted, _) => self.check_start(job, matches!(verdict, Verdict::Unplaceable)),
            (State::Lapsed, _) => {
                let message = "The Job's queue has changed, or it needs more pods".to_owned();
                self.requeue(job, &("JobChanged", message));
            }
            (State::Suspended, _) if condition.is_none() => {}
            (State::Suspended, _) => {
                let why = ("Suspended", "The Job is queued again when it is resumed".to_owned());
                if is_granted {
                    self.write(job, None, &why, None);
                } else {
                    self.explain(job, &why);
                }
            }
            (State::BackingOff(until), _) => {
                self.plan_again_at(until);
                let message = condition.and_then(|it| it.message.clone()).unwrap_or_default();
                self.count_waiting(number, &(NOT_SCHEDULED, message), true);
            }
            (State::Waiting, Verdict::Wait(wait)) => self.report_wait(number, wait),
            (State::Waiting, _) if job.queue.is_none() => {
                let message = format!("The queue {queue:?} does not exist");
                self.explain(job, &("QueueNotFound", message));
            }
            (State::Waiting, _) => {
                self.tally(job).waiting += 1;
                if condition.is_some_and(|it| it.reason.as_deref() != Some("Preempted"))
                    && self.is_complete
                {
                    let message = format!("Older Jobs of queue {queue} go first");
                    self.explain(job, &("Queued", message));
                }
            }
        }
    }

    /// Ends the admission of a Job whose pods do not start, so that it does not hold room forever.
    fn check_start(&mut self, job: &QueuedJob, lacks_room: bool) {
        let since = job.pods.unbound_since;
        let is_displaced = lacks_room && job.pods.placed.is_empty();
        let timeout = if is_displaced { NO_ROOM_TIMEOUT } else { START_TIMEOUT };
        let deadline =
            since.filter(|_| job.queue.is_some()).and_then(|it| it.checked_add(timeout).ok());

        if deadline.is_none_or(|deadline| deadline > self.now) {
            self.tally(job).admitted += 1;
            self.shrink_grant(job);
            if let Some(deadline) = deadline {
                self.report.depends_on_pods = true;
                self.plan_again_at(deadline);
            }
        } else if lacks_room {
            let message = "The nodes no longer have room for all of the Job's pods".to_owned();
            self.requeue(job, &("RoomLost", message));
        } else {
            let message = format!(
                "The pods were not all created and scheduled within {} minutes; see the events of the \
                 Job and its pods. The Job is queued again after {} minutes",
                START_TIMEOUT.as_mins(),
                RETRY_AFTER.as_mins()
            );
            self.requeue(job, &(NOT_SCHEDULED, message));
        }
    }

    /// The room that a lower parallelism frees goes to other Jobs, so raising it needs a new admission.
    fn shrink_grant(&mut self, job: &QueuedJob) {
        let pods = job.job.spec.as_ref().and_then(|it| it.parallelism).unwrap_or(1);
        if let Some(grant) = Grant::of(&job.job).filter(|grant| grant.pods > pods) {
            self.grant(job, &Grant { pods, ..grant });
        }
    }

    fn requeue(&mut self, job: &QueuedJob, why: &Why) {
        self.tally(job).waiting += 1;
        let event = Change::event(&*job.job, EventType::Warning, why.0, why.1.clone());
        self.write(job, None, why, Some(event));
    }

    fn count_waiting(&mut self, number: usize, why: &Why, is_passed: bool) {
        let survey = self.survey;
        let tally = self.tally(&survey.jobs[number]);
        tally.waiting += 1;
        if tally.next.is_none() || (tally.is_next_passed && !is_passed) {
            tally.next = Some((number, why.clone()));
            tally.is_next_passed = is_passed;
        }
    }

    fn report_wait(&mut self, number: usize, wait: Wait) {
        let survey = self.survey;
        let job = &survey.jobs[number];
        let why = self.describe(job, wait);
        self.report.depends_on_pods = true;

        let is_passed =
            matches!(wait, Wait::ExceedsLimit(_) | Wait::DoesNotFit | Wait::GuaranteedToOthers(_));
        self.count_waiting(number, &why, is_passed);
        if matches!(wait, Wait::Reclaiming | Wait::Stopping) {
            // No event says that a stopping pod is overdue.
            self.plan_again_at(self.now + OVERDUE);
        }

        // While its pods stop, the condition says why they do.
        let reason = admission::condition(&job.job).and_then(|it| it.reason.as_deref());
        let is_being_preempted = job.pods.are_stopping && reason == Some("Preempted");
        if wait != Wait::Stopping && !is_being_preempted {
            self.explain(job, &why);
        }
    }

    fn describe(&self, job: &QueuedJob, wait: Wait) -> Why {
        let name = |resource: usize| &self.survey.resources[resource];
        let pods = || {
            let requests = job.demand.requests.iter().filter(|(name, _)| *name != "pods");
            let requests = requests.map(|(name, amount)| match name.starts_with(HOST_PORT) {
                true => name.clone(),
                false => format!("{name}={}", format_amount(name, *amount)),
            });
            let count = job.wanted_pods();
            let requests = requests.collect::<Vec<_>>().join(", ");
            let noun = if count == 1 { "pod" } else { "pods" };
            let with = if requests.is_empty() { "" } else { " with " };
            format!("{count} {noun}{with}{requests}")
        };

        match wait {
            Wait::Capacity => ("NoRoom", format!("Waiting for room on the nodes for {}", pods())),
            Wait::Reclaiming => {
                (RECLAIMING, "Waiting for the pods that occupy its room to stop".to_owned())
            }
            Wait::Stopping => ("Stopping", "Waiting for its earlier pods to stop".to_owned()),
            Wait::AtLimit(at) => {
                ("AtLimit", format!("Too little is left of the queue's limit of {}", name(at)))
            }
            Wait::ExceedsLimit(at) => (
                "ExceedsLimit",
                format!("The queue's limit of {} is too low for {}", name(at), pods()),
            ),
            Wait::GuaranteedToOthers(at) => (
                "GuaranteedToOthers",
                format!(
                    "The guarantees of other queues leave too little {} for {}",
                    name(at),
                    pods()
                ),
            ),
            Wait::DoesNotFit => match self.survey.missing_resource(&job.demand) {
                Some(resource) => ("DoesNotFit", format!("No node offers the resource {resource}")),
                None => (
                    "DoesNotFit",
                    format!(
                        "Even without other queued Jobs, the nodes that its selectors and \
                         tolerations allow have no room for {}",
                        pods()
                    ),
                ),
            },
        }
    }

    /// Says on a waiting Job why it waits, if it is among the first or says something else.
    fn explain(&mut self, job: &QueuedJob, why: &Why) {
        let tally = self.tally(job);
        tally.explained += 1;
        let is_needed = match admission::condition(&job.job) {
            Some(it) => it.reason.as_deref() != Some(why.0) || it.message.as_ref() != Some(&why.1),
            None => tally.explained <= EXPLAINED_JOBS_MAX,
        };

        if is_needed && self.explanations < EXPLANATIONS_MAX {
            self.explanations += 1;
            let event = Change::event(&*job.job, EventType::Normal, why.0, why.1.clone());
            self.write(job, None, why, Some(event));
        }
    }

    fn grant(&mut self, job: &QueuedJob, grant: &Grant<'_>) {
        self.write(job, Some(grant), &(ADMITTED, grant.message()), None);
    }

    /// Replaces the Job's admission. Without a `grant`, the Job waits.
    fn write(
        &mut self,
        job: &QueuedJob,
        grant: Option<&Grant<'_>>,
        why: &Why,
        event: Option<Change>,
    ) {
        let job = &*job.job;
        let status = if grant.is_some() { "True" } else { "False" };
        let mut new = new_job_condition(ADMITTED, status, why.0, &why.1, self.now);
        if admission::condition(job).is_some_and(|old| old.status == status) {
            new.last_transition_time = admission::changed_at(job).map(Time);
        }

        let old = job.status.iter().filter_map(|it| it.conditions.as_ref()).flatten();
        let mut conditions: Vec<_> =
            old.filter(|old| !admission::is_of_queue(old)).cloned().collect();
        let record = grant.map(|grant| grant.record(&new));
        conditions.push(new);
        conditions.extend(record);

        let metadata = json!({"uid": job.uid(), "resourceVersion": job.metadata.resource_version});
        let body = json!({"metadata": metadata, "status": {"conditions": conditions}});
        let target = job.target().sub("status");
        self.report.jobs.push((Change::Patch { target, kind: PatchKind::Merge, body }, event));
    }

    fn status(&self, queue: &Queue, usage: &Usage, tally: &Tally) -> Value {
        let share = usage.dominant.map_or(0.0, |(_, share)| share);
        let mut status = json!({
            "observedGeneration": queue.metadata.generation.unwrap_or(0),
            "admittedJobs": tally.admitted,
            "waitingJobs": tally.waiting,
            "sharePercent": (100.0 * share).round() as i64,
        });

        for (field, amounts) in [("usage", &usage.total), ("borrowed", &usage.borrowed)] {
            let used = self.survey.resources.iter().zip(amounts);
            let used = used.filter(|(name, amount)| **amount > 0 && !name.starts_with(HOST_PORT));
            let used: Map = used
                .map(|(name, amount)| (name.clone(), format_amount(name, *amount).into()))
                .collect();
            if !used.is_empty() {
                status[field] = Value::Object(used);
            }
        }

        if let Some((resource, _)) = usage.dominant {
            status["dominantResource"] = self.survey.resources[resource].as_str().into();
        }
        if let Some((job, (reason, message))) = &tally.next {
            status["nextJob"] = self.survey.jobs[*job].job.key().to_string().into();
            status["reason"] = (*reason).into();
            status["message"] = message.as_str().into();
        }
        if let Some(warning) = self.warning(queue) {
            status["warning"] = warning.into();
        }
        status
    }

    fn warning(&self, queue: &Queue) -> Option<String> {
        let guarantee = queue.guarantee();
        let limit = queue.limit();
        let capacity = |name: &String| {
            Some(self.survey.capacity[self.survey.resources.binary_search(name).ok()?])
        };
        if let Some(name) = guarantee.keys().chain(limit.keys()).find(|it| capacity(it).is_none()) {
            return Some(format!("No node offers the resource {name}"));
        }

        guarantee.iter().find_map(|(name, amount)| {
            let bounds =
                [("limit", limit.get(name).copied()), ("cluster's capacity", capacity(name))];
            let (bound, _) =
                bounds.iter().find(|(_, bound)| bound.is_some_and(|it| it < *amount))?;
            Some(format!("The guarantee of {name} is above the {bound}"))
        })
    }
}
