//! From a token to a certificate.
//!
//! In this order: the master proves that it is the one the token means (its CA has the hash that
//! the token begins with); only then is the token shown, to ask for a certificate and for nothing
//! else; from then on the certificate is who we are.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use base64::Engine;
use futures::StreamExt;
use http::{Request, header};
use http_body_util::Full;
use jiff::Timestamp;
use rcgen::KeyPair;
use serde_json::json;
use tokio_rustls::TlsConnector;

use super::identity;
use crate::api::pki::pin::PinnedAuthority;
use crate::api::pki::request::pem;
use crate::client::http::Http;
use crate::client::kubeconfig::Access;
use crate::client::servers::{Server, in_turn};
use crate::client::{Client, ListOptions, Target, WatchEvent, WriteOptions};
use crate::membership::token::JoinToken;
use crate::object::{Gvr, Status, Value, meta};
use crate::stdx::backoff::Backoff;
use crate::stdx::tasks::Tasks;

/// How long a master may take to answer at all.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
/// Another master of `--join` is asked, too, when one has not answered after this time.
const NEXT_AFTER: Duration = Duration::from_secs(1);
/// Pauses between attempts while no master answers.
const RETRY: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(15));
/// How far this machine's clock may be from the master's. Certificates are valid from five minutes
/// before they are made.
const CLOCK_SKEW_MAX_SECONDS: i64 = 4 * 60;
/// After this time without a decision about a request we say what we wait for.
const DECISION_PATIENCE: Duration = Duration::from_secs(10);
/// The user agent of requests made before the node runs.
const AGENT: &str = concat!("clusterd-agent/", env!("CARGO_PKG_VERSION"));

/// Why there is no certificate.
enum Fault {
    /// No master answers; trying again may help.
    Away(anyhow::Error),
    /// It will not work this way, however often.
    Final(anyhow::Error),
}

impl From<anyhow::Error> for Fault {
    fn from(error: anyhow::Error) -> Self {
        Self::Final(error)
    }
}

/// What a new member gets.
pub struct Joined {
    /// The certificate.
    pub certificate_pem: String,
    /// The cluster's CA.
    pub ca_pem: String,
}

/// Gets a certificate for `node` from any of `servers`; waits as long as none answers.
pub async fn join(
    servers: &[String],
    token: &JoinToken,
    node: &str,
    key: &KeyPair,
) -> anyhow::Result<Joined> {
    let made = ask(servers, token, async |http| certificate(http, node, key).await).await?;
    let (certificate_pem, ca_pem) = made;
    Ok(Joined { certificate_pem, ca_pem })
}

/// Asks a master, once it has proved itself, for what the token is good for; waits as long as none
/// answers. Gives the cluster's CA along.
pub async fn ask<T>(
    servers: &[String],
    token: &JoinToken,
    what: impl AsyncFn(&Http) -> anyhow::Result<T>,
) -> anyhow::Result<(T, String)> {
    let mut failures = 0;
    loop {
        match attempt(servers, token, &what).await {
            Ok(answer) => return Ok(answer),
            Err(Fault::Final(error)) => return Err(error),
            Err(Fault::Away(error)) => {
                failures += 1;
                let pause = RETRY.delay(failures);
                tracing::warn!(?pause, "cannot join yet: {error:#}");
                tokio::time::sleep(pause).await;
            }
        }
    }
}

