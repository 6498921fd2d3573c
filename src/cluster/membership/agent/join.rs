//! TLS bootstrap: exchanges a join token for a client certificate.
//!
//! The master is authenticated first: its CA must match the hash in the token. Only then is the token
//! sent, and only to request a certificate. The certificate authenticates all later requests.

use std::time::Duration;

use anyhow::Context as _;
use base64::Engine;
use futures::StreamExt;
use http::{HeaderMap, Request, header};
use http_body_util::{BodyExt as _, Full, Limited};
use jiff::Timestamp;
use rcgen::KeyPair;
use serde_json::json;

use super::identity;
use crate::certificates::ca_hash::PinnedAuthority;
use crate::certificates::request::pem;
use crate::client::http::Http;
use crate::client::kubeconfig::Access;
use crate::client::servers::{Server, run_hedged_attempts};
use crate::client::{Client, ListOptions, Target, WatchEvent, WriteOptions};
use crate::cluster::membership::outage::MasterOutageTracker;
use crate::cluster::membership::token::JoinToken;
use crate::object::oldest_release;
use crate::object::well_known::signer;
use crate::object::{Gvr, Status, Value, meta};
use crate::stdx::net::connector;
use crate::stdx::tasks::Tasks;
use crate::stdx::tasks::backoff::Backoff;
use crate::stdx::tasks::retry::Retry;

/// Timeout for the TCP connect, and again for the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
/// Delay after which the next `--join` address is tried in parallel.
const FAILOVER_DELAY: Duration = Duration::from_secs(1);
/// Backoff while no master is reachable.
const RETRY: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(15));
/// Maximum clock skew relative to the master. Certificates are backdated by five minutes.
const CLOCK_SKEW_MAX_SECONDS: i64 = 4 * 60;
const VERSION_BYTES_MAX: usize = 64 * 1024;
/// How long a CertificateSigningRequest may be pending before a hint about manual approval is logged.
const APPROVAL_HINT_DELAY: Duration = Duration::from_secs(10);
/// The User-Agent header of the requests made during TLS bootstrap.
pub(in crate::cluster::membership) const USER_AGENT: &str =
    concat!("clusterd-agent/", env!("CARGO_PKG_VERSION"));

/// The error of one join attempt.
enum JoinError {
    /// No master is available; a retry may succeed.
    Transient(anyhow::Error),
    /// A join error that retrying cannot fix.
    Permanent(anyhow::Error),
}

impl From<anyhow::Error> for JoinError {
    fn from(error: anyhow::Error) -> Self {
        Self::Permanent(error)
    }
}

/// The result of a successful bootstrap.
pub struct BootstrapResult {
    pub certificate_pem: String,
    pub ca_pem: String,
}

/// Obtains a certificate for `node` from any of `servers`, retrying while none is reachable.
pub async fn join(
    servers: &[String],
    token: &JoinToken,
    node: &str,
    key: &KeyPair,
) -> anyhow::Result<BootstrapResult> {
    let result =
        with_token_client(servers, token, async |http| certificate(http, node, key).await).await?;
    let (certificate_pem, ca_pem) = result;
    Ok(BootstrapResult { certificate_pem, ca_pem })
}

/// Verifies a master against the CA hash in the join token, then runs the callback with an API client
/// that authenticates with the token. Retries while no master is reachable. Returns the callback's result
/// and the cluster CA.
pub async fn with_token_client<T>(
    servers: &[String],
    token: &JoinToken,
    what: impl AsyncFn(&Http) -> anyhow::Result<T>,
) -> anyhow::Result<(T, String)> {
    let mut retry = Retry::new(RETRY);
    let mut outage = MasterOutageTracker::default();
    loop {
        match attempt_with_pinned_ca(servers, token, &what).await {
            Ok(response) => return Ok(response),
            Err(JoinError::Permanent(error)) => return Err(error),
            Err(JoinError::Transient(error)) => {
                outage.log("failed to join the cluster, retrying", &servers.join(","), &error);
                retry.sleep().await;
            }
        }
    }
}

