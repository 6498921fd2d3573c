//! The `batch` API group: Job and CronJob.

pub(super) mod cronjob;
pub(super) mod job;