async fn attempt<T>(
    servers: &[String],
    token: &JoinToken,
    what: &impl AsyncFn(&Http) -> anyhow::Result<T>,
) -> Result<(T, String), Fault> {
    let asked = in_turn(servers.to_vec(), NEXT_AFTER, |server| async move {
        find_authority(&server, &token.pin).await.map(|ca_pem| (server, ca_pem))
    });
    let (server, ca_pem) = asked.await.map_err(worst)?;
    let access = Access {
        server,
        others: servers.to_vec(),
        authority: ca_pem.clone().into_bytes(),
        token: Some(token.bearer()),
        ..Access::default()
    };
    let tasks = Tasks::new();
    let http = Http::new(&access, AGENT, tasks.clone())?;
    let made = async {
        compare_clocks(&http).await?;
        what(&http).await
    };
    let made = made.await;
    // Its idle connection would be waited for.
    drop(http);
    tasks.shutdown().await;
    match made {
        Ok(answer) => Ok((answer, ca_pem)),
        Err(error) => Err(match error.downcast_ref::<Status>() {
            Some(status) if status.code == 401 => Fault::Final(anyhow::anyhow!(
                "the master does not accept the token: it has expired, was deleted, or was never \
                 its own; make a new one with `clusterd token create`"
            )),
            Some(status) if status.code >= 500 || status.code == 429 => Fault::Away(error),
            _ => Fault::Final(error),
        }),
    }
}

/// What is wrong when no master is the right one: what will not mend itself, if there is any.
fn worst(faults: Vec<Fault>) -> Fault {
    let mut away = Vec::new();
    for fault in faults {
        match fault {
            Fault::Final(_) => return fault,
            Fault::Away(error) => away.push(format!("{error:#}")),
        }
    }
    Fault::Away(anyhow::anyhow!(away.join("; ")))
}

/// The CA of the server, if it has this hash; nothing of ours was sent then.
async fn find_authority(server: &str, pin: &str) -> Result<String, Fault> {
    let master = Server::parse(server, None).context("--join")?;
    let away = |error: std::io::Error| Fault::Away(anyhow::anyhow!("{}: {error}", master.url));
    let connecting = tokio::time::timeout(CONNECT_TIMEOUT, master.connect());
    let tcp = match connecting.await {
        Ok(tcp) => tcp.map_err(away)?,
        Err(late) => return Err(away(late.into())),
    };
    let authority = PinnedAuthority::new(pin);
    let config = authority.client_config().context("TLS")?;
    let shaking = TlsConnector::from(Arc::new(config)).connect(master.name.clone(), tcp);
    match tokio::time::timeout(CONNECT_TIMEOUT, shaking).await {
        Ok(Ok(_)) => {}
        Ok(Err(error)) => return Err(judge(server, error)),
        Err(late) => return Err(away(late.into())),
    }
    let found = authority.found().context("the master showed no certificate")?;
    Ok(pem("CERTIFICATE", &found))
}

/// What a handshake that failed means to a person.
fn judge(server: &str, error: std::io::Error) -> Fault {
    use rustls::CertificateError as Bad;
    let tls = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>());
    let Some(rustls::Error::InvalidCertificate(why)) = tls else {
        return Fault::Away(anyhow::anyhow!("{server}: {error}"));
    };
    let now = Timestamp::now();
    let text = match why {
        Bad::UnknownIssuer => format!(
            "{server} is not the cluster that the token is from (its CA has another hash); \
             nothing was sent to it"
        ),
        Bad::NotValidYet | Bad::NotValidYetContext { .. } => format!(
            "this machine's clock is behind: it says {now}, when the certificate of {server} is \
             not valid yet; set the clock (NTP) and start again"
        ),
        Bad::Expired | Bad::ExpiredContext { .. } => format!(
            "this machine's clock says {now}, when the certificate of {server} has ended; set the \
             clock (NTP) and start again"
        ),
        Bad::NotValidForName | Bad::NotValidForNameContext { .. } => format!(
            "the certificate of {server} does not name this address; start the server with \
             --tls-san, or join by another of its addresses"
        ),
        _ => format!("{server}: {error}"),
    };
    Fault::Final(anyhow::anyhow!(text))
}

