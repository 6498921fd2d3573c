//! Deletes finished Jobs when their `ttlSecondsAfterFinished` has elapsed.
//!
//! The Job is reread before the deletion, because the TTL may just have been raised (upstream's
//! `ttlafterfinished_controller.go`).

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use jiff::Timestamp;
use k8s_openapi::api::batch::v1::Job;

use super::common::duration;
use crate::client::{DeleteOptions, Propagation};
use crate::object::Status;
use crate::object::status::Result;
use crate::reconcile::change::Pass;
use crate::reconcile::driver::{Action, Controller};
use crate::reconcile::informer::{CacheSync, Informer, Informers, Subscription};
use crate::reconcile::queue::Queue;
use crate::reconcile::{Change, Object, ObjectKey};
use crate::stdx::clock::SharedClock;

/// The TTL-after-finished controller.
pub struct JobTtl {
    jobs: Informer<Job>,
    clock: SharedClock,
}

impl JobTtl {
    pub fn new(informers: &Informers, clock: SharedClock) -> Self {
        Self { jobs: informers.of(), clock }
    }

    /// The time until a Job expires; see [`expires_at`].
    fn time_left(&self, job: &Job) -> Option<Duration> {
        let left = expires_at(job)?.duration_since(self.clock.now());
        Some(Duration::try_from(left).unwrap_or_default())
    }
}

/// When a Job expires; `None` if it is unfinished, has no TTL or is already being deleted.
fn expires_at(job: &Job) -> Option<Timestamp> {
    let ttl = job.spec.as_ref()?.ttl_seconds_after_finished.filter(|_| !job.is_deleting())?;
    let mut conditions = job.status.as_ref()?.conditions.iter().flatten();
    let finished =
        conditions.find(|it| matches!(&*it.type_, "Complete" | "Failed") && it.status == "True")?;
    let at = finished.last_transition_time.as_ref()?.0;
    Some(at + duration::from_seconds(ttl))
}

#[async_trait]
impl Controller for JobTtl {
    fn name(&self) -> &'static str {
        "ttl-after-finished"
    }

    fn reads(&self) -> Vec<Arc<dyn CacheSync>> {
        vec![Arc::new(self.jobs.clone())]
    }

    fn keys(&self) -> Vec<ObjectKey> {
        let jobs = self.jobs.list("");
        jobs.iter().filter(|job| expires_at(job).is_some()).map(|job| job.key()).collect()
    }

    fn watch(&self, queue: &Queue<ObjectKey>) -> Vec<Subscription> {
        let queue = queue.clone();
        vec![self.jobs.subscribe(move |event| {
            if let Some(job) = event.new.filter(|job| expires_at(job).is_some()) {
                queue.add(job.key());
            }
        })]
    }

    async fn reconcile(&self, key: &ObjectKey, pass: &Pass) -> Result<Action> {
        let Some(job) = self.jobs.get_by_key(key) else { return Ok(Action::Await) };
        match self.time_left(&job) {
            None => return Ok(Action::Await),
            Some(left) if !left.is_zero() => return Ok(Action::After(left)),
            Some(_) => {}
        }

        let fresh = match pass.client().get(&job.target()).await {
            Err(status) if status.is_not_found() => return Ok(Action::Await),
            other => Job::from_value(other?).map_err(Status::internal)?,
        };
        match self.time_left(&fresh) {
            None => return Ok(Action::Await),
            Some(left) if !left.is_zero() => return Ok(Action::After(left)),
            Some(_) => {}
        }

        let options = DeleteOptions {
            propagation: Some(Propagation::Foreground),
            uid: Some(fresh.uid().to_owned()),
            ..DeleteOptions::default()
        };
        pass.apply(Change::Delete { target: fresh.target(), options }).await?;
        Ok(Action::Await)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    #[test]
    fn only_finished_jobs_with_a_ttl_expire() {
        let expires = |ttl: Value, kind: &str, status: &str| {
            let job = json!({"spec": {"ttlSecondsAfterFinished": ttl}, "status": {"conditions": [
                {"type": kind, "status": status, "lastTransitionTime": "2026-01-01T00:00:00Z"}]}});
            expires_at(&serde_json::from_value(job).unwrap()).map(|at| at.to_string())
        };
        assert_eq!(expires(json!(100), "Complete", "True").unwrap(), "2026-01-01T00:01:40Z");
        assert!(expires(json!(0), "Failed", "True").is_some());
        assert_eq!(expires(json!(100), "Failed", "False"), None);
        assert_eq!(expires(json!(100), "Suspended", "True"), None);
        assert_eq!(expires(Value::Null, "Complete", "True"), None);
    }
}
