//! Signs approved requests with the cluster's CA (upstream's `csrsigning`).
//!
//! Why the key is behind a function: no controller needs to hold it, and one in a process of its
//! own would ask somebody else.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use serde_json::json;

use super::{KUBELET_CLIENT, NODE_PREFIX, has, has_usages, is_issued, kubelet_client_fault};
use super::{parse, usages};
use crate::object::csr::SigningRequest;
use crate::object::status::Result;
use crate::object::{Value, meta, time};
use crate::reconcile::change::Pass;
use crate::reconcile::driver::{Action, Controller};
use crate::reconcile::informer::{Followed, Subscription};
use crate::reconcile::{Change, Informer, Informers, Object, ObjectKey, Queue};
use crate::stdx::clock::SharedClock;

/// Makes a certificate (PEM) of a request, for these usages and at most this long.
pub type Sign = Arc<
    dyn Fn(&SigningRequest, &[String], Duration) -> std::result::Result<String, String>
        + Send
        + Sync,
>;

/// The longest life that is given (upstream's `--cluster-signing-duration`).
const LIFE_MAX: Duration = Duration::from_secs(365 * 86_400);
/// The shortest, whatever is asked for (upstream's).
const LIFE_MIN: Duration = Duration::from_secs(600);

/// The controller.
pub struct Signer {
    requests: Informer<CertificateSigningRequest>,
    sign: Sign,
    clock: SharedClock,
}

impl Signer {
    /// Signs with `sign`.
    pub fn new(informers: &Informers, sign: Sign, clock: SharedClock) -> Self {
        Self { requests: informers.of(), sign, clock }
    }
}

/// What stands against signing; `None` for a signer that is not ours.
fn judge(
    signer: &str,
    request: &SigningRequest,
    usages: &[String],
) -> Option<std::result::Result<(), String>> {
    let fault = match signer {
        KUBELET_CLIENT => kubelet_client_fault(request, usages).map(str::to_owned),
        "kubernetes.io/kubelet-serving" => kubelet_serving_fault(request, usages),
        "kubernetes.io/kube-apiserver-client" => client_fault(usages),
        _ => return None,
    };
    Some(fault.map_or(Ok(()), Err))
}

fn kubelet_serving_fault(request: &SigningRequest, usages: &[String]) -> Option<String> {
    let fault = if request.organizations != ["system:nodes"] {
        "subject organization is not system:nodes"
    } else if request.dns_names + request.ip_addresses == 0 {
        "DNS or IP subjectAltName is required"
    } else if request.email_addresses > 0 {
        "Email subjectAltNames are not allowed"
    } else if request.uris > 0 {
        "URI subjectAltNames are not allowed"
    } else if !has_usages(usages, "server auth") {
        "usages did not match [digital signature key encipherment server auth]"
    } else if !request.common_name.starts_with(NODE_PREFIX) {
        "subject common name does not begin with system:node:"
    } else {
        return None;
    };
    Some(fault.to_owned())
}

fn client_fault(usages: &[String]) -> Option<String> {
    let known = ["digital signature", "key encipherment", "client auth"];
    if let Some(odd) = usages.iter().find(|usage| !known.contains(&usage.as_str())) {
        return Some(format!("invalid usage for client certificate: {odd}"));
    }
    let has = usages.iter().any(|usage| usage == "client auth");
    (!has).then(|| "missing required usage for client certificate: client auth".to_owned())
}

fn life(asked: Option<i32>) -> Duration {
    let asked = asked.and_then(|seconds| u64::try_from(seconds).ok()).map(Duration::from_secs);
    asked.map_or(LIFE_MAX, |asked| asked.clamp(LIFE_MIN, LIFE_MAX))
}

#[async_trait]
impl Controller for Signer {
    fn name(&self) -> &'static str {
        "csrsigning"
    }

    fn reads(&self) -> Vec<Arc<dyn Followed>> {
        vec![Arc::new(self.requests.clone())]
    }

    fn keys(&self) -> Vec<ObjectKey> {
        self.requests.keys()
    }

    fn watch(&self, queue: &Queue<ObjectKey>) -> Vec<Subscription> {
        let queue = queue.clone();
        vec![self.requests.subscribe(move |notice| {
            notice.new.into_iter().for_each(|request| queue.add(request.key()));
        })]
    }

    async fn reconcile(&self, key: &ObjectKey, pass: &Pass) -> Result<Action> {
        let Some(csr) = self.requests.at(key) else { return Ok(Action::Await) };
        let is_due = has(&csr, "Approved") && !has(&csr, "Denied") && !has(&csr, "Failed");
        if !is_due || is_issued(&csr) {
            return Ok(Action::Await);
        }
        let Ok(request) = parse(&csr) else { return Ok(Action::Await) };
        let verdict = judge(&csr.spec.signer_name, &request, usages(&csr));
        let Some(verdict) = verdict else { return Ok(Action::Await) };
        let life = life(csr.spec.expiration_seconds);
        let made = verdict.and_then(|()| (self.sign)(&request, usages(&csr), life));
        let mut object = csr.to_value();
        match made {
            Ok(pem) => {
                use base64::Engine;
                let text = base64::engine::general_purpose::STANDARD.encode(pem);
                meta::set(&mut object, &["status", "certificate"], text);
            }
            Err(why) => {
                let failed = json!({"type": "Failed", "status": "True", "message": why,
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
        let words = |list: &[&str]| list.iter().map(|one| (*one).to_owned()).collect::<Vec<_>>();
        let client = words(&["digital signature", "client auth"]);
        let server = words(&["digital signature", "key encipherment", "server auth"]);
        let mut user = SigningRequest::default();
        user.common_name = "eve".to_owned();
        let mut node = SigningRequest::default();
        node.common_name = "system:node:a".to_owned();
        node.organizations = words(&["system:nodes"]);
        let mut named = node.clone();
        named.dns_names = 1;
        for (signer, request, usages, good) in [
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
            let verdict = judge(signer, request, usages).map(|verdict| verdict.is_ok());
            assert_eq!(verdict, good, "{signer} {request:?} {usages:?}");
        }
        assert_eq!(life(Some(60)), LIFE_MIN);
        assert_eq!(life(Some(i32::MAX)), LIFE_MAX);
        assert_eq!(life(Some(3600)), Duration::from_secs(3600));
    }
}
