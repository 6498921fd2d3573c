//! Signs approved CSRs with the cluster CA (upstream's `csrsigning`).
//!
//! Signing goes through a callback, so the controller never holds the CA key and could use a remote
//! signer.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use base64::Engine;
use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use serde_json::json;

use super::{KUBELET_CLIENT, has_condition, has_usages, is_issued, kubelet_client_error};
use super::{parse, requested_key_usages};
use crate::controllers::common::handlers;
use crate::object::csr::SigningRequest;
use crate::object::status::Result;
use crate::object::well_known::{NODE_USER_PREFIX, signer};
use crate::object::{Value, meta, time};
use crate::reconcile::change::Pass;
use crate::reconcile::driver::{Action, Controller};
use crate::reconcile::informer::{CacheSync, Subscription};
use crate::reconcile::{Change, Informer, Informers, Object, ObjectKey, Queue};
use crate::stdx::clock::SharedClock;

/// Signs a CSR with the given usages and maximum lifetime, and returns the certificate as PEM.
pub type Sign = Arc<
    dyn Fn(&SigningRequest, &[String], Duration) -> std::result::Result<String, String>
        + Send
        + Sync,
>;

/// The maximum certificate lifetime (upstream's `--cluster-signing-duration`).
const LIFETIME_MAX: Duration = Duration::from_secs(365 * 86_400);
/// The minimum certificate lifetime, as upstream.
const LIFETIME_MIN: Duration = Duration::from_secs(600);

/// The CSR signing controller.
pub struct Signer {
    requests: Informer<CertificateSigningRequest>,
    sign: Sign,
    clock: SharedClock,
}

impl Signer {
    pub fn new(informers: &Informers, sign: Sign, clock: SharedClock) -> Self {
        Self { requests: informers.of(), sign, clock }
    }
}

/// Validates a CSR against its signer's rules. Returns `None` for a signer that is not built in.
fn validate(
    signer_name: &str,
    request: &SigningRequest,
    usages: &[String],
) -> Option<std::result::Result<(), String>> {
    let error = match signer_name {
        KUBELET_CLIENT => kubelet_client_error(request, usages).map(str::to_owned),
        signer::KUBELET_SERVING => kubelet_serving_error(request, usages),
        signer::API_CLIENT => client_usages_error(usages),
        _ => return None,
    };
    Some(error.map_or(Ok(()), Err))
}

fn kubelet_serving_error(request: &SigningRequest, usages: &[String]) -> Option<String> {
    let error = if request.organizations != ["system:nodes"] {
        "subject organization is not system:nodes"
    } else if request.dns_names + request.ip_addresses == 0 {
        "DNS or IP subjectAltName is required"
    } else if request.email_addresses > 0 {
        "Email subjectAltNames are not allowed"
    } else if request.uris > 0 {
        "URI subjectAltNames are not allowed"
    } else if !has_usages(usages, "server auth") {
        "usages did not match [digital signature key encipherment server auth]"
    } else if !request.common_name.starts_with(NODE_USER_PREFIX) {
        "subject common name does not begin with system:node:"
    } else {
        return None;
    };
    Some(error.to_owned())
}

fn client_usages_error(usages: &[String]) -> Option<String> {
    let known = ["digital signature", "key encipherment", "client auth"];
    if let Some(invalid) = usages.iter().find(|usage| !known.contains(&usage.as_str())) {
        return Some(format!("invalid usage for client certificate: {invalid}"));
    }

    let has = usages.iter().any(|usage| usage == "client auth");
    (!has).then(|| "missing required usage for client certificate: client auth".to_owned())
}

fn certificate_lifetime(requested: Option<i32>) -> Duration {
    let requested =
        requested.and_then(|seconds| u64::try_from(seconds).ok()).map(Duration::from_secs);
    requested.map_or(LIFETIME_MAX, |requested| requested.clamp(LIFETIME_MIN, LIFETIME_MAX))
}

