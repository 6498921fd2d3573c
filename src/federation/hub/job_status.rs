//! Combines the statuses of a Job's or a CronJob's copies.
//!
//! The API validates each change of a Job's status: counters of finished pods never decrease, the start
//! time stays, and a result is final.

use serde_json::json;

use super::status::{Copies, is_true, number, put, put_count};
use crate::federation::view::{Condition, Counter};
use crate::object::federation::workload;
use crate::object::{Value, time};

/// The most Jobs that a CronJob's `status.active` lists.
const ACTIVE_JOBS_MAX: usize = 200;

pub(super) fn is_finished(status: &Value) -> bool {
    is_true(status, "Complete") || is_true(status, "Failed")
}

/// The type of the condition that announces the end of a Job, and of the one that ends it.
const FAILURE: [&str; 2] = ["FailureTarget", "Failed"];
const SUCCESS: [&str; 2] = ["SuccessCriteriaMet", "Complete"];

/// A time in the status of a Job or a CronJob. Times sort as text.
#[derive(Clone, Copy)]
enum Time {
    Start,
    Completion,
    LastSchedule,
    LastSuccessful,
}

impl Time {
    fn field(self) -> &'static str {
        match self {
            Self::Start => "startTime",
            Self::Completion => "completionTime",
            Self::LastSchedule => "lastScheduleTime",
            Self::LastSuccessful => "lastSuccessfulTime",
        }
    }

    fn get(self, status: &Value) -> Option<&str> {
        status[self.field()].as_str()
    }

    fn of_copies<'a>(self, all: &Copies<'a>) -> impl Iterator<Item = &'a str> {
        all.copies.iter().filter_map(move |copy| self.get(&copy.status))
    }
}

/// How a Job has ended.
struct JobResult {
    condition_types: [&'static str; 2],
    reason: String,
    message: String,
}

/// A Job fails as soon as one copy has failed, and is complete when all are.
fn result(all: &Copies<'_>) -> Option<JobResult> {
    // The hub may have decided the result before the Job was propagated.
    if let Some(types) = [FAILURE, SUCCESS].into_iter().find(|it| is_true(all.stored(), it[0])) {
        let Condition { reason, message, .. } = Condition::find(all.stored(), types[0]);
        return Some(JobResult {
            condition_types: types,
            reason: reason.to_owned(),
            message: message.to_owned(),
        });
    }

    if let Some(copy) = all.copies.iter().find(|copy| is_true(&copy.status, "Failed")) {
        let reason = Condition::find(&copy.status, "Failed").reason.to_owned();
        return Some(JobResult {
            condition_types: FAILURE,
            reason,
            message: copy.message("Failed"),
        });
    }

    let is_complete = all.is_complete && all.all(|copy| is_true(&copy.status, "Complete"));
    is_complete.then(|| JobResult {
        condition_types: SUCCESS,
        reason: "CompletionsReached".to_owned(),
        message: "The Job has completed in every cluster".to_owned(),
    })
}

pub(super) fn of_job(all: &Copies<'_>) -> Value {
    let stored = all.stored();
    let mut status = json!({});
    for counter in [Counter::Succeeded, Counter::Failed] {
        put_count(&mut status, counter, all.sum(counter).max(number(stored, counter)));
    }

    let start = Time::Start.get(stored).or_else(|| Time::Start.of_copies(all).min());
    put(&mut status, Time::Start.field(), start);

    let Some(JobResult { condition_types, reason, message }) = result(all) else {
        let active = all.sum(Counter::Active);
        put_count(&mut status, Counter::Active, active);
        put_count(&mut status, Counter::Ready, all.sum(Counter::Ready).min(active));
        put_count(&mut status, Counter::Terminating, all.sum(Counter::Terminating));
        if all.is_complete && all.all(|copy| is_true(&copy.status, "Suspended")) {
            let suspended = all.condition("Suspended", "True", "JobSuspended", "Job suspended");
            status["conditions"] = json!([suspended]);
        }
        workload::copy_admission(stored, &mut status);
        return status;
    };

    let now = time::seconds(all.now);
    let start = start.unwrap_or(&now);
    status[Time::Start.field()] = start.into();
    if condition_types == SUCCESS {
        let end = Time::Completion.of_copies(all).max().unwrap_or(&now);
        status[Time::Completion.field()] = end.max(start).into();
    }

    let conditions = condition_types.map(|kind| all.condition(kind, "True", &reason, &message));
    status["conditions"] = json!(conditions);
    status
}

pub(super) fn of_cron_job(all: &Copies<'_>) -> Value {
    let mut status = json!({});
    for time in [Time::LastSchedule, Time::LastSuccessful] {
        put(&mut status, time.field(), time.of_copies(all).max().max(time.get(all.stored())));
    }

    let lists = all.copies.iter().filter_map(|copy| copy.status["active"].as_array());
    let active: Vec<Value> = lists.flatten().take(ACTIVE_JOBS_MAX).cloned().collect();
    put(&mut status, "active", active);
    status
}
