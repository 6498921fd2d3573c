//! Combines the statuses of a Job's or a CronJob's copies.
//!
//! The API validates each change of a Job's status: counters of finished pods never decrease, the start
//! time stays, and a result is final.

use serde_json::json;

use super::status::{Copies, condition, is_true, number, put};
use crate::object::federation::workload;
use crate::object::{Value, meta, time};

/// The most Jobs that a CronJob's `status.active` lists.
const ACTIVE_JOBS_MAX: usize = 200;

pub(super) fn is_finished(status: &Value) -> bool {
    is_true(status, "Complete") || is_true(status, "Failed")
}

/// Returns the copies' values of a time field. They sort as text.
fn times<'a>(all: &Copies<'a>, field: &'a str) -> impl Iterator<Item = &'a str> {
    all.copies.iter().filter_map(move |copy| copy.status[field].as_str())
}

/// Returns the two conditions that finish a Job, with their reason and message. A Job fails as soon as one
/// copy has failed, and is complete when all are.
fn result(all: &Copies<'_>) -> Option<([&'static str; 2], String, String)> {
    let (failure, success) = (["FailureTarget", "Failed"], ["SuccessCriteriaMet", "Complete"]);
    // The hub may have decided the result before the Job was propagated.
    if let Some(kinds) = [failure, success].into_iter().find(|it| is_true(all.stored(), it[0])) {
        let text = |field: &str| meta::text(condition(all.stored(), kinds[0]), &[field]).to_owned();
        return Some((kinds, text("reason"), text("message")));
    }
    if let Some(copy) = all.copies.iter().find(|copy| is_true(&copy.status, "Failed")) {
        let reason = meta::text(condition(&copy.status, "Failed"), &["reason"]);
        return Some((failure, reason.to_owned(), copy.message("Failed")));
    }
    let is_complete = all.is_complete && all.all(|copy| is_true(&copy.status, "Complete"));
    let message = "The Job has completed in every cluster";
    is_complete.then(|| (success, "CompletionsReached".to_owned(), message.to_owned()))
}

pub(super) fn of_job(all: &Copies<'_>) -> Value {
    let (stored, mut status) = (all.stored(), json!({}));
    for field in ["succeeded", "failed"] {
        put(&mut status, field, all.sum(field).max(number(stored, field)));
    }
    let start = stored["startTime"].as_str().or_else(|| times(all, "startTime").min());
    put(&mut status, "startTime", start);
    let Some((kinds, reason, message)) = result(all) else {
        put(&mut status, "active", all.sum("active"));
        put(&mut status, "ready", all.sum("ready").min(all.sum("active")));
        put(&mut status, "terminating", all.sum("terminating"));
        if all.is_complete && all.all(|copy| is_true(&copy.status, "Suspended")) {
            let suspended = all.condition("Suspended", "True", "JobSuspended", "Job suspended");
            status["conditions"] = json!([suspended]);
        }
        workload::copy_admission(stored, &mut status);
        return status;
    };
    let now = time::seconds(all.now);
    let start = start.unwrap_or(&now);
    status["startTime"] = start.into();
    if kinds[1] == "Complete" {
        let end = times(all, "completionTime").max().unwrap_or(&now);
        status["completionTime"] = end.max(start).into();
    }
    status["conditions"] = json!(kinds.map(|kind| all.condition(kind, "True", &reason, &message)));
    status
}

pub(super) fn of_cron_job(all: &Copies<'_>) -> Value {
    let mut status = json!({});
    for field in ["lastScheduleTime", "lastSuccessfulTime"] {
        put(&mut status, field, times(all, field).max().max(all.stored()[field].as_str()));
    }
    let lists = all.copies.iter().filter_map(|copy| copy.status["active"].as_array());
    let active: Vec<Value> = lists.flatten().take(ACTIVE_JOBS_MAX).cloned().collect();
    put(&mut status, "active", active);
    status
}
