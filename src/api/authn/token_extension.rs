//! Keeps a pod's default token valid for programs that read the token only once.
//!
//! A pod's default token asks for 3607 seconds, and its node replaces the file before that time has passed.
//! As upstream does, the API server signs such a token for a year, and records the requested end in the claim
//! `warnafter`. The token still ends with its pod, and no other token is extended.

use std::sync::atomic::{AtomicU64, Ordering};

use serde::Deserialize;
use serde_json::json;

use super::jwt::Claims;
use crate::api::audit;
use crate::object::Value;
use crate::stdx::metrics::ScrapeTimeFamily;

/// The lifetime that a pod's default token asks for. The unusual number marks the request.
pub(crate) const DEFAULT_POD_TOKEN_SECONDS: i64 = 3607;
const EXTENDED_SECONDS: i64 = 365 * 86_400;

/// The audit annotation of a request whose token works only because it was extended.
const STALE_TOKEN: &str = "authentication.k8s.io/stale-token";

/// How often this process has accepted a token after its `warnafter` time.
static STALE_USES: AtomicU64 = AtomicU64::new(0);

/// Returns the payload to sign for the requested claims.
pub(super) fn payload(requested: Claims) -> Value {
    let is_default_pod_token = requested.kubernetes.pod.is_some()
        && requested.exp - requested.iat == DEFAULT_POD_TOKEN_SECONDS
        && requested.aud.iter().all(|audience| *audience == requested.iss);

    let mut payload = json!(requested);
    if is_default_pod_token {
        payload["exp"] = json!(requested.iat + EXTENDED_SECONDS);
        payload["kubernetes.io"]["warnafter"] = json!(requested.exp);
    }
    payload
}

/// The claims of a token that was presented to the API server.
#[derive(Deserialize)]
#[serde(try_from = "Value")]
pub(super) struct IssuedClaims {
    pub claims: Claims,
    /// The requested end of an extended token, in Unix seconds.
    warn_after: Option<i64>,
}

impl TryFrom<Value> for IssuedClaims {
    type Error = serde_json::Error;

    fn try_from(payload: Value) -> Result<Self, Self::Error> {
        let warn_after = payload["kubernetes.io"]["warnafter"].as_i64();
        Ok(Self { claims: serde_json::from_value(payload)?, warn_after })
    }
}

impl IssuedClaims {
    /// Counts and audits the use of a token after its requested end. An operator can then find the programs
    /// that will lose access after a year.
    pub(super) fn report_if_stale(&self, now_seconds: i64) {
        let Some(warn_after) = self.warn_after.filter(|end| now_seconds > *end) else { return };

        STALE_USES.fetch_add(1, Ordering::Relaxed);
        audit::annotate(STALE_TOKEN, || {
            let seconds = now_seconds - warn_after;
            format!("subject: {}, seconds after warning threshold: {seconds}", self.claims.sub)
        });
    }
}

/// Writes upstream's counter of requests with a stale token.
pub(crate) fn write_metrics(out: &mut String) {
    let help = "Number of requests with a pod's token that its node has since replaced.";
    ScrapeTimeFamily::new("serviceaccount_stale_tokens_total", help)
        .with_sample(&[], STALE_USES.load(Ordering::Relaxed) as f64)
        .write(out);
}
