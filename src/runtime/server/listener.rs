//! The kubelet's port: the node's server over TLS, for those who ask a node directly (metrics
//! collectors above all).
//!
//! Why the API decides: a node knows its cluster's certificates, but who a token belongs to and what
//! a user may do is known there, so both are asked as upstream's kubelet does (TokenReview,
//! SubjectAccessReview on `nodes/…`). Nobody is let in unknown, and no answer is kept.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use http::{HeaderMap, Method, Request, Response, StatusCode, header};
use http_body_util::BodyExt;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use rustls::pki_types::CertificateDer;
use serde_json::json;
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;

use super::streaming::upgrade::refusal;
use crate::client::node::NodeBody;
use crate::client::{SharedClient, Target, User, WriteOptions};
use crate::object::status::Result;
use crate::object::{Gvr, Value, meta};
use crate::runtime::SharedHost;
use crate::runtime::server;
use crate::stdx::accept::accept;

/// How long a client may take for the TLS handshake; longer and it is cut off.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a client may take to send the head of a request.
const HEADER_READ_TIMEOUT: Duration = Duration::from_secs(30);

/// Judges a chain of client certificates, leaf first: its user, or `None` when it names nobody.
pub type Judge =
    Arc<dyn Fn(&[CertificateDer<'_>]) -> std::result::Result<Option<User>, String> + Send + Sync>;

/// Where and how to listen.
#[derive(Clone)]
pub struct Listener {
    /// Bound already, so that a port in use fails early.
    pub socket: Arc<TcpListener>,
    /// It asks for certificates and judges none.
    pub tls: Arc<rustls::ServerConfig>,
    /// Judges them.
    pub certificates: Judge,
}

/// What the tasks of the connections share.
struct Door {
    host: SharedHost,
    certificates: Judge,
}

/// Serves until the node's tasks stop.
pub(in crate::runtime) fn serve(host: &SharedHost, listener: Listener) {
    let acceptor = TlsAcceptor::from(listener.tls);
    let door = Arc::new(Door { host: host.clone(), certificates: listener.certificates });
    accept("kubelet port", listener.socket, &host.tasks, move |stream, _| {
        connection(door.clone(), acceptor.clone(), stream)
    });
}

async fn connection(door: Arc<Door>, acceptor: TlsAcceptor, stream: TcpStream) {
    let shaken = tokio::time::timeout(HANDSHAKE_TIMEOUT, acceptor.accept(stream)).await;
    let Ok(Ok(stream)) = shaken else { return tracing::debug!("kubelet port: no TLS handshake") };
    let shown = stream.get_ref().1.peer_certificates().unwrap_or_default();
    let shown: Arc<[CertificateDer<'static>]> =
        shown.iter().map(|one| one.clone().into_owned()).collect();
    let stop = door.host.tasks.stop_token();
    let service = service_fn(move |request: Request<hyper::body::Incoming>| {
        let (door, shown) = (door.clone(), shown.clone());
        async move {
            let request = request.map(|body| body.map_err(std::io::Error::other).boxed_unsync());
            Ok::<_, Infallible>(answer(&door, &shown, request).await)
        }
    });
    let mut builder = auto::Builder::new(TokioExecutor::new());
    builder.http1().timer(TokioTimer::new()).header_read_timeout(HEADER_READ_TIMEOUT);
    builder.http2().timer(TokioTimer::new());
    let running = builder.serve_connection_with_upgrades(TokioIo::new(stream), service);
    tokio::pin!(running);
    let end = tokio::select! {
        end = running.as_mut() => end,
        () = stop.cancelled() => {
            running.as_mut().graceful_shutdown();
            running.await
        }
    };
    if let Err(error) = end {
        tracing::debug!("kubelet port: {error}");
    }
}

/// Answers as a kubelet: refusals are plain texts.
async fn answer(
    door: &Door,
    shown: &[CertificateDer<'_>],
    request: Request<NodeBody>,
) -> Response<NodeBody> {
    let client = &door.host.client;
    let token = token(request.headers());
    let user = match identify(door, shown, token.as_deref()).await {
        Ok(Some(user)) => user,
        Ok(None) => return refusal(StatusCode::UNAUTHORIZED, "Unauthorized"),
        Err(error) => {
            tracing::warn!("kubelet port: TokenReview: {error}");
            return refusal(StatusCode::UNAUTHORIZED, "Unauthorized");
        }
    };
    let verb = verb(request.method());
    let wanted = subresources(request.uri().path());
    for subresource in &wanted {
        match allowed(client, &user, &door.host.config.name, verb, subresource).await {
            Ok(false) => {}
            Ok(true) => {
                let answered = server::answer(&door.host, request).await;
                return answered.unwrap_or_else(|status| {
                    let code = StatusCode::from_u16(status.code);
                    refusal(code.unwrap_or(StatusCode::INTERNAL_SERVER_ERROR), status.message)
                });
            }
            Err(error) => {
                tracing::warn!("kubelet port: SubjectAccessReview: {error}");
                let text = format!(
                    "Authorization error (user={}, verb={verb}, resource=nodes, \
                     subresource={subresource})",
                    user.name
                );
                return refusal(StatusCode::INTERNAL_SERVER_ERROR, text);
            }
        }
    }
    let text = format!(
        "Forbidden (user={}, verb={verb}, resource=nodes, subresource(s)=[{}])",
        user.name,
        wanted.join(" ")
    );
    refusal(StatusCode::FORBIDDEN, text)
}

fn token(headers: &HeaderMap) -> Option<String> {
    let (scheme, token) = headers.get(header::AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    let token = token.trim();
    (scheme.eq_ignore_ascii_case("bearer") && !token.is_empty()).then(|| token.to_owned())
}

/// Who asks: by certificate, or else by token.
async fn identify(
    door: &Door,
    shown: &[CertificateDer<'_>],
    token: Option<&str>,
) -> Result<Option<User>> {
    match (door.certificates)(shown) {
        Ok(Some(mut user)) => {
            user.groups.push("system:authenticated".to_owned());
            return Ok(Some(user));
        }
        Ok(None) => {}
        // A good token mends a bad certificate.
        Err(error) => tracing::debug!("kubelet port: {error}"),
    }
    let Some(token) = token else { return Ok(None) };
    let review = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenReview",
        "spec": {"token": token}});
    let answer = create(&door.host.client, "authentication.k8s.io", "tokenreviews", review).await?;
    let status = &answer["status"];
    if status["authenticated"] != true {
        return Ok(None);
    }
    let user = &status["user"];
    let groups = user["groups"].as_array().into_iter().flatten();
    let extra = serde_json::from_value(user["extra"].clone()).unwrap_or_default();
    Ok(Some(User {
        name: meta::text(user, &["username"]).to_owned(),
        uid: meta::text(user, &["uid"]).to_owned(),
        groups: groups.filter_map(Value::as_str).map(str::to_owned).collect(),
        extra,
    }))
}

async fn allowed(
    client: &SharedClient,
    user: &User,
    node: &str,
    verb: &str,
    subresource: &str,
) -> Result<bool> {
    let attributes = json!({"verb": verb, "version": "v1", "resource": "nodes",
        "subresource": subresource, "name": node});
    let review = json!({"apiVersion": "authorization.k8s.io/v1", "kind": "SubjectAccessReview",
        "spec": {"user": user.name, "uid": user.uid, "groups": user.groups, "extra": user.extra,
            "resourceAttributes": attributes}});
    let answer = create(client, "authorization.k8s.io", "subjectaccessreviews", review).await?;
    Ok(answer["status"]["allowed"] == true)
}

async fn create(client: &SharedClient, group: &str, resource: &str, body: Value) -> Result<Value> {
    let target = Target::all(&Gvr::new(group, "v1", resource), "");
    client.create(&target, body, &WriteOptions::default()).await
}

fn verb(method: &Method) -> &'static str {
    match method.as_str() {
        "POST" => "create",
        "GET" => "get",
        "PUT" => "update",
        "PATCH" => "patch",
        "DELETE" => "delete",
        _ => "",
    }
}

/// The subresources of `nodes` of which one must be allowed.
fn subresources(path: &str) -> Vec<&'static str> {
    match path.split('/').nth(1).unwrap_or("") {
        "stats" => vec!["stats"],
        "metrics" => vec!["metrics"],
        "logs" => vec!["log"],
        "checkpoint" => vec!["checkpoint"],
        "statusz" => vec!["statusz"],
        "flagz" => vec!["configz"],
        "pods" | "runningpods" => vec!["pods", "proxy"],
        "healthz" => vec!["healthz", "proxy"],
        "configz" => vec!["configz", "proxy"],
        _ => vec!["proxy"],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_path_needs_its_subresource() {
        assert_eq!(subresources("/metrics/cadvisor"), ["metrics"]);
        assert_eq!(subresources("/exec/ns/pod/container"), ["proxy"]);
        assert_eq!(subresources("/pods"), ["pods", "proxy"]);
        assert_eq!(subresources("/"), ["proxy"]);
    }
}
