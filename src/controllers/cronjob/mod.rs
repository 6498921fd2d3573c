//! The CronJob controller: creates a Job at each scheduled time.
//!
//! A Job's name is derived from its scheduled time, so it is created only once even if the controller
//! crashes before it writes the status (upstream's `cronjob_controllerv2.go`).

mod schedule;

use std::cmp::Reverse;
use std::sync::Arc;

use jiff::Timestamp;
use jiff::tz::TimeZone;
use k8s_openapi::api::batch::v1::{CronJob, CronJobSpec, CronJobStatus, Job};
use k8s_openapi::api::core::v1::{Namespace, ObjectReference};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};

use super::common::workload::{LocalWorkload, WorkloadController};
use crate::client::{DeleteOptions, Propagation, Target};
use crate::model::cluster_time_zone;
use crate::object::status::Result;
use crate::object::well_known::SYSTEM_NAMESPACE;
use crate::object::{Status, meta};
use crate::reconcile::change::{Pass, reference_to};
use crate::reconcile::driver::Action;
use crate::reconcile::errors::is_namespace_terminating;
use crate::reconcile::informer::{CacheSync, Informer, Informers, Subscription};
use crate::reconcile::queue::Queue;
use crate::reconcile::{Change, EventType, Object, ObjectKey};
use crate::stdx::clock::SharedClock;
use crate::stdx::sort::StableSort;
use schedule::{CronSchedule, DueRun};

/// The Job annotation with its scheduled time.
const SCHEDULED_AT: &str = "batch.kubernetes.io/cronjob-scheduled-timestamp";

/// The CronJob controller.
pub struct CronJobController {
    crons: Informer<CronJob>,
    jobs: Informer<Job>,
    /// `kube-system` has the cluster's time zone.
    namespaces: Informer<Namespace>,
    clock: SharedClock,
}

/// The Job's terminal condition, "Complete" or "Failed"; `None` while it is running.
fn finished_condition(job: &Job) -> Option<&str> {
    let mut conditions = job.status.as_ref()?.conditions.iter().flatten();
    let finished =
        conditions.find(|it| matches!(&*it.type_, "Complete" | "Failed") && it.status == "True")?;
    Some(&finished.type_)
}

/// Builds the Job for a scheduled time.
fn build_scheduled_job(cron: &CronJob, spec: &CronJobSpec, at: Timestamp, zone: &TimeZone) -> Job {
    let template = spec.job_template.clone();
    let given = template.metadata.unwrap_or_default();

    let local = at.to_zoned(zone.clone());
    let timestamp = match local.offset().seconds() {
        0 => local.strftime("%Y-%m-%dT%H:%M:%SZ"),
        _ => local.strftime("%Y-%m-%dT%H:%M:%S%:z"),
    };
    let mut annotations = given.annotations.unwrap_or_default();
    annotations.insert(SCHEDULED_AT.to_owned(), timestamp.to_string());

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

/// The state of one reconcile of a CronJob, including the status that it will write.
struct CronJobSync<'a> {
    pass: &'a Pass,
    cron: &'a CronJob,
    status: CronJobStatus,
}

