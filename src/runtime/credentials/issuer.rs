//! Obtains one certificate of a pod through PodCertificateRequests, and renews it with a new key.
//!
//! Upstream gives up for good on a request that is denied or has failed. Here another follows after a
//! backoff, so that a signer's passing fault does not let the certificates of running pods expire.

use std::convert::Infallible;
use std::path::PathBuf;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use k8s_openapi::api::core::v1 as core;
use serde_json::json;

use super::certificate::{Certificate, Credential, State};
use crate::client::error::is_retryable;
use crate::client::{Target, WriteOptions};
use crate::object::{Gvr, Status, Value, meta, time};
use crate::reconcile::{EventType, Object};
use crate::runtime::SharedHost;
use crate::runtime::pod::model::PodModel;
use crate::stdx::budget::{Tenant, Turns};
use crate::stdx::crypto::generate::{KeyError, NewKey, generate_key};
use crate::stdx::crypto::keys::certificate_blocks;
use crate::stdx::ids;
use crate::stdx::os::optional_io::or_log;
use crate::stdx::tasks::backoff::Backoff;
use crate::stdx::tasks::blocking::spawn_blocking;
use crate::stdx::tasks::retry::Retry;

const SIGNER_BACKOFF: Backoff = Backoff::new(Duration::from_secs(10), Duration::from_secs(300));
const API_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));
/// The pauses between reads of a pending request. Most are answered at once, so reading costs less than a
/// watch.
const READ_BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(10));
const EARLY_READS: u32 = 6;
/// Keeps a node whose clock is ahead from renewing without a pause.
const RENEWAL_INTERVAL_MIN: Duration = Duration::from_secs(60);
/// The longest sleep before the clock is read again. Timers notice neither a corrected clock nor a suspended
/// host.
const SLEEP_MAX: Duration = Duration::from_secs(60);

/// Held while an RSA key is generated, so that pods can occupy only one core with that.
/// Namespaces take turns, so that one cannot delay the keys of the others.
static RSA_TURNS: LazyLock<Turns> = LazyLock::new(|| Turns::new(1));

/// Why a request has brought no certificate. The messages name no request, so that the events of repeated
/// attempts are counted as one.
#[derive(Debug, thiserror::Error)]
enum RequestError {
    #[error("the request was denied: {0}")]
    Denied(String),
    #[error("the signer has failed: {0}")]
    Failed(String),
    #[error("the signer's answer has no certificate or no times")]
    Incomplete,
    #[error("the request was deleted without an answer: check that the signer runs")]
    Deleted,
    #[error(transparent)]
    Api(#[from] Status),
}

#[derive(Clone)]
pub(super) struct Issuer {
    pub host: SharedHost,
    pub model: Arc<PodModel>,
    pub certificate: Arc<Certificate>,
    /// Where an earlier process has left the credential.
    pub state_file: PathBuf,
    pub on_change: Arc<dyn Fn() + Send + Sync>,
}

impl Issuer {
    pub async fn run(self) -> anyhow::Result<()> {
        let mut current = match self.restore().await {
            Some(credential) => credential,
            None => self.obtain().await?,
        };

        let mut pause = Duration::ZERO;
        loop {
            self.certificate.state.send_replace(State::Issued(current.clone()));
            (self.on_change)();

            tokio::time::sleep(pause).await;
            self.sleep_until(current.renew_at).await;
            let renewed = tokio::select! {
                renewed = self.obtain() => renewed?,
                never = self.warn_when_late(&current) => match never {},
            };
            current = renewed;
            pause = RENEWAL_INTERVAL_MIN;
        }
    }

    async fn restore(&self) -> Option<Arc<Credential>> {
        // This task may have been restarted.
        if let Ok(credential) = self.certificate.current() {
            return Some(credential);
        }

        let bytes = or_log(tokio::fs::read(&self.state_file).await, &self.state_file)?;
        serde_json::from_slice(&bytes).ok().map(Arc::new)
    }

    /// Makes requests for one new key until a certificate is issued.
    async fn obtain(&self) -> anyhow::Result<Arc<Credential>> {
        let key = self.new_key().await?;
        let mut signer_retry = Retry::new(SIGNER_BACKOFF);
        let mut api_retry = Retry::new(API_BACKOFF);

        loop {
            let error = match self.request(&key).await {
                Ok(credential) => return Ok(Arc::new(credential)),
                Err(error) => error,
            };

            self.report(&error);
            match error {
                RequestError::Api(_) => api_retry.sleep().await,
                _ => signer_retry.sleep().await,
            }
        }
    }

    async fn new_key(&self) -> anyhow::Result<NewKey> {
        let key_type = self.certificate.source.key_type.clone();
        let tenant = Tenant::namespace(self.model.pod.namespace());
        let turn =
            if key_type.starts_with("RSA") { Some(RSA_TURNS.acquire(&tenant).await) } else { None };

        // The thread keeps the turn even if the pod is deleted meanwhile.
        let key = spawn_blocking(move || {
            let _turn = turn;
            generate_key(&key_type)
        });
        match key.await? {
            // Release 0.2.0 stores any type, and a pod's volumes cannot change.
            Err(error @ KeyError::UnknownType(_)) => {
                let message = error.to_string();
                self.certificate.state.send_replace(State::Failed { is_denied: false, message });
                std::future::pending().await
            }
            key => Ok(key?),
        }
    }