async fn attempt_with_pinned_ca<T>(
    servers: &[String],
    token: &JoinToken,
    what: &impl AsyncFn(&Http) -> anyhow::Result<T>,
) -> Result<(T, String), JoinError> {
    let probing = run_hedged_attempts(servers.to_vec(), FAILOVER_DELAY, |server| async move {
        fetch_pinned_ca(&server, &token.pin).await.map(|ca_pem| (server, ca_pem))
    });
    let (server, ca_pem) = probing.await.map_err(combine_errors)?;

    let access = Access {
        server,
        others: servers.to_vec(),
        authority: ca_pem.clone().into_bytes(),
        token: Some(token.bearer()),
        ..Access::default()
    };

    let tasks = Tasks::new();
    let http = Http::new(&access, USER_AGENT, tasks.clone())?;
    let result = async {
        check_master(&http).await?;
        what(&http).await
    };
    let result = result.await;

    // Close the client's idle connection, which would otherwise delay the shutdown of its tasks.
    drop(http);
    tasks.shutdown().await;

    match result {
        Ok(response) => Ok((response, ca_pem)),
        Err(error) => Err(match error.downcast_ref::<Status>() {
            Some(status) if status.code == 401 => JoinError::Permanent(anyhow::anyhow!(
                "the master does not accept the token: it has expired, was deleted, or belongs \
                 to another cluster; create a new one with `clusterd token create`"
            )),
            Some(status) if status.code >= 500 || status.code == 429 => JoinError::Transient(error),
            _ => JoinError::Permanent(error),
        }),
    }
}

/// Combines the join errors from all masters. A permanent error takes precedence over transient ones.
fn combine_errors(errors: Vec<JoinError>) -> JoinError {
    let mut transient = Vec::new();
    for error in errors {
        match error {
            JoinError::Permanent(_) => return error,
            JoinError::Transient(error) => transient.push(format!("{error:#}")),
        }
    }
    JoinError::Transient(anyhow::anyhow!(transient.join("; ")))
}

/// Fetches a master's CA certificate and checks it against `pin`, the hash in the join token. Sends no
/// credentials.
async fn fetch_pinned_ca(server: &str, pin: &str) -> Result<String, JoinError> {
    let master = Server::parse(server, None).context("--join")?;
    let transient =
        |error: std::io::Error| JoinError::Transient(anyhow::anyhow!("{}: {error}", master.url));
    let connecting = tokio::time::timeout(CONNECT_TIMEOUT, master.connect());
    let tcp = match connecting.await {
        Ok(tcp) => tcp.map_err(transient)?,
        Err(elapsed) => return Err(transient(elapsed.into())),
    };

    let authority = PinnedAuthority::new(pin);
    let config = authority.client_config().context("failed to build the TLS configuration")?;
    let handshake = connector::start_tls(config, master.name.clone(), tcp);
    match tokio::time::timeout(CONNECT_TIMEOUT, handshake).await {
        Ok(Ok(_)) => {}
        Ok(Err(error)) => return Err(explain_tls_error(server, error)),
        Err(elapsed) => return Err(transient(elapsed.into())),
    }

    let found = authority.found().context("the master presented no certificate")?;
    Ok(pem("CERTIFICATE", &found))
}

/// Turns a TLS handshake error into an actionable message.
fn explain_tls_error(server: &str, error: std::io::Error) -> JoinError {
    use rustls::CertificateError as CertError;
    let tls = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>());
    let Some(rustls::Error::InvalidCertificate(reason)) = tls else {
        return JoinError::Transient(anyhow::anyhow!("{server}: {error}"));
    };

    let now = Timestamp::now();
    let text = match reason {
        CertError::UnknownIssuer => format!(
            "{server} does not belong to the token's cluster (the CA hash differs); \
             nothing was sent to it. A token from before a CA rotation must be replaced"
        ),
        CertError::NotValidYet | CertError::NotValidYetContext { .. } => format!(
            "this host's clock is behind: at {now} the certificate of {server} is not valid \
             yet; set the clock (NTP) and restart"
        ),
        CertError::Expired | CertError::ExpiredContext { .. } => format!(
            "the certificate of {server} has expired according to this host's clock ({now}); \
             set the clock (NTP) and restart"
        ),
        CertError::NotValidForName | CertError::NotValidForNameContext { .. } => format!(
            "the certificate of {server} is not valid for this address. If this is the \
             master's address in a private network, the master uses another network: set \
             `node-ip` to this address in the master's /etc/clusterd/config.yaml, run `clusterd \
             reload` there, and join again. Use --tls-san instead only for a name, a load \
             balancer or a NAT gateway"
        ),
        _ => format!("{server}: {error}"),
    };
    JoinError::Permanent(anyhow::anyhow!(text))
}

/// Fails if the master is too old, or if its clock differs from this host's.
async fn check_master(http: &Http) -> anyhow::Result<()> {
    let request = Request::builder().uri("/version").body(Full::default())?;
    let (head, body) = http.send(request).await?.into_parts();
    check_clock_skew(&head.headers)?;

    let body = Limited::new(body, VERSION_BYTES_MAX).collect().await;
    let body = body.map_err(|error| Status::unavailable(error.to_string()))?;
    oldest_release::check_master(&body.to_bytes()).context("cannot join this master")
}