impl CronJobSync<'_> {
    fn record_event(&self, kind: EventType, reason: &str, message: String) {
        self.pass.event(self.cron, kind, reason, message);
    }

    fn active_job_refs(&mut self) -> &mut Vec<ObjectReference> {
        self.status.active.get_or_insert_default()
    }

    fn is_active(&self, uid: &str) -> bool {
        self.status.active.iter().flatten().any(|job| job.uid.as_deref() == Some(uid))
    }

    fn remove_active_job(&mut self, uid: &str) {
        self.active_job_refs().retain(|job| job.uid.as_deref() != Some(uid));
    }

    async fn delete_job(&mut self, job: &Job) -> Result<()> {
        let options = DeleteOptions {
            propagation: Some(Propagation::Background),
            uid: Some(job.uid().to_owned()),
            ..DeleteOptions::default()
        };

        match self.pass.apply(Change::Delete { target: job.target(), options }).await {
            Ok(_) => {
                self.remove_active_job(job.uid());
                let text = format!("Deleted job {}", job.name());
                self.record_event(EventType::Normal, "SuccessfulDelete", text);
                Ok(())
            }
            Err(status) => {
                let text = format!("Deleted job: {status}");
                self.record_event(EventType::Warning, "FailedDelete", text);
                Err(status)
            }
        }
    }

    /// Deletes the oldest finished Jobs that exceed the history limits.
    async fn enforce_history_limits(
        &mut self,
        spec: &CronJobSpec,
        jobs: &[Arc<Job>],
    ) -> Result<()> {
        for (kind, limit) in [
            ("Complete", spec.successful_jobs_history_limit),
            ("Failed", spec.failed_jobs_history_limit),
        ] {
            let Some(limit) = limit else { continue };

            let mut finished: Vec<&Arc<Job>> = jobs
                .iter()
                .filter(|job| finished_condition(job) == Some(kind) && !job.is_deleting())
                .collect();
            // Newest first; Jobs that never started sort as newest.
            finished.sort_stable_by_key(|job| {
                let start = job.status.as_ref().and_then(|status| status.start_time.as_ref());
                Reverse((start.map_or(Timestamp::MAX, |time| time.0), job.name().to_owned()))
            });

            for job in finished.into_iter().skip(usize::try_from(limit).unwrap_or(0)) {
                self.delete_job(job).await?;
            }
        }
        Ok(())
    }

    /// Removes finished and missing Jobs from `status.active`.
    async fn prune_active_jobs(&mut self, jobs: &[Arc<Job>]) -> Result<()> {
        for job in jobs {
            let known = self.is_active(job.uid());
            let Some(condition) = finished_condition(job) else {
                if !known {
                    let text = "Saw a job that the controller did not create or forgot";
                    let text = format!("{text}: {}", job.name());
                    self.record_event(EventType::Warning, "UnexpectedJob", text);
                }
                continue;
            };

            if known {
                self.remove_active_job(job.uid());
                let name = job.name();
                let text = format!("Saw completed job: {name}, condition: {condition}");
                self.record_event(EventType::Normal, "SawCompletedJob", text);
            }

            let done = job.status.as_ref().and_then(|status| status.completion_time.clone());
            if let Some(done) = done.filter(|_| condition == "Complete")
                && self.status.last_successful_time.as_ref().is_none_or(|last| done.0 > last.0)
            {
                self.status.last_successful_time = Some(done);
            }
        }

        // The cache may not have a new Job yet, so the API decides whether it is missing.
        for active in self.status.active.clone().unwrap_or_default() {
            let uid = active.uid.as_deref().unwrap_or("");
            if jobs.iter().any(|job| job.uid() == uid) {
                continue;
            }

            let name = active.name.as_deref().unwrap_or("");
            let target = Target::object(&Job::gvr(), self.cron.namespace(), name);
            match self.pass.client().get(&target).await {
                Err(status) if status.is_not_found() => {
                    let text = format!("Active job went missing: {name}");
                    self.record_event(EventType::Normal, "MissingJob", text);
                    self.remove_active_job(uid);
                }
                other => drop(other?),
            }
        }
        Ok(())
    }

    /// Creates the Job for time `at`, subject to the starting deadline and the concurrency policy.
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
            self.record_event(EventType::Warning, "MissSchedule", text);
            return Ok(());
        }

        let job = build_scheduled_job(self.cron, spec, at, zone);
        let named = |it: &ObjectReference| it.name.as_deref() == Some(job.name());
        let last = self.status.last_schedule_time.as_ref().map(|time| time.0);
        if self.status.active.iter().flatten().any(named) || last == Some(at) {
            tracing::debug!(job = job.name(), "skipping a run that has already started");
            return Ok(());
        }

        let running = self.status.active.clone().unwrap_or_default();
        match spec.concurrency_policy.as_deref() {
            Some("Forbid") if !running.is_empty() => {
                let text = "Not starting job because prior execution is running and concurrency \
                            policy is Forbid";
                self.record_event(EventType::Normal, "JobAlreadyActive", text.to_owned());
                return Ok(());
            }
            Some("Replace") => {
                for old in running {
                    let uid = old.uid.unwrap_or_default();
                    match jobs.iter().find(|job| job.uid() == uid) {
                        Some(job) => self.delete_job(job).await?,
                        None => self.remove_active_job(&uid),
                    }
                }
            }
            _ => {}
        }

        self.create_job(&job, at).await
    }

    async fn create_job(&mut self, job: &Job, at: Timestamp) -> Result<()> {
        let created = match self.pass.apply(Change::create(job)).await {
            Ok(created) => {
                let text = format!("Created job {}", meta::name(&created));
                self.record_event(EventType::Normal, "SuccessfulCreate", text);
                created
            }
            // An earlier reconcile created the Job but did not record it in the status.
            Err(status) if status.is_already_exists() => {
                self.pass.client().get(&job.target()).await?
            }
            Err(status) => {
                if !is_namespace_terminating(&status) {
                    let text = format!("Error creating job: {status}");
                    self.record_event(EventType::Warning, "FailedCreate", text);
                }
                return Err(status);
            }
        };

        let created = Job::from_value(created).map_err(Status::internal)?;
        let ours = created.controller().is_some_and(|owner| owner.uid == self.cron.uid());
        if ours && !self.is_active(created.uid()) {
            if finished_condition(&created).is_none() {
                self.active_job_refs().push(reference_to(&created));
            }
            self.status.last_schedule_time = Some(Time(at));
        }
        Ok(())
    }
}

