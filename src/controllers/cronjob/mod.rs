//! CronJobs: a Job at each time of a schedule.
//!
//! Why a Job's name is made of its time: two controllers, or one that died between creating and
//! writing the status, make the same Job once (upstream's `cronjob_controllerv2.go`).

mod schedule;

use std::cmp::Reverse;
use std::sync::Arc;

use async_trait::async_trait;
use jiff::Timestamp;
use jiff::tz::TimeZone;
use k8s_openapi::api::batch::v1::{CronJob, CronJobSpec, CronJobStatus, Job};
use k8s_openapi::api::core::v1::ObjectReference;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};

use super::common::pods::namespace_is_ending;
use crate::client::{DeleteOptions, Propagation};
use crate::object::schedule::Schedule;
use crate::object::status::Result;
use crate::object::{Status, meta};
use crate::reconcile::change::{Pass, reference_to};
use crate::reconcile::driver::{Action, Controller};
use crate::reconcile::informer::{Followed, Informer, Informers, Subscription};
use crate::reconcile::queue::Queue;
use crate::reconcile::{Change, EventType, Object, ObjectKey};
use crate::stdx::clock::SharedClock;
use schedule::Plan;

/// The annotation with the time that a Job is for.
const SCHEDULED_AT: &str = "batch.kubernetes.io/cronjob-scheduled-timestamp";

/// The controller.
pub struct CronJobs {
    crons: Informer<CronJob>,
    jobs: Informer<Job>,
    clock: SharedClock,
}

/// "Complete" or "Failed"; `None` while it runs.
fn end(job: &Job) -> Option<&str> {
    let mut conditions = job.status.as_ref()?.conditions.iter().flatten();
    let ended =
        conditions.find(|it| matches!(&*it.type_, "Complete" | "Failed") && it.status == "True")?;
    Some(&ended.type_)
}

fn plan(cron: &CronJob) -> std::result::Result<Plan<'_>, (&'static str, String)> {
    let text = cron.spec.schedule.as_str();
    let zone = match cron.spec.time_zone.as_deref() {
        None => TimeZone::UTC,
        Some(name) => TimeZone::get(name)
            .map_err(|error| ("UnknownTimeZone", format!("invalid timeZone: {name:?}: {error}")))?,
    };
    let schedule = Schedule::parse(text).map_err(|error| {
        ("UnparseableSchedule", format!("unparseable schedule: {text:?} : {error}"))
    })?;
    Ok(Plan { cron, schedule, zone })
}

/// The Job of a time.
fn job_for(cron: &CronJob, spec: &CronJobSpec, at: Timestamp, zone: &TimeZone) -> Job {
    let template = spec.job_template.clone();
    let given = template.metadata.unwrap_or_default();
    let local = at.to_zoned(zone.clone());
    let stamp = match local.offset().seconds() {
        0 => local.strftime("%Y-%m-%dT%H:%M:%SZ"),
        _ => local.strftime("%Y-%m-%dT%H:%M:%S%:z"),
    };
    let mut annotations = given.annotations.unwrap_or_default();
    annotations.insert(SCHEDULED_AT.to_owned(), stamp.to_string());
    Job {
        metadata: ObjectMeta {
            name: Some(format!("{}-{}", cron.name(), at.as_second().div_euclid(60))),
            namespace: cron.metadata.namespace.clone(),
            labels: given.labels,
            annotations: Some(annotations),
            owner_references: Some(vec![cron.owner_reference()]),
            ..ObjectMeta::default()
        },
        spec: template.spec,
        status: None,
    }
}

/// One pass over one CronJob, with the status as it becomes.
struct Turn<'a> {
    pass: &'a Pass,
    cron: &'a CronJob,
    status: CronJobStatus,
}