/// Fails early on clock skew, which would otherwise cause obscure certificate errors.
fn check_clock_skew(headers: &HeaderMap) -> anyhow::Result<()> {
    let date = headers.get(header::DATE).and_then(|date| date.to_str().ok());
    let date = date.and_then(|date| jiff::fmt::rfc2822::parse(date).ok());
    let Some(masters) = date.map(|date| date.timestamp()) else { return Ok(()) };

    let ahead = Timestamp::now().as_second() - masters.as_second();
    anyhow::ensure!(
        ahead.abs() <= CLOCK_SKEW_MAX_SECONDS,
        "this host's clock is {} seconds {} the master's ({masters}): synchronize the clocks \
         (NTP) and restart",
        ahead.abs(),
        if ahead > 0 { "ahead of" } else { "behind" },
    );
    Ok(())
}

pub(crate) fn csr_gvr() -> Gvr {
    Gvr::new("certificates.k8s.io", "v1", "certificatesigningrequests")
}

/// Creates a CertificateSigningRequest for `node` and waits for the certificate.
pub async fn certificate(http: &Http, node: &str, key: &KeyPair) -> anyhow::Result<String> {
    submit_request(http, &identity::request(node, key)?).await
}

/// Like [`certificate`], for a request in PEM.
pub(in crate::cluster::membership) async fn submit_request(
    client: &dyn Client,
    request: &str,
) -> anyhow::Result<String> {
    let request = base64::engine::general_purpose::STANDARD.encode(request);
    let body = json!({
        "apiVersion": "certificates.k8s.io/v1",
        "kind": "CertificateSigningRequest",
        "metadata": {"generateName": "node-csr-"},
        "spec": {
            "request": request,
            "signerName": signer::KUBELET_CLIENT,
            "usages": ["digital signature", "client auth"],
        },
    });

    let all = Target::all(&csr_gvr(), "");
    let result = client.create(&all, body, &WriteOptions::default()).await?;
    wait_for_certificate(client, meta::name(&result), meta::resource_version(&result).to_owned())
        .await
}

/// Waits until the CertificateSigningRequest `name` is signed, watching from resource version `revision`.
pub(super) async fn wait_for_certificate(
    client: &dyn Client,
    name: &str,
    revision: String,
) -> anyhow::Result<String> {
    let waiting = wait_for_csr_result(client, name, revision);
    tokio::pin!(waiting);
    tokio::select! {
        decided = &mut waiting => return decided,
        () = tokio::time::sleep(APPROVAL_HINT_DELAY) => {}
    }

    tracing::info!(
        "certificate request is pending; to approve it, run: kubectl certificate approve {name}"
    );
    waiting.await
}

/// Watches a CertificateSigningRequest until it is issued, denied, failed or deleted.
async fn wait_for_csr_result(
    client: &dyn Client,
    name: &str,
    mut revision: String,
) -> anyhow::Result<String> {
    let all = Target::all(&csr_gvr(), "");
    loop {
        let options = ListOptions {
            field_selector: format!("metadata.name={name}"),
            resource_version: revision.clone(),
            ..ListOptions::default()
        };
        let mut watch = client.watch(&all, &options).await?;
        while let Some(event) = watch.next().await {
            let object: Value = match event? {
                WatchEvent::Added(bytes) | WatchEvent::Modified(bytes) => {
                    serde_json::from_slice(&bytes)?
                }
                WatchEvent::Deleted(_) => anyhow::bail!("the request {name} was deleted"),
                WatchEvent::Bookmark { .. } => continue,
            };

            meta::resource_version(&object).clone_into(&mut revision);
            if let Some(end) = issuance_result(&object) {
                return end;
            }
        }
    }
}

fn issuance_result(request: &Value) -> Option<anyhow::Result<String>> {
    let conditions = meta::at(request, &["status", "conditions"]).and_then(Value::as_array);
    let failure = conditions
        .into_iter()
        .flatten()
        .find(|one| matches!(meta::text(one, &["type"]), "Denied" | "Failed"));
    if let Some(condition) = failure {
        let reason = meta::text(condition, &["message"]);
        let reason = if reason.is_empty() { "an administrator denied it" } else { reason };
        let what = match meta::text(request, &["spec", "signerName"]) {
            crate::object::node_identity::SERVING_SIGNER => "no serving certificate was issued",
            _ => "this machine may not join",
        };
        return Some(Err(anyhow::anyhow!("{what}: {reason}")));
    }

    let certificate = meta::text(request, &["status", "certificate"]);
    if certificate.is_empty() {
        return None;
    }
    let pem = base64::engine::general_purpose::STANDARD.decode(certificate);
    Some(
        pem.context("the issued certificate is not valid base64")
            .and_then(|pem| Ok(String::from_utf8(pem)?)),
    )
}
