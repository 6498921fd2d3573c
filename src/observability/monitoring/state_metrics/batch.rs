//! The series of Jobs and CronJobs.

use jiff::tz::TimeZone;
use k8s_openapi::api::batch::v1::{CronJob, CronJobSpec, Job, JobCondition};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use super::kind::{Kind, text, unix_seconds};
use super::workloads::{STOPPED_HELP, add_stopped};
use crate::model::stack::one_off::RUN_BY;
use crate::object::schedule::Schedule;
use crate::object::time_zone;
use crate::reconcile::Object;

pub(super) static JOBS: Kind<Job> = Kind {
    name: "job",
    // `job` is the label of the scrape target.
    name_label: "job_name",
    has_uid_label: false,
    counts: &[
        ("info", "The value is always 1.", |_| Some(1)),
        ("status_active", "Number of running pods.", |job| job.status.as_ref()?.active),
        ("status_succeeded", "Number of succeeded pods.", |job| job.status.as_ref()?.succeeded),
    ],
    values: &[
        ("spec_completions", "Number of pods that must succeed.", |job| {
            job.spec.as_ref()?.completions.map(i64::from)
        }),
        ("spec_parallelism", "Number of pods that may run at once.", |job| {
            job.spec.as_ref()?.parallelism.map(i64::from)
        }),
        ("status_start_time", "Unix time of the start.", |job| {
            unix_seconds(&job.status.as_ref()?.start_time)
        }),
        ("status_completion_time", "Unix time of the successful end.", |job| {
            unix_seconds(&job.status.as_ref()?.completion_time)
        }),
    ],
    labelled: &[
        ("owner", "The Job's owners.", |job, samples| samples.add_owners(&job.metadata)),
        ("status_failed", "Number of failed pods, and why the Job has failed.", |job, samples| {
            let failed = job.status.as_ref().and_then(|status| status.failed);
            let reason = condition(job, "Failed").map_or("", |it| text(&it.reason));
            samples.add(&[("reason", reason)], failed.unwrap_or(0));
        }),
        ("complete", "Whether the Job has succeeded.", |job, samples| {
            samples.add_status(condition(job, "Complete").map(|it| it.status.as_str()));
        }),
        ("failed", "Whether the Job has failed.", |job, samples| {
            // The user of `stack run` has seen its exit code, and needs no alert.
            if job.label(RUN_BY).is_none() {
                samples.add_status(condition(job, "Failed").map(|it| it.status.as_str()));
            }
        }),
        ("stopped", STOPPED_HELP, |workload, samples| add_stopped(workload, None, samples)),
    ],
};

pub(super) static CRON_JOBS: Kind<CronJob> = Kind {
    name: "cronjob",
    name_label: "cronjob",
    has_uid_label: false,
    counts: &[
        ("spec_suspend", "Whether it is suspended.", |cron| cron.spec.suspend.map(i32::from)),
        ("status_active", "Number of running Jobs.", |cron| {
            cron.status.as_ref()?.active.as_ref()?.len().try_into().ok()
        }),
    ],
    values: &[
        ("status_last_schedule_time", "Unix time of the last run.", |cron| {
            unix_seconds(&cron.status.as_ref()?.last_schedule_time)
        }),
        ("status_last_successful_time", "Unix time of the last successful end.", |cron| {
            unix_seconds(&cron.status.as_ref()?.last_successful_time)
        }),
        ("next_schedule_time", "Unix time at which the run after the last one is due.", next_run),
    ],
    labelled: &[("info", "Information about the CronJob.", |cron, samples| {
        let labels = [
            ("schedule", cron.spec.schedule.as_str()),
            ("concurrency_policy", text(&cron.spec.concurrency_policy)),
            ("timezone", cron.spec.time_zone.as_deref().unwrap_or("UTC")),
        ];
        samples.add(&labels, 1);
    })],
};

/// Returns the fields of a CronJob that its series need, with another time zone. The Job's template is left
/// out, because it can be large.
pub(super) fn reported_in_zone(cron: &CronJob, zone: &str) -> CronJob {
    let metadata = ObjectMeta {
        namespace: cron.metadata.namespace.clone(),
        name: cron.metadata.name.clone(),
        uid: cron.metadata.uid.clone(),
        creation_timestamp: cron.metadata.creation_timestamp.clone(),
        ..ObjectMeta::default()
    };
    let spec = CronJobSpec {
        schedule: cron.spec.schedule.clone(),
        concurrency_policy: cron.spec.concurrency_policy.clone(),
        suspend: cron.spec.suspend,
        time_zone: Some(zone.to_owned()),
        ..CronJobSpec::default()
    };
    CronJob { metadata, spec, status: cron.status.clone() }
}

fn condition<'a>(job: &'a Job, kind: &str) -> Option<&'a JobCondition> {
    job.status.as_ref()?.conditions.as_ref()?.iter().find(|condition| condition.type_ == kind)
}

fn next_run(cron: &CronJob) -> Option<i64> {
    if cron.spec.suspend == Some(true) {
        return None;
    }

    let zone = cron.spec.time_zone.as_deref().map_or(Ok(TimeZone::UTC), time_zone::lookup).ok()?;
    let last_run = cron.status.as_ref().and_then(|status| status.last_schedule_time.as_ref());
    let after = last_run.or(cron.metadata.creation_timestamp.as_ref())?.0;
    Some(Schedule::parse(&cron.spec.schedule).ok()?.next(after, &zone)?.as_second())
}
