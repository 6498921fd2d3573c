//! Keeps the condition `EvictionInProgress` of DeviceTaintRules. For the effect `None`, it tells what
//! `NoExecute` would do.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use k8s_openapi::api::resource::v1::ResourceClaim;

use super::eviction::{DeviceTaintEviction, rule_deadline, selected_devices};
use crate::controllers::common::conditions::{Condition, status_patch};
use crate::model::device_claims::DeviceTaintRule;
use crate::object::status::Result;
use crate::object::well_known::NO_EXECUTE;
use crate::reconcile::change::Pass;
use crate::reconcile::informer::{CacheSync, Subscription};
use crate::reconcile::{Action, Controller, Informer, Object, ObjectKey, Queue};

const CONDITION: &str = "EvictionInProgress";
/// How long changes are collected before a pass, because one pass compares all rules with all ResourceClaims.
const DELAY: Duration = Duration::from_secs(2);

pub(super) struct RuleStatus {
    pub eviction: DeviceTaintEviction,
}

fn counted(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

fn describe_pods(pods: &HashSet<ObjectKey>, fate: &str) -> String {
    let namespaces: HashSet<_> = pods.iter().map(|pod| &pod.namespace).collect();
    format!("{} {fate} in {}", counted(pods.len(), "pod"), counted(namespaces.len(), "namespace"))
}

impl RuleStatus {
    /// The pods that a rule evicts, now or when their toleration ends.
    fn victims(&self, rule: &DeviceTaintRule, claims: &[Arc<ResourceClaim>]) -> HashSet<ObjectKey> {
        let tainted = claims.iter().filter(|claim| rule_deadline(rule, claim).is_some());
        tainted.flat_map(|claim| self.eviction.users(claim)).map(|pod| pod.key()).collect()
    }

    fn preview(&self, rule: &DeviceTaintRule, claims: &[Arc<ResourceClaim>]) -> String {
        let allocated = claims.iter().flat_map(|claim| selected_devices(rule, claim)).count();
        let mut published = 0;
        for slice in self.eviction.slices.list("") {
            let spec = &slice.spec;
            for device in spec.devices.iter().flatten() {
                published += usize::from(rule.selects(&spec.driver, &spec.pool.name, &device.name));
            }
        }

        let mut evicting = rule.clone();
        NO_EXECUTE.clone_into(&mut evicting.spec.taint.effect);
        format!(
            "{} selected. {} selected. {} if the effect was NoExecute.",
            counted(published, "published device"),
            counted(allocated, "allocated device"),
            describe_pods(&self.victims(&evicting, claims), "would be evicted"),
        )
    }

    fn condition(&self, rule: &DeviceTaintRule, claims: &[Arc<ResourceClaim>]) -> Condition {
        let victims = self.victims(rule, claims);
        let evicted = self.eviction.evicted.lock().get(rule.uid()).copied().unwrap_or(0);
        let done = format!("{} evicted since starting the controller.", counted(evicted, "pod"));

        match rule.spec.taint.effect.as_str() {
            NO_EXECUTE if !victims.is_empty() => {
                let message = format!("{}. {done}", describe_pods(&victims, "to be evicted"));
                Condition { kind: CONDITION, is_true: true, reason: "PodsPendingEviction", message }
            }
            NO_EXECUTE if evicted > 0 => idle("Completed", done),
            NO_EXECUTE => idle("NotStarted", "No pod needs to be evicted.".to_owned()),
            "None" => idle("NoEffect", self.preview(rule, claims)),
            _ => idle("OtherEffect", "Only the effect NoExecute evicts pods.".to_owned()),
        }
    }
}

fn idle(reason: &'static str, message: String) -> Condition {
    Condition { kind: CONDITION, is_true: false, reason, message }
}

fn enqueue_later<T: Object>(
    informer: &Informer<T>,
    queue: &Queue<ObjectKey>,
    matters: fn(&T) -> bool,
) -> Subscription {
    let queue = queue.clone();
    informer.subscribe_to_changes(move |event| {
        if event.newest().is_some_and(|object| matters(object)) {
            queue.add_after(ObjectKey::default(), DELAY);
        }
    })
}

#[async_trait]
impl Controller for RuleStatus {
    fn name(&self) -> &'static str {
        "device-taint-rule-status"
    }

    fn workers(&self) -> usize {
        1
    }

    fn reads(&self) -> Vec<Arc<dyn CacheSync>> {
        self.eviction.reads()
    }

    fn keys(&self) -> Vec<ObjectKey> {
        vec![ObjectKey::default()]
    }

    fn watch(&self, queue: &Queue<ObjectKey>) -> Vec<Subscription> {
        vec![
            enqueue_later(&self.eviction.rules, queue, |_| true),
            enqueue_later(&self.eviction.claims, queue, |_| true),
            enqueue_later(&self.eviction.slices, queue, |_| true),
            enqueue_later(&self.eviction.pods, queue, |pod| !pod.device_claims.is_empty()),
        ]
    }

    async fn reconcile(&self, _key: &ObjectKey, pass: &Pass) -> Result<Action> {
        let rules = self.eviction.rules.list("");
        self.eviction.evicted.lock().retain(|uid, _| rules.iter().any(|rule| rule.uid() == uid));
        if rules.is_empty() {
            return Ok(Action::Await);
        }

        let claims = self.eviction.claims.list("");
        let mut result = Ok(());
        for rule in rules {
            let mut object = rule.to_value();
            if self.condition(&rule, &claims).set_on(&mut object, self.eviction.clock.now()) {
                let written = pass.apply(status_patch(rule.target(), &object)).await;
                result = result.and(written.map(drop));
            }
            tokio::task::yield_now().await;
        }
        result.map(|()| Action::Await)
    }
}
