//! Deletes old CSRs (upstream's `csrcleaner`): an hour after they were issued, denied or failed, and
//! after a day if they are still pending.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::certificates::v1::CertificateSigningRequest;

use super::is_issued;
use crate::object::status::Result;
use crate::reconcile::change::Pass;
use crate::reconcile::driver::{Action, Controller};
use crate::reconcile::informer::{CacheSync, Subscription};
use crate::reconcile::{Change, Informer, Informers, ObjectKey, Queue};
use crate::stdx::clock::SharedClock;

/// The interval at which all CSRs are checked for expiry.
const PERIOD: Duration = Duration::from_secs(3600);
/// How long an issued, denied or failed CSR is retained.
const FINISHED_TTL: SignedDuration = SignedDuration::from_hours(1);
/// How long a pending CSR is retained.
const PENDING_TTL: SignedDuration = SignedDuration::from_hours(24);

/// The CSR cleaner controller.
pub struct Cleaner {
    requests: Informer<CertificateSigningRequest>,
    clock: SharedClock,
}

impl Cleaner {
    pub fn new(informers: &Informers, clock: SharedClock) -> Self {
        Self { requests: informers.of(), clock }
    }
}

fn is_certificate_expired(request: &CertificateSigningRequest, now: Timestamp) -> bool {
    let certificate = request.status.as_ref().and_then(|status| status.certificate.as_ref());
    certificate.is_some_and(|pem| {
        let Ok((_, pem)) = x509_parser::pem::parse_x509_pem(&pem.0) else { return false };
        let parsed = pem.parse_x509();
        parsed.is_ok_and(|parsed| now.as_second() > parsed.validity().not_after.timestamp())
    })
}

fn should_delete(request: &CertificateSigningRequest, now: Timestamp) -> bool {
    let older = |age: SignedDuration, since: Option<Timestamp>| {
        since.is_some_and(|since| now.duration_since(since) > age)
    };

    let conditions = request.status.as_ref().and_then(|status| status.conditions.as_deref());
    let conditions = conditions.unwrap_or_default();
    if conditions.is_empty() {
        let created = request.metadata.creation_timestamp.as_ref();
        return older(PENDING_TTL, created.map(|time| time.0));
    }

    conditions.iter().any(|one| {
        let since = one.last_update_time.as_ref().map(|time| time.0);
        match one.type_.as_str() {
            "Denied" | "Failed" => older(FINISHED_TTL, since),
            "Approved" if is_issued(request) => {
                older(FINISHED_TTL, since) || is_certificate_expired(request, now)
            }
            "Approved" => older(PENDING_TTL, since),
            _ => false,
        }
    })
}

#[async_trait]
impl Controller for Cleaner {
    fn name(&self) -> &'static str {
        "csrcleaner"
    }

    fn period(&self) -> Duration {
        PERIOD
    }

    fn reads(&self) -> Vec<Arc<dyn CacheSync>> {
        vec![Arc::new(self.requests.clone())]
    }

    fn keys(&self) -> Vec<ObjectKey> {
        self.requests.keys()
    }

    fn watch(&self, _queue: &Queue<ObjectKey>) -> Vec<Subscription> {
        Vec::new()
    }

    async fn reconcile(&self, key: &ObjectKey, pass: &Pass) -> Result<Action> {
        let Some(request) = self.requests.get_by_key(key) else { return Ok(Action::Await) };
        if should_delete(&request, self.clock.now()) {
            pass.apply(Change::delete(&*request)).await?;
        }
        Ok(Action::Await)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn old_csrs_are_deleted() {
        let now: Timestamp = "2026-01-02T12:00:00Z".parse().unwrap();
        let request = |kind: &str, since: &str, issued: bool| -> CertificateSigningRequest {
            let conditions = match kind {
                "" => json!([]),
                _ => json!([{"type": kind, "status": "True", "lastUpdateTime": since}]),
            };
            serde_json::from_value(json!({
                "metadata": {"name": "r", "creationTimestamp": since},
                "spec": {"request": "", "signerName": "s"},
                "status": {"conditions": conditions, "certificate": if issued { "Zg==" } else { "" }},
            }))
            .unwrap()
        };
        for (kind, since, issued, due) in [
            ("", "2026-01-01T11:59:59Z", false, true),
            ("", "2026-01-01T12:00:01Z", false, false),
            ("Approved", "2026-01-02T10:59:59Z", true, true),
            ("Approved", "2026-01-02T10:59:59Z", false, false),
            ("Approved", "2026-01-01T11:59:59Z", false, true),
            ("Denied", "2026-01-02T10:59:59Z", false, true),
            ("Failed", "2026-01-02T11:00:01Z", false, false),
        ] {
            let request = request(kind, since, issued);
            assert_eq!(should_delete(&request, now), due, "{kind} since {since}, issued: {issued}");
        }
    }
}
