//! Serves the kubelet API over TLS to clients that connect directly, mainly metrics collectors.
//!
//! Client certificates are verified locally. As upstream, bearer tokens and authorization are delegated
//! to the API server (TokenReview, and SubjectAccessReview on `nodes/…`). Anonymous requests are
//! rejected, and review results are not cached.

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

use super::streaming::upgrade::error_response;
use crate::client::{SharedClient, Target, User, WriteOptions};
use crate::interfaces::node::NodeBody;
use crate::object::status::Result;
use crate::object::{Gvr, Value, meta};
use crate::runtime::SharedKubelet;
use crate::runtime::server;
use crate::stdx::net::accept::accept;
use crate::stdx::net::http2::omit_body;

/// Timeout of the TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for reading a request's headers.
const HEADER_READ_TIMEOUT: Duration = Duration::from_secs(30);

/// Verifies a client certificate chain, leaf first. Returns the authenticated user, or `None` if the
/// certificate has no user name.
pub type CertificateAuthenticator =
    Arc<dyn Fn(&[CertificateDer<'_>]) -> std::result::Result<Option<User>, String> + Send + Sync>;

/// The socket and TLS configuration of the kubelet port.
#[derive(Clone)]
pub struct Listener {
    /// The socket, bound in advance so that a port conflict fails early.
    pub socket: Arc<TcpListener>,
    /// The TLS configuration. It requests client certificates, but they are verified after the handshake.
    pub tls: Arc<rustls::ServerConfig>,
    /// Verifies client certificates.
    pub certificates: CertificateAuthenticator,
}

/// State shared by all connections.
struct ServerState {
    kubelet: SharedKubelet,
    certificates: CertificateAuthenticator,
}

/// Accepts connections until the kubelet shuts down.
pub(in crate::runtime) fn serve(kubelet: &SharedKubelet, listener: Listener) {
    let acceptor = TlsAcceptor::from(listener.tls);
    let state =
        Arc::new(ServerState { kubelet: kubelet.clone(), certificates: listener.certificates });
    accept("kubelet port", listener.socket, &kubelet.tasks, move |stream, _| {
        serve_connection(state.clone(), acceptor.clone(), stream)
    });
}

async fn serve_connection(state: Arc<ServerState>, acceptor: TlsAcceptor, stream: TcpStream) {
    let handshake = tokio::time::timeout(HANDSHAKE_TIMEOUT, acceptor.accept(stream)).await;
    let Ok(Ok(stream)) = handshake else {
        return tracing::debug!("TLS handshake on the kubelet port failed");
    };

    let peer_certs = stream.get_ref().1.peer_certificates().unwrap_or_default();
    let peer_certs: Arc<[CertificateDer<'static>]> =
        peer_certs.iter().map(|one| one.clone().into_owned()).collect();

    let stop = state.kubelet.tasks.stop_token();
    let service = service_fn(move |request: Request<hyper::body::Incoming>| {
        let state = state.clone();
        let peer_certs = peer_certs.clone();
        async move {
            let request = request.map(|body| body.map_err(std::io::Error::other).boxed_unsync());
            let is_head = request.method() == Method::HEAD;

            let mut response = handle_request(&state, &peer_certs, request).await;
            if is_head {
                omit_body(&mut response);
            }
            Ok::<_, Infallible>(response)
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
        tracing::debug!(%error, "connection to the kubelet port failed");
    }
}

/// Authenticates, authorizes and handles a request. As upstream, errors are plain text.
async fn handle_request(
    state: &ServerState,
    peer_certs: &[CertificateDer<'_>],
    request: Request<NodeBody>,
) -> Response<NodeBody> {
    let client = &state.kubelet.client;
    let token = parse_bearer(request.headers());
    let user = match authenticate(state, peer_certs, token.as_deref()).await {
        Ok(Some(user)) => user,
        Ok(None) => return error_response(StatusCode::UNAUTHORIZED, "Unauthorized"),
        Err(error) => {
            tracing::warn!(%error, "failed to authenticate a kubelet API request with a TokenReview");
            return error_response(StatusCode::UNAUTHORIZED, "Unauthorized");
        }
    };

    let verb = verb_for_http_method(request.method());
    let wanted = node_subresources_for_path(request.uri().path());
    for subresource in &wanted {
        match authorize(client, &user, &state.kubelet.config.name, verb, subresource).await {
            Ok(false) => {}
            Ok(true) => return route_authorized(state, request).await,
            Err(error) => {
                tracing::warn!(%error, "failed to authorize a kubelet API request with a SubjectAccessReview");
                let text = format!(
                    "Authorization error (user={}, verb={verb}, resource=nodes, \
                     subresource={subresource})",
                    user.name
                );
                return error_response(StatusCode::INTERNAL_SERVER_ERROR, text);
            }
        }
    }

    let text = format!(
        "Forbidden (user={}, verb={verb}, resource=nodes, subresource(s)=[{}])",
        user.name,
        wanted.join(" ")
    );
    error_response(StatusCode::FORBIDDEN, text)
}

async fn route_authorized(state: &ServerState, request: Request<NodeBody>) -> Response<NodeBody> {
    server::route(&state.kubelet, request).await.unwrap_or_else(|status| {
        let code = StatusCode::from_u16(status.code).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        error_response(code, status.message)
    })
}

fn parse_bearer(headers: &HeaderMap) -> Option<String> {
    let (scheme, token) = headers.get(header::AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    let token = token.trim();
    (scheme.eq_ignore_ascii_case("bearer") && !token.is_empty()).then(|| token.to_owned())
}

/// Authenticates the client by its certificate, or else by its bearer token.
async fn authenticate(
    state: &ServerState,
    peer_certs: &[CertificateDer<'_>],
    token: Option<&str>,
) -> Result<Option<User>> {
    match (state.certificates)(peer_certs) {
        Ok(Some(mut user)) => {
            user.groups.push("system:authenticated".to_owned());
            return Ok(Some(user));
        }
        Ok(None) => {}
        // An invalid certificate falls back to token authentication.
        Err(error) => tracing::debug!(%error, "invalid client certificate on the kubelet port"),
    }

    let Some(token) = token else { return Ok(None) };
    let review = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenReview",
        "spec": {"token": token}});
    let response =
        create_review(&state.kubelet.client, "authentication.k8s.io", "tokenreviews", review)
            .await?;

    let status = &response["status"];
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

async fn authorize(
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

    let response =
        create_review(client, "authorization.k8s.io", "subjectaccessreviews", review).await?;
    Ok(response["status"]["allowed"] == true)
}

async fn create_review(
    client: &SharedClient,
    group: &str,
    resource: &str,
    body: Value,
) -> Result<Value> {
    let target = Target::all(&Gvr::new(group, "v1", resource), "");
    client.create(&target, body, &WriteOptions::default()).await
}

fn verb_for_http_method(method: &Method) -> &'static str {
    match method.as_str() {
        "POST" => "create",
        "GET" | "HEAD" => "get",
        "PUT" => "update",
        "PATCH" => "patch",
        "DELETE" => "delete",
        _ => "",
    }
}

/// Returns the `nodes` subresources, such as `nodes/proxy`, that authorize a kubelet API path. Access to
/// any one of them is enough.
fn node_subresources_for_path(path: &str) -> Vec<&'static str> {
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
        assert_eq!(node_subresources_for_path("/metrics/cadvisor"), ["metrics"]);
        assert_eq!(node_subresources_for_path("/exec/ns/pod/container"), ["proxy"]);
        assert_eq!(node_subresources_for_path("/pods"), ["pods", "proxy"]);
        assert_eq!(node_subresources_for_path("/"), ["proxy"]);
    }
}