    async fn request(&self, key: &NewKey) -> Result<Credential, RequestError> {
        let client = &self.host.client;
        let gvr = Gvr::new("certificates.k8s.io", "v1", "podcertificaterequests");
        let namespace = self.model.pod.namespace();
        let name = format!("req-{}", ids::suffix(10));

        let request = self.build_request(&name, key).await?;
        client.create(&Target::all(&gvr, namespace), request, &WriteOptions::default()).await?;
        tracing::debug!(namespace, pod = self.model.pod.name(), name, "requested a certificate");

        let mut retry = Retry::new(READ_BACKOFF);
        loop {
            retry.sleep().await;
            match client.get(&Target::object(&gvr, namespace, &name)).await {
                Ok(request) => {
                    if let Some(answer) = read_answer(&request["status"], key) {
                        return answer;
                    }
                }
                // The master that answers may not know the request yet.
                Err(_) if retry.failures() < EARLY_READS => {}
                // A node may read only requests that name it, which a deleted one does not.
                Err(status) if matches!(status.code, 403 | 404) => {
                    return Err(RequestError::Deleted);
                }
                Err(status) if is_retryable(&status) || status.code == 429 => {}
                Err(status) => return Err(status.into()),
            }
        }
    }

    async fn build_request(&self, name: &str, key: &NewKey) -> Result<Value, Status> {
        let pod = &self.model.pod;
        let source = &self.certificate.source;

        let account = self.model.spec().service_account_name.as_deref().unwrap_or("default");
        let account = Target::object(&core::ServiceAccount::gvr(), pod.namespace(), account);
        let account = self.host.client.get(&account).await?;
        let node = Target::object(&core::Node::gvr(), "", &self.host.config.name);
        let node = self.host.client.get(&node).await?;

        let owner =
            json!({"apiVersion": "v1", "kind": "Pod", "name": pod.name(), "uid": pod.uid()});
        Ok(json!({
            "apiVersion": "certificates.k8s.io/v1",
            "kind": "PodCertificateRequest",
            "metadata": {"name": name, "namespace": pod.namespace(), "ownerReferences": [owner]},
            "spec": {
                "signerName": source.signer_name,
                "podName": pod.name(),
                "podUID": pod.uid(),
                "serviceAccountName": meta::name(&account),
                "serviceAccountUID": meta::uid(&account),
                "nodeName": meta::name(&node),
                "nodeUID": meta::uid(&node),
                "maxExpirationSeconds": source.max_expiration_seconds,
                "stubPKCS10Request": STANDARD.encode(&key.request),
                "unverifiedUserAnnotations": source.user_annotations,
            },
        }))
    }

    fn report(&self, error: &RequestError) {
        let is_denied = matches!(error, RequestError::Denied(_));
        self.warn(if is_denied { "Denied" } else { "Failed" }, &format!("was not issued: {error}"));

        if self.certificate.current().is_err() {
            let signer = &self.certificate.source.signer_name;
            let message = format!("no certificate from the signer {signer:?}: {error}");
            self.certificate.state.send_replace(State::Failed { is_denied, message });
        }
    }

    async fn warn_when_late(&self, current: &Credential) -> Infallible {
        let end = current.expires_at;

        self.sleep_until(current.overdue_at()).await;
        let problem = format!("is not renewed yet, and is valid until {end}: check the signer");
        self.warn("CertificateOverdueForRefresh", &problem);

        self.sleep_until(end).await;
        self.warn("CertificateExpired", &format!("expired at {end}: check the signer"));
        std::future::pending().await
    }

    fn warn(&self, reason: &str, problem: &str) {
        let Certificate { volume, source, .. } = &*self.certificate;
        let signer = &source.signer_name;
        let message = format!("The certificate of {signer:?} for volume {volume:?} {problem}");
        self.host.pod_event(&self.model, EventType::Warning, reason, message);
    }

    async fn sleep_until(&self, time: Timestamp) {
        loop {
            let left = time.duration_since(self.host.clock.now());
            if !left.is_positive() {
                return;
            }
            tokio::time::sleep(left.unsigned_abs().min(SLEEP_MAX)).await;
        }
    }
}

/// Reads the signer's answer from a request's status. Returns `None` while there is none. The API admits only
/// one condition, which is true.
fn read_answer(status: &Value, key: &NewKey) -> Option<Result<Credential, RequestError>> {
    let condition = &status["conditions"][0];
    let cause =
        [meta::text(condition, &["reason"]), meta::text(condition, &["message"])].join(": ");

    match condition["type"].as_str()? {
        "Issued" => Some(read_credential(status, key).ok_or(RequestError::Incomplete)),
        "Denied" => Some(Err(RequestError::Denied(cause))),
        _ => Some(Err(RequestError::Failed(cause))),
    }
}

fn read_credential(status: &Value, key: &NewKey) -> Option<Credential> {
    let chain = certificate_blocks(meta::text(status, &["certificateChain"])).concat();
    let renew_at = time::parse(meta::text(status, &["beginRefreshAt"]))?;
    let expires_at = time::parse(meta::text(status, &["notAfter"]))?;

    (!chain.is_empty()).then(|| Credential { key: key.pem.clone(), chain, renew_at, expires_at })
}
