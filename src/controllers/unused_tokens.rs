//! Invalidates token Secrets that have not been used for a long time, and later deletes them (upstream's
//! `legacy-serviceaccount-token-cleaner`).
//!
//! Only Secrets that their ServiceAccount lists are concerned, which is how Kubernetes generated them
//! before 1.24. Authentication records the day of a token's last use in a label.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{ConfigMap, Secret, ServiceAccount};
use serde_json::json;

use crate::client::{DeleteOptions, SharedClient, Target, WriteOptions};
use crate::object::secret_token::{INVALID_SINCE_LABEL, LAST_USED_LABEL, SECRET_TYPE};
use crate::object::status::{Result, Status};
use crate::object::well_known::annotation;
use crate::object::{Value, meta, time};
use crate::reconcile::change::Pass;
use crate::reconcile::informer::{CacheSync, Subscription};
use crate::reconcile::{
    Action, CachedPod, Change, Controller, Informer, Informers, Object, ObjectKey, Queue,
};
use crate::stdx::clock::SharedClock;

/// The ConfigMap in kube-system that says since when uses have been recorded.
const TRACKING: &str = "kube-apiserver-legacy-service-account-token-tracking";
const DAY: Duration = Duration::from_secs(24 * 3600);

pub(super) struct UnusedTokenCleaner {
    secrets: Informer<Secret>,
    accounts: Informer<ServiceAccount>,
    pods: Informer<CachedPod>,
    /// Creates [`TRACKING`], which the cleaner's own account may only read.
    api_server: SharedClient,
    clock: SharedClock,
    unused_for: Duration,
}

fn end_of_day(date: &str) -> Option<Timestamp> {
    time::parse(&format!("{date}T23:59:59Z"))
}

/// Whether part of a pod's spec refers to a Secret. Each such field has "secret" in its name, and holds a
/// name, a reference or a list of references.
fn refers_to(field: &str, value: &Value, secret: &str) -> bool {
    if (value == secret || value["name"] == secret) && field.to_ascii_lowercase().contains("secret")
    {
        return true;
    }

    match value {
        Value::Array(items) => items.iter().any(|item| refers_to(field, item, secret)),
        Value::Object(fields) => fields.iter().any(|(name, inner)| refers_to(name, inner, secret)),
        _ => false,
    }
}

impl UnusedTokenCleaner {
    pub(super) fn new(
        informers: &Informers,
        api_server: SharedClient,
        clock: SharedClock,
        unused_for: Duration,
    ) -> Self {
        let secrets = informers.selected("", &format!("type={SECRET_TYPE}"));
        Self {
            secrets,
            accounts: informers.of(),
            pods: informers.of(),
            api_server,
            clock,
            unused_for,
        }
    }

    fn today(&self) -> String {
        self.clock.now().strftime("%Y-%m-%d").to_string()
    }

    fn is_long_ago(&self, time: Timestamp) -> bool {
        Duration::try_from(self.clock.now().duration_since(time))
            .is_ok_and(|age| age > self.unused_for)
    }

    fn is_listed_by_account(&self, secret: &Secret) -> bool {
        let name = secret.annotation(annotation::SERVICE_ACCOUNT_NAME).unwrap_or("");
        let Some(account) = self.accounts.get(secret.namespace(), name) else { return false };
        account.secrets.iter().flatten().any(|listed| listed.name == secret.metadata.name)
    }

    /// A date that cannot be read counts as a recent use.
    fn looks_unused(&self, secret: &Secret) -> bool {
        let created = secret.metadata.creation_timestamp.as_ref().map(|time| time.0);
        let last_used = secret.label(LAST_USED_LABEL).map_or(created, end_of_day);
        [created, last_used].into_iter().all(|time| time.is_some_and(|time| self.is_long_ago(time)))
    }

    /// Returns since when uses have been recorded. Earlier releases did not record them, so the time
    /// counts from the first call.
    async fn tracked_since(&self, pass: &Pass) -> Result<Timestamp> {
        let target = Target::object(&ConfigMap::gvr(), "kube-system", TRACKING);
        let record = match pass.client().get(&target).await {
            Err(status) if status.is_not_found() => {
                let target = Target::all(&ConfigMap::gvr(), "kube-system");
                let record = json!({"apiVersion": "v1", "kind": "ConfigMap",
                    "metadata": {"name": TRACKING}, "data": {"since": self.today()}});
                self.api_server.create(&target, record, &WriteOptions::default()).await?
            }
            result => result?,
        };

        end_of_day(meta::text(&record, &["data", "since"])).ok_or_else(|| {
            Status::bad_request(format!(
                "ConfigMap kube-system/{TRACKING}: `since` must be a date like 2026-01-31"
            ))
        })
    }

    async fn is_needed_by_pod(&self, secret: &Secret) -> bool {
        for pod in self.pods.list(secret.namespace()) {
            if refers_to("spec", &pod.to_value()["spec"], secret.name()) {
                return true;
            }
            tokio::task::coop::consume_budget().await;
        }
        false
    }