impl Turn<'_> {
    fn tell(&self, kind: EventType, reason: &str, message: String) {
        self.pass.event(self.cron, kind, reason, message);
    }

    fn active(&mut self) -> &mut Vec<ObjectReference> {
        self.status.active.get_or_insert_default()
    }

    fn is_active(&self, uid: &str) -> bool {
        self.status.active.iter().flatten().any(|job| job.uid.as_deref() == Some(uid))
    }

    fn forget(&mut self, uid: &str) {
        self.active().retain(|job| job.uid.as_deref() != Some(uid));
    }

    async fn delete(&mut self, job: &Job) -> Result<()> {
        let options = DeleteOptions {
            propagation: Some(Propagation::Background),
            uid: Some(job.uid().to_owned()),
            ..DeleteOptions::default()
        };
        match self.pass.apply(Change::Delete { target: job.target(), options }).await {
            Ok(_) => {
                self.forget(job.uid());
                let text = format!("Deleted job {}", job.name());
                self.tell(EventType::Normal, "SuccessfulDelete", text);
                Ok(())
            }
            Err(status) => {
                let text = format!("Deleted job: {status}");
                self.tell(EventType::Warning, "FailedDelete", text);
                Err(status)
            }
        }
    }

    /// Deletes the oldest finished Jobs beyond the limits.
    async fn clean(&mut self, spec: &CronJobSpec, jobs: &[Arc<Job>]) -> Result<()> {
        for (kind, limit) in [
            ("Complete", spec.successful_jobs_history_limit),
            ("Failed", spec.failed_jobs_history_limit),
        ] {
            let Some(limit) = limit else { continue };
            let mut ended: Vec<&Arc<Job>> =
                jobs.iter().filter(|job| end(job) == Some(kind) && !job.is_deleting()).collect();
            // The newest first; those that never started count as newest.
            ended.sort_by_key(|job| {
                let start = job.status.as_ref().and_then(|status| status.start_time.as_ref());
                Reverse((start.map_or(Timestamp::MAX, |time| time.0), job.name().to_owned()))
            });
            for job in ended.into_iter().skip(usize::try_from(limit).unwrap_or(0)) {
                self.delete(job).await?;
            }
        }
        Ok(())
    }

    /// Takes notice of Jobs that ended, and of those that are gone.
    async fn follow(&mut self, jobs: &[Arc<Job>]) -> Result<()> {
        for job in jobs {
            let known = self.is_active(job.uid());
            let Some(condition) = end(job) else {
                if !known {
                    let text = "Saw a job that the controller did not create or forgot";
                    let text = format!("{text}: {}", job.name());
                    self.tell(EventType::Warning, "UnexpectedJob", text);
                }
                continue;
            };
            if known {
                self.forget(job.uid());
                let name = job.name();
                let text = format!("Saw completed job: {name}, condition: {condition}");
                self.tell(EventType::Normal, "SawCompletedJob", text);
            }
            let done = job.status.as_ref().and_then(|status| status.completion_time.clone());
            if let Some(done) = done.filter(|_| condition == "Complete")
                && self.status.last_successful_time.as_ref().is_none_or(|last| done.0 > last.0)
            {
                self.status.last_successful_time = Some(done);
            }
        }
        for active in self.status.active.clone().unwrap_or_default() {
            let uid = active.uid.as_deref().unwrap_or("");
            if jobs.iter().any(|job| job.uid() == uid) {
                continue;
            }
            let name = active.name.as_deref().unwrap_or("");
            let target = crate::client::Target::object(&Job::gvr(), self.cron.namespace(), name);
            match self.pass.client().get(&target).await {
                Err(status) if status.is_not_found() => {
                    let text = format!("Active job went missing: {name}");
                    self.tell(EventType::Normal, "MissingJob", text);
                    self.forget(uid);
                }
                other => drop(other?),
            }
        }
        Ok(())
    }

    /// Starts the Job of `at` if nothing speaks against it.
    async fn start(
        &mut self,
        spec: &CronJobSpec,
        jobs: &[Arc<Job>],
        at: Timestamp,
        now: Timestamp,
        zone: &TimeZone,
    ) -> Result<()> {
        let late = spec
            .starting_deadline_seconds
            .is_some_and(|seconds| now.duration_since(at).as_secs() > seconds);
        if late {
            let time = at.strftime("%a, %d %b %Y %H:%M:%S +0000");
            let text = format!("Missed scheduled time to start a job: {time}");
            self.tell(EventType::Warning, "MissSchedule", text);
            return Ok(());
        }
        let job = job_for(self.cron, spec, at, zone);
        let named = |it: &ObjectReference| it.name.as_deref() == Some(job.name());
        let last = self.status.last_schedule_time.as_ref().map(|time| time.0);
        if self.status.active.iter().flatten().any(named) || last == Some(at) {
            return Ok(());
        }
        let running = self.status.active.clone().unwrap_or_default();
        match spec.concurrency_policy.as_deref() {
            Some("Forbid") if !running.is_empty() => {
                let text = "Not starting job because prior execution is running and concurrency \
                            policy is Forbid";
                self.tell(EventType::Normal, "JobAlreadyActive", text.to_owned());
                return Ok(());
            }
            Some("Replace") => {
                for old in running {
                    let uid = old.uid.unwrap_or_default();
                    match jobs.iter().find(|job| job.uid() == uid) {
                        Some(job) => self.delete(job).await?,
                        None => self.forget(&uid),
                    }
                }
            }
            _ => {}
        }
        self.create(&job, at).await
    }

    async fn create(&mut self, job: &Job, at: Timestamp) -> Result<()> {
        let made = match self.pass.apply(Change::create(job)).await {
            Ok(made) => {
                let text = format!("Created job {}", meta::name(&made));
                self.tell(EventType::Normal, "SuccessfulCreate", text);
                made
            }
            // A pass before this one made it and died before it could say so.
            Err(status) if status.is_already_exists() => {
                self.pass.client().get(&job.target()).await?
            }
            Err(status) => {
                if !namespace_is_ending(&status) {
                    let text = format!("Error creating job: {status}");
                    self.tell(EventType::Warning, "FailedCreate", text);
                }
                return Err(status);
            }
        };
        let made = Job::from_value(made).map_err(Status::internal)?;
        let ours = made.controller().is_some_and(|owner| owner.uid == self.cron.uid());
        if ours && !self.is_active(made.uid()) {
            if end(&made).is_none() {
                self.active().push(reference_to(&made));
            }
            self.status.last_schedule_time = Some(Time(at));
        }
        Ok(())
    }
}

