//! Finds the CronJobs whose runs would shift, because they have no time zone of their own.
//!
//! Kubernetes runs such a CronJob in the zone of its master, and no API tells that zone. The time of the last
//! run shows whether it was the zone of the host on which this check runs.

use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};

use crate::model::migration::Finding;
use crate::model::migration::Verdict::{NeedsStep, NotChecked};
use crate::object::schedule::Schedule;
use crate::object::{Value, meta, time, time_zone};

const STEP: &str = "Set spec.timeZone to the zone of the old master, or check that the new cluster has \
                    that zone: see docs/reference/cronjobs.md.";

/// Returns a finding if the CronJob's times depend on the cluster's zone.
pub(super) fn check(cron_job: &Value, host_zone: &TimeZone) -> Option<Finding> {
    let schedule = Schedule::parse(meta::text(cron_job, &["spec", "schedule"])).ok()?;
    if !meta::text(cron_job, &["spec", "timeZone"]).is_empty() || !schedule.depends_on_time_zone() {
        return None;
    }

    let Some(last_run) = time::parse(meta::text(cron_job, &["status", "lastScheduleTime"])) else {
        let reason = "it has no timeZone, so its runs shift if the new cluster's time zone is not the \
                      old master's";
        return Some(NotChecked.because(reason, STEP));
    };

    let zone = time_zone::portable_name(host_zone).unwrap_or("the local time");
    let reason = if !is_scheduled_at(&schedule, last_run, host_zone) {
        format!(
            "it has no timeZone, and its runs would shift: the last one, at {}, does not fit its \
             schedule in this host's zone, {zone}",
            time::seconds(last_run)
        )
    } else if !time_zone::is_like_utc(host_zone, last_run) {
        format!(
            "it has no timeZone and runs in {zone}, so its runs would shift in a cluster of another \
             zone, such as UTC"
        )
    } else {
        // This host may be the old master, which says nothing about the zone of the new one.
        let reason = "it has no timeZone and runs in UTC, so its runs shift if the new cluster's first \
                      master has another zone";
        return Some(NotChecked.because(reason, STEP));
    };
    Some(NeedsStep.because(reason, STEP))
}

fn is_scheduled_at(schedule: &Schedule, time: Timestamp, zone: &TimeZone) -> bool {
    let before = time.checked_sub(SignedDuration::from_secs(1));
    before.is_ok_and(|before| schedule.next(before, zone) == Some(time))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn finding(spec: &Value, last_run: &str, host_zone: &str) -> Option<Finding> {
        let cron_job = json!({"spec": spec, "status": {"lastScheduleTime": last_run}});
        check(&cron_job, &time_zone::lookup(host_zone).unwrap())
    }

    #[test]
    fn a_job_that_ran_in_another_zone_than_utc_needs_a_step() {
        let nightly = json!({"schedule": "0 3 * * *"});
        let three_in_tokyo = "2030-01-01T18:00:00Z";

        let elsewhere = finding(&nightly, three_in_tokyo, "UTC").unwrap();
        assert_eq!(elsewhere.verdict, NeedsStep);
        assert!(elsewhere.reason.contains("does not fit its schedule"), "{elsewhere:?}");

        let here = finding(&nightly, three_in_tokyo, "Asia/Tokyo").unwrap();
        assert!(here.reason.contains("runs in Asia/Tokyo"), "{here:?}");
    }

    #[test]
    fn a_job_that_ran_in_utc_or_never_depends_on_the_new_masters_zone() {
        let nightly = json!({"schedule": "0 3 * * *"});

        let in_utc = finding(&nightly, "2030-01-01T03:00:00Z", "UTC").unwrap();
        assert_eq!(in_utc.verdict, NotChecked);
        assert!(in_utc.reason.contains("runs in UTC"), "{in_utc:?}");

        assert_eq!(finding(&nightly, "", "UTC").unwrap().verdict, NotChecked);
    }

    #[test]
    fn a_job_that_no_zone_of_the_cluster_can_move_has_no_finding() {
        for spec in [
            json!({"schedule": "0 3 * * *", "timeZone": "Europe/Berlin"}),
            json!({"schedule": "CRON_TZ=UTC 0 3 * * *"}),
            json!({"schedule": "*/5 * * * *"}),
            json!({"schedule": "@hourly"}),
            json!({"schedule": "@every 24h"}),
        ] {
            assert_eq!(finding(&spec, "", "Asia/Tokyo"), None, "{spec}");
        }
    }
}