/// Queues a CronJob whose schedule or time zone has changed. It waits for its next scheduled time, so that no
/// Job starts for a past time of the new schedule.
fn enqueue_at_next_run(
    queue: &Queue<ObjectKey>,
    cron: &CronJob,
    cluster_zone: &str,
    now: Timestamp,
) {
    match CronSchedule::parse(cron, cluster_zone).ok().and_then(|schedule| schedule.wait(now)) {
        Some(wait) => queue.add_after(cron.key(), wait),
        None => queue.add(cron.key()),
    }
}

impl CronJobController {
    pub fn new(informers: &Informers, clock: SharedClock) -> Self {
        Self { crons: informers.of(), jobs: informers.of(), namespaces: informers.of(), clock }
    }

    /// After the cluster's time zone has changed, reschedules the CronJobs that use it.
    fn watch_time_zone(&self, queue: &Queue<ObjectKey>) -> Subscription {
        let queue = queue.clone();
        let crons = self.crons.clone();
        let clock = self.clock.clone();

        self.namespaces.subscribe_to_changes(move |event| {
            let (Some(old), Some(new)) = (event.old, event.new) else { return };
            let zone = cluster_time_zone::named_by(new);
            if new.name() != SYSTEM_NAMESPACE || cluster_time_zone::named_by(old) == zone {
                return;
            }

            for cron in crons.list("").iter().filter(|cron| cron.spec.time_zone.is_none()) {
                enqueue_at_next_run(&queue, cron, zone, clock.now());
            }
        })
    }