impl CronJobs {
    /// Over shared informers.
    pub fn new(informers: &Informers, clock: SharedClock) -> Self {
        Self { crons: informers.of(), jobs: informers.of(), clock }
    }

    async fn run(
        &self,
        turn: &mut Turn<'_>,
        spec: &CronJobSpec,
        jobs: &[Arc<Job>],
    ) -> Result<Action> {
        turn.clean(spec, jobs).await?;
        turn.follow(jobs).await?;
        if turn.cron.is_deleting() || spec.suspend == Some(true) {
            return Ok(Action::Await);
        }
        if spec.schedule.contains("TZ") {
            let text = format!(
                "CRON_TZ or TZ used in schedule {:?} is not officially supported, see \
                 https://kubernetes.io/docs/concepts/workloads/controllers/cron-jobs/ for more \
                 details",
                spec.schedule
            );
            turn.tell(EventType::Warning, "UnsupportedSchedule", text);
        }
        let plan = match plan(turn.cron) {
            Ok(plan) => plan,
            Err((reason, text)) => {
                turn.tell(EventType::Warning, reason, text);
                return Ok(Action::Await);
            }
        };
        let now = self.clock.now();
        match plan.due(now) {
            Ok(None) => {}
            Ok(Some((at, many))) => {
                if many {
                    let text = "too many missed start times. Set or decrease \
                                .spec.startingDeadlineSeconds or check clock skew";
                    turn.tell(EventType::Warning, "TooManyMissedTimes", text.to_owned());
                }
                turn.start(spec, jobs, at, now, &plan.zone).await?;
            }
            Err(error) => {
                let text = format!("invalid schedule: {} : {error}", spec.schedule);
                turn.tell(EventType::Warning, "InvalidSchedule", text);
                return Ok(Action::Await);
            }
        }
        Ok(plan.wait(now).map_or(Action::Await, Action::After))
    }
}

#[async_trait]
impl Controller for CronJobs {
    fn name(&self) -> &'static str {
        "cronjob"
    }

    fn reads(&self) -> Vec<Arc<dyn Followed>> {
        vec![Arc::new(self.crons.clone()), Arc::new(self.jobs.clone())]
    }

    fn keys(&self) -> Vec<ObjectKey> {
        self.crons.keys()
    }

    fn watch(&self, queue: &Queue<ObjectKey>) -> Vec<Subscription> {
        let (own, clock) = (queue.clone(), self.clock.clone());
        let crons = self.crons.subscribe(move |notice| {
            let Some(cron) = notice.newest() else { return };
            let times = |cron: &CronJob| (cron.spec.schedule.clone(), cron.spec.time_zone.clone());
            // A new schedule starts with its next time, not with one that it would have had.
            let changed = notice.old.is_some_and(|old| times(old) != times(cron));
            let wait = plan(cron).ok().and_then(|plan| plan.wait(clock.now()));
            match wait.filter(|_| changed && notice.new.is_some()) {
                Some(wait) => own.add_after(cron.key(), wait),
                None => own.add(cron.key()),
            }
        });
        let queue = queue.clone();
        let jobs = self.jobs.subscribe(move |notice| {
            for job in notice.both() {
                if let Some(owner) = job.controller().filter(|owner| owner.kind == "CronJob") {
                    queue.add(ObjectKey::new(job.namespace(), owner.name.as_str()));
                }
            }
        });
        vec![crons, jobs]
    }

    async fn reconcile(&self, key: &ObjectKey, pass: &Pass) -> Result<Action> {
        let Some(cron) = self.crons.at(key) else { return Ok(Action::Await) };
        let jobs = self.jobs.owned_by(cron.uid());
        let before = cron.status.clone().unwrap_or_default();
        let mut turn = Turn { pass, cron: &cron, status: before.clone() };
        let end = self.run(&mut turn, &cron.spec, &jobs).await;
        let mut status = turn.status;
        status.active = status.active.filter(|active| !active.is_empty());
        if status != before {
            let changed = CronJob { status: Some(status), ..(*cron).clone() };
            match pass.apply(Change::update_status(&changed)).await {
                Err(status) if status.is_not_found() => return Ok(Action::Await),
                other => other?,
            };
        }
        end
    }
}