    /// Both changes fail if the token has just been used, because that writes a label.
    fn next_step(&self, secret: &Secret) -> Option<Change> {
        let Some(invalid_since) = secret.label(INVALID_SINCE_LABEL).and_then(end_of_day) else {
            let labels = json!({INVALID_SINCE_LABEL: self.today()});
            return Some(Change::merge_exact(secret, json!({"metadata": {"labels": labels}})));
        };

        let resource_version = secret.metadata.resource_version.clone();
        let options = DeleteOptions { resource_version, ..DeleteOptions::default() };
        self.is_long_ago(invalid_since).then(|| Change::Delete { target: secret.target(), options })
    }
}

#[async_trait]
impl Controller for UnusedTokenCleaner {
    fn name(&self) -> &'static str {
        "legacy-serviceaccount-token-cleaner"
    }

    fn workers(&self) -> usize {
        1
    }

    fn period(&self) -> Duration {
        DAY
    }

    fn reads(&self) -> Vec<Arc<dyn CacheSync>> {
        vec![
            Arc::new(self.secrets.clone()),
            Arc::new(self.accounts.clone()),
            Arc::new(self.pods.clone()),
        ]
    }

    fn keys(&self) -> Vec<ObjectKey> {
        self.secrets.keys()
    }

    /// Changes are ignored: whoever removes the label to revive a token needs time to use it.
    fn watch(&self, _: &Queue<ObjectKey>) -> Vec<Subscription> {
        Vec::new()
    }

    async fn reconcile(&self, key: &ObjectKey, pass: &Pass) -> Result<Action> {
        let Some(secret) = self.secrets.get_by_key(key) else { return Ok(Action::Await) };
        if secret.is_deleting() || !self.is_listed_by_account(&secret) {
            return Ok(Action::Await);
        }

        let tracked_since = self.tracked_since(pass).await?;
        if self.is_long_ago(tracked_since)
            && self.looks_unused(&secret)
            && let Some(change) = self.next_step(&secret)
            && !self.is_needed_by_pod(&secret).await
        {
            let is_deleted = matches!(change, Change::Delete { .. });
            pass.apply(change).await?;
            tracing::info!(is_deleted, "revoked an unused service account token");
        }
        Ok(Action::Await)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::fake::FakeServer;
    use crate::reconcile::{Executor, Recorder};
    use crate::stdx::clock::ManualClock;
    use crate::stdx::tasks::Tasks;

    fn put_tokens(server: &FakeServer) {
        let mut listed = Vec::new();
        for (name, labels) in [
            ("garbled", json!({LAST_USED_LABEL: "soon"})),
            ("in-env", json!({})),
            ("mounted", json!({})),
            ("unused", json!({})),
            ("used", json!({LAST_USED_LABEL: "2026-01-20"})),
            ("without-listing", json!({})),
        ] {
            let metadata = json!({"namespace": "ns", "name": name, "labels": labels,
                "creationTimestamp": "2020-01-01T00:00:00Z",
                "annotations": {annotation::SERVICE_ACCOUNT_NAME: "robot"}});
            server.put(&Secret::gvr(), json!({"metadata": metadata, "type": SECRET_TYPE}));
            listed.push(json!({"name": name}));
        }
        listed.pop();

        let metadata = json!({"namespace": "ns", "name": "robot"});
        server.put(&ServiceAccount::gvr(), json!({"metadata": metadata, "secrets": listed}));

        let spec = json!({"volumes": [{"name": "v", "secret": {"secretName": "mounted"}}],
            "containers": [{"name": "unused", "envFrom": [{"secretRef": {"name": "in-env"}}]}]});
        server.put(&CachedPod::gvr(), json!({"metadata": metadata, "spec": spec}));
    }

    #[tokio::test(start_paused = true)]
    async fn only_an_unused_token_is_invalidated_and_then_deleted() {
        let tasks = Tasks::new();
        let clock = ManualClock::at("2026-01-01T12:00:00Z".parse().unwrap());
        let server = FakeServer::new(clock.clone());
        put_tokens(&server);

        let informers = Informers::new(server.client(), &tasks);
        let cleaner = UnusedTokenCleaner::new(&informers, server.client(), clock.clone(), DAY * 10);
        let recorder = Recorder::new(server.client(), clock.clone(), &tasks, "test", "");
        let executor = Executor::new(server.client(), informers, recorder);

        for day in 1..=25 {
            tokio::time::sleep(Duration::from_secs(1)).await;
            for key in cleaner.keys() {
                cleaner.reconcile(&key, &executor.pass()).await.unwrap();
            }

            let mut secrets = server.all(&Secret::gvr());
            assert_eq!(secrets.len(), if day < 23 { 6 } else { 5 }, "day {day}");

            secrets.retain(|secret| secret["metadata"]["labels"][INVALID_SINCE_LABEL].is_string());
            let invalid: String = secrets.iter().map(meta::name).collect();
            assert_eq!(invalid, if (12..23).contains(&day) { "unused" } else { "" }, "day {day}");
            clock.advance(DAY);
        }
        tasks.shutdown().await;
    }
}