    async fn run(
        &self,
        sync: &mut CronJobSync<'_>,
        spec: &CronJobSpec,
        jobs: &[Arc<Job>],
    ) -> Result<Action> {
        sync.enforce_history_limits(spec, jobs).await?;
        sync.prune_active_jobs(jobs).await?;
        if sync.cron.is_deleting() || spec.suspend == Some(true) {
            tracing::debug!("starting no Job: the CronJob is suspended or being deleted");
            return Ok(Action::Await);
        }

        if spec.schedule.contains("TZ") {
            let text = format!(
                "CRON_TZ or TZ used in schedule {:?} is not officially supported, see \
                 https://kubernetes.io/docs/concepts/workloads/controllers/cron-jobs/ for more \
                 details",
                spec.schedule
            );
            sync.record_event(EventType::Warning, "UnsupportedSchedule", text);
        }

        let cluster_zone = cluster_time_zone::current(&self.namespaces);
        let schedule = match CronSchedule::parse(sync.cron, &cluster_zone) {
            Ok(schedule) => schedule,
            Err(error) => {
                sync.record_event(EventType::Warning, error.reason(), error.to_string());
                return Ok(Action::Await);
            }
        };

        let now = self.clock.now();
        match schedule.latest_due_time(now) {
            Ok(None) => {}
            Ok(Some(DueRun { at, too_many_missed })) => {
                if too_many_missed {
                    let text = "too many missed start times. Set or decrease \
                                .spec.startingDeadlineSeconds or check clock skew";
                    sync.record_event(EventType::Warning, "TooManyMissedTimes", text.to_owned());
                }
                tracing::debug!(scheduled = %at, "a run of the CronJob is due");
                sync.start(spec, jobs, at, now, &schedule.zone).await?;
            }
            Err(error) => {
                let text = format!("invalid schedule: {} : {error}", spec.schedule);
                sync.record_event(EventType::Warning, "InvalidSchedule", text);
                return Ok(Action::Await);
            }
        }

        Ok(schedule.wait(now).map_or(Action::Await, Action::After))
    }
}

impl WorkloadController for CronJobController {
    type Workload = CronJob;

    const NAME: &'static str = "cronjob";

    fn workloads(&self) -> &Informer<CronJob> {
        &self.crons
    }

    fn reads(&self) -> Vec<Arc<dyn CacheSync>> {
        vec![
            Arc::new(self.crons.clone()),
            Arc::new(self.jobs.clone()),
            Arc::new(self.namespaces.clone()),
        ]
    }

    fn watch(&self, queue: &Queue<ObjectKey>) -> Vec<Subscription> {
        let time_zone = self.watch_time_zone(queue);

        let own = queue.clone();
        let namespaces = self.namespaces.clone();
        let clock = self.clock.clone();
        let crons = self.crons.subscribe(move |event| {
            let Some(cron) = event.newest() else { return };

            let changed = event.old.is_some_and(|old| {
                old.spec.schedule != cron.spec.schedule || old.spec.time_zone != cron.spec.time_zone
            });
            if changed && event.new.is_some() {
                let cluster_zone = cluster_time_zone::current(&namespaces);
                enqueue_at_next_run(&own, cron, &cluster_zone, clock.now());
            } else {
                own.add(cron.key());
            }
        });

        let queue = queue.clone();
        let jobs = self.jobs.subscribe(move |event| {
            for job in event.old_and_new() {
                if let Some(owner) = job.controller().filter(|owner| owner.kind == "CronJob") {
                    queue.add(ObjectKey::new(job.namespace(), owner.name.as_str()));
                }
            }
        });

        vec![crons, jobs, time_zone]
    }

    async fn reconcile(
        &self,
        _key: &ObjectKey,
        workload: &LocalWorkload<CronJob>,
        pass: &Pass,
    ) -> Result<Action> {
        let cron = workload.object();

        let jobs = self.jobs.owned_by(cron.uid());
        let before = cron.status.clone().unwrap_or_default();
        let mut sync = CronJobSync { pass, cron, status: before.clone() };
        let result = self.run(&mut sync, &cron.spec, &jobs).await;

        // The status is written after a failure too, because some Jobs may have been created or deleted.
        let mut status = sync.status;
        status.active = status.active.filter(|active| !active.is_empty());
        if status != before {
            let changed = CronJob { status: Some(status), ..cron.clone() };
            match workload.update_status(pass, &changed).await {
                Err(status) if status.is_not_found() => return Ok(Action::Await),
                other => other?,
            };
        }

        result
    }
}
