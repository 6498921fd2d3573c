//! Schedules a pod that extenders are interested in.
//!
//! As upstream, no other pod is scheduled meanwhile: extenders count on seeing one pod at a time. The cache
//! does change, so the deciding cycle runs all plugins again.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Node;
use serde_json::Value;

use super::advice::{Advice, Questions, Verdicts};
use super::cycle::Decision;
use super::extenders::{Extender, ExtenderError};
use super::metrics::Attempt;
use super::pod::PodInfo;
use super::run::{PostCycleAction, Scheduler};
use crate::reconcile::{CachedPod, Object};

/// How often the extenders are asked in one attempt: about nodes, about victims, and after a change.
const ROUNDS_MAX: usize = 3;

impl Scheduler {
    pub(super) fn extenders_of(&self, pod: &PodInfo) -> Vec<&Extender> {
        self.extenders.iter().filter(|extender| extender.is_interested_in(pod)).collect()
    }

    pub(super) async fn schedule_with_extenders(
        self: Arc<Self>,
        pod: Arc<PodInfo>,
        attempt: Attempt,
        tie_break: u64,
    ) -> Option<PostCycleAction> {
        let mut advice = Advice::default();

        for round in 0..=ROUNDS_MAX {
            let questions = {
                let mut state = self.state.lock();
                // The pod may have been changed, deleted or bound.
                let pod = state.queue.get(&pod.uid)?.clone();
                let placement = self.decide(&pod, &mut state, Some(&advice), tie_break);

                let questions = advice.take_questions();
                let is_answered = questions.nodes.is_empty() && questions.victims.is_empty();
                if is_answered || matches!(placement.decision, Decision::Bind(_)) {
                    let span = tracing::debug_span!("schedule", pod = %pod.pod.key());
                    return Some(self.conclude(state, pod, placement, attempt, span));
                }
                questions
            };

            if round < ROUNDS_MAX
                && let Err(error) = self.ask(&pod, questions, &mut advice).await
            {
                return Some(self.fail_attempt(pod, attempt, &error));
            }
        }

        self.forget_assumed(&pod, false);
        None
    }

    /// Asks about each member as if it were alone, and then places the gang.
    pub(super) async fn schedule_gang_with_extenders(
        self: Arc<Self>,
        popped: Arc<PodInfo>,
        members: Vec<Arc<PodInfo>>,
        attempt: Attempt,
        tie_break: u64,
    ) -> Option<PostCycleAction> {
        let mut by_uid = BTreeMap::new();
        for pod in members {
            let mut advice = Advice::default();
            self.decide(&pod, &mut self.state.lock(), Some(&advice), tie_break);

            // A gang preempts nothing.
            let questions = Questions { victims: BTreeMap::new(), ..advice.take_questions() };
            if let Err(error) = self.ask(&pod, questions, &mut advice).await {
                return Some(self.fail_attempt(popped, attempt, &error));
            }
            by_uid.insert(pod.uid.clone(), advice);
        }

        let mut state = self.state.lock();
        match self.gang_members(&state, &popped) {
            Some(members) if members.iter().all(|pod| by_uid.contains_key(&pod.uid)) => {
                self.schedule_gang(&mut state, &popped, members, &by_uid, attempt, tie_break)
            }
            _ => {
                state.queue.mark_binding_failed(&popped.uid, self.context.clock.monotonic());
                None
            }
        }
    }

    async fn ask(
        &self,
        pod: &PodInfo,
        questions: Questions,
        advice: &mut Advice,
    ) -> Result<(), ExtenderError> {
        // The scheduler's own copies lack fields and updates that no plugin reads.
        let nodes = self.context.informers.of::<Node>();
        let cached = self.context.informers.of::<CachedPod>().get_by_key(&pod.pod.key());
        let whole = cached.and_then(|cached| cached.decode());
        let object = whole.as_ref().unwrap_or(&*pod.pod).to_value();

        let mut verdicts: Verdicts = questions.nodes.into_iter().map(|it| (it, Ok(0))).collect();
        for extender in self.extenders_of(pod) {
            let result = extender.filter(&object, &nodes, &mut verdicts).await;
            ignore_if(extender.is_ignorable(), result)?;
        }
        for extender in self.extenders_of(pod) {
            // As upstream, a missing score never stops a pod.
            ignore_if(true, extender.prioritize(&object, &nodes, &mut verdicts).await)?;
        }
        advice.verdicts.append(&mut verdicts);

        let mut victims = questions.victims;
        if !victims.is_empty() {
            let pod_by_uid = |uid: &str| self.assigned_pod_value(uid);
            for extender in self.extenders_of(pod) {
                let result = extender.review_victims(&object, &pod_by_uid, &mut victims).await;
                ignore_if(extender.is_ignorable(), result)?;
            }
            advice.victims = Some(victims);
        }
        Ok(())
    }

    fn assigned_pod_value(&self, uid: &str) -> Option<Value> {
        let pod = self.state.lock().cluster.table.assigned_pod(uid)?.clone();
        let whole = pod.object().and_then(|object| object.decode());
        Some(whole.as_ref().unwrap_or(&*pod.info.pod).to_value())
    }

    fn fail_attempt(
        self: Arc<Self>,
        pod: Arc<PodInfo>,
        attempt: Attempt,
        error: &ExtenderError,
    ) -> PostCycleAction {
        attempt.record_binding(false, self.context.clock.monotonic());
        self.forget_assumed(&pod, false);

        let message = error.to_string();
        PostCycleAction::Write(Box::pin(async move { self.report_error(&pod, message).await }))
    }
}

fn ignore_if(is_ignorable: bool, result: Result<(), ExtenderError>) -> Result<(), ExtenderError> {
    match result {
        Err(error) if is_ignorable => {
            tracing::warn!(%error, "scheduling a pod without an extender");
            Ok(())
        }
        result => result,
    }
}