/// A wrong clock makes certificates useless in ways that nobody understands; so it is told here.
async fn compare_clocks(http: &Http) -> anyhow::Result<()> {
    let request = Request::builder().uri("/version").body(Full::default())?;
    let answer = http.send(request).await?;
    let date = answer.headers().get(header::DATE).and_then(|date| date.to_str().ok());
    let date = date.and_then(|date| jiff::fmt::rfc2822::parse(date).ok());
    let Some(masters) = date.map(|date| date.timestamp()) else { return Ok(()) };
    let ahead = Timestamp::now().as_second() - masters.as_second();
    anyhow::ensure!(
        ahead.abs() <= CLOCK_SKEW_MAX_SECONDS,
        "this machine's clock is {} seconds {} the master's, which says {masters}: set the clocks \
         (NTP) and start again",
        ahead.abs(),
        if ahead > 0 { "ahead of" } else { "behind" },
    );
    Ok(())
}

pub(super) fn requests() -> Gvr {
    Gvr::new("certificates.k8s.io", "v1", "certificatesigningrequests")
}

/// Asks for a certificate for `node` and waits for it.
pub async fn certificate(http: &Http, node: &str, key: &KeyPair) -> anyhow::Result<String> {
    let request = identity::request(node, key)?;
    let request = base64::engine::general_purpose::STANDARD.encode(request);
    let body = json!({
        "apiVersion": "certificates.k8s.io/v1",
        "kind": "CertificateSigningRequest",
        "metadata": {"generateName": "node-csr-"},
        "spec": {
            "request": request,
            "signerName": "kubernetes.io/kube-apiserver-client-kubelet",
            "usages": ["digital signature", "client auth"],
        },
    });
    let all = Target::all(&requests(), "");
    let made = http.create(&all, body, &WriteOptions::default()).await?;
    wait_for_certificate(http, meta::name(&made), meta::resource_version(&made).to_owned()).await
}

/// Waits until the request `name` is signed, watching from `revision`.
pub(super) async fn wait_for_certificate(
    http: &Http,
    name: &str,
    revision: String,
) -> anyhow::Result<String> {
    let waiting = decision(http, name, revision);
    tokio::pin!(waiting);
    tokio::select! {
        decided = &mut waiting => return decided,
        () = tokio::time::sleep(DECISION_PATIENCE) => {}
    }
    tracing::info!("waiting for a decision: kubectl certificate approve {name}");
    waiting.await
}

/// Follows a request until it has a certificate or will never have one.
async fn decision(http: &Http, name: &str, mut revision: String) -> anyhow::Result<String> {
    let all = Target::all(&requests(), "");
    loop {
        let options = ListOptions {
            field_selector: format!("metadata.name={name}"),
            resource_version: revision.clone(),
            ..ListOptions::default()
        };
        let mut watch = http.watch(&all, &options).await?;
        while let Some(event) = watch.next().await {
            let object: Value = match event? {
                WatchEvent::Added(bytes) | WatchEvent::Modified(bytes) => {
                    serde_json::from_slice(&bytes)?
                }
                WatchEvent::Deleted(_) => anyhow::bail!("the request {name} was deleted"),
                WatchEvent::Bookmark { .. } => continue,
            };
            meta::resource_version(&object).clone_into(&mut revision);
            if let Some(end) = verdict(&object) {
                return end;
            }
        }
    }
}

fn verdict(request: &Value) -> Option<anyhow::Result<String>> {
    let conditions = meta::at(request, &["status", "conditions"]).and_then(Value::as_array);
    let against = conditions
        .into_iter()
        .flatten()
        .find(|one| matches!(meta::text(one, &["type"]), "Denied" | "Failed"));
    if let Some(condition) = against {
        let why = meta::text(condition, &["message"]);
        let why = if why.is_empty() { "an administrator denied it" } else { why };
        let what = match meta::text(request, &["spec", "signerName"]) {
            crate::object::node_identity::SERVING_SIGNER => "no serving certificate was issued",
            _ => "this machine may not join",
        };
        return Some(Err(anyhow::anyhow!("{what}: {why}")));
    }
    let certificate = meta::text(request, &["status", "certificate"]);
    if certificate.is_empty() {
        return None;
    }
    let pem = base64::engine::general_purpose::STANDARD.decode(certificate);
    Some(pem.context("the certificate").and_then(|pem| Ok(String::from_utf8(pem)?)))
}