#[async_trait]
impl Controller for Signer {
    fn name(&self) -> &'static str {
        "csrsigning"
    }

    fn reads(&self) -> Vec<Arc<dyn CacheSync>> {
        vec![Arc::new(self.requests.clone())]
    }

    fn keys(&self) -> Vec<ObjectKey> {
        self.requests.keys()
    }

    fn watch(&self, queue: &Queue<ObjectKey>) -> Vec<Subscription> {
        vec![handlers::enqueue_self(&self.requests, queue)]
    }

    async fn reconcile(&self, key: &ObjectKey, pass: &Pass) -> Result<Action> {
        let Some(csr) = self.requests.get_by_key(key) else { return Ok(Action::Await) };
        let is_approved = has_condition(&csr, "Approved")
            && !has_condition(&csr, "Denied")
            && !has_condition(&csr, "Failed");
        if !is_approved || is_issued(&csr) {
            return Ok(Action::Await);
        }

        let Some(request) = parse(&csr) else { return Ok(Action::Await) };
        let validation = validate(&csr.spec.signer_name, &request, requested_key_usages(&csr));
        let Some(validation) = validation else { return Ok(Action::Await) };
        let lifetime = certificate_lifetime(csr.spec.expiration_seconds);
        let signed =
            validation.and_then(|()| (self.sign)(&request, requested_key_usages(&csr), lifetime));

        let mut object = csr.to_value();
        match signed {
            Ok(pem) => {
                let text = base64::engine::general_purpose::STANDARD.encode(pem);
                meta::set(&mut object, &["status", "certificate"], text);
            }
            Err(message) => {
                let failed = json!({"type": "Failed", "status": "True", "message": message,
                    "reason": "SignerValidationFailure",
                    "lastUpdateTime": time::seconds(self.clock.now())});
                let conditions = meta::at(&object, &["status", "conditions"]);
                let mut conditions: Vec<Value> =
                    conditions.and_then(Value::as_array).cloned().unwrap_or_default();
                conditions.push(failed);
                meta::set(&mut object, &["status", "conditions"], conditions);
            }
        }

        pass.apply(Change::Update { target: csr.target().sub("status"), object }).await?;
        Ok(Action::Await)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[allow(clippy::field_reassign_with_default)] // some fields are the parser's own
    fn each_signer_has_its_rules() {
        let strings = |list: &[&str]| list.iter().map(|one| (*one).to_owned()).collect::<Vec<_>>();
        let client = strings(&["digital signature", "client auth"]);
        let server = strings(&["digital signature", "key encipherment", "server auth"]);
        let mut user = SigningRequest::default();
        user.common_name = "eve".to_owned();
        let mut node = SigningRequest::default();
        node.common_name = "system:node:a".to_owned();
        node.organizations = strings(&["system:nodes"]);
        let mut named = node.clone();
        named.dns_names = 1;
        for (signer, request, usages, valid) in [
            (KUBELET_CLIENT, &node, &client, Some(true)),
            (KUBELET_CLIENT, &node, &server, Some(false)),
            (KUBELET_CLIENT, &named, &client, Some(false)),
            (KUBELET_CLIENT, &user, &client, Some(false)),
            ("kubernetes.io/kubelet-serving", &named, &server, Some(true)),
            ("kubernetes.io/kubelet-serving", &node, &server, Some(false)),
            ("kubernetes.io/kube-apiserver-client", &user, &client, Some(true)),
            ("kubernetes.io/kube-apiserver-client", &user, &server, Some(false)),
            ("example.com/own", &user, &client, None),
        ] {
            let validation = validate(signer, request, usages).map(|validation| validation.is_ok());
            assert_eq!(validation, valid, "{signer} {request:?} {usages:?}");
        }
    }

    #[test]
    fn a_certificate_lasts_a_year_unless_less_is_requested() {
        let year = 365 * 24 * 3600;
        for (requested, expected) in
            [(None, year), (Some(i32::MAX), year), (Some(3600), 3600), (Some(1), 600)]
        {
            assert_eq!(certificate_lifetime(requested).as_secs(), expected);
        }
    }
}
