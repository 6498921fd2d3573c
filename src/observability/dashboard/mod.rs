//! The web dashboard at `/ui/`: its embedded files, signing in, and the editor's YAML.
//!
//! The application in `embedded/dashboard` calls the ordinary API with a session token, so it has exactly
//! its user's rights. The token is sent as a bearer token and never as a cookie: browsers also send a
//! host's cookies to its other ports, where the ingress and NodePorts would pass them to pods. Without a
//! cookie, another site cannot make the browser send an authenticated request either.

mod assets;
mod editor;
mod sessions;
mod webhook;

use std::sync::Arc;

use async_trait::async_trait;
use http::{HeaderMap, HeaderValue, Response, StatusCode, header};
use serde_json::json;
use warp::Filter;

use self::editor::Editor;
use self::sessions::{Grant, GrantStore, Issued};
use crate::client::SharedClient;
use crate::interfaces::node::NodeBody;
use crate::interfaces::service::{
    HttpService, SERVICE_BODY_BYTES_MAX, ServiceRequest, json_response,
};
use crate::interfaces::service_routes::{self, Outcome, Routes};
use crate::interfaces::session::{SESSION_TOKEN_PREFIX, Session, Sessions};
use crate::model::published_dashboard;
use crate::object::status::{Result, Status};
use crate::object::well_known::user_extra::CREDENTIAL_ID;
use crate::object::{Value, meta, time};
use crate::stdx::clock::SharedClock;
use crate::stdx::crypto::aead::Secret;

/// Serves `/ui/` and resolves its session tokens.
pub(crate) struct Dashboard {
    grants: Arc<GrantStore>,
    auth_routes: Routes,
    editor: Editor,
}

impl Dashboard {
    /// `client` must be allowed to manage the Secrets of `kube-system`. `key` must be secret, and equal
    /// on all masters.
    pub(crate) fn new(client: SharedClient, key: Secret, clock: SharedClock) -> Arc<Self> {
        let grants = Arc::new(GrantStore::new(client, key, clock));
        Arc::new(Self { auth_routes: auth_routes(grants.clone()), grants, editor: Editor::new() })
    }
}

fn auth_routes(grants: Arc<GrantStore>) -> Routes {
    let state = warp::any().map(move || grants.clone()).and(service_routes::request());

    let link = warp::path!("auth" / "links").and(warp::post()).and(state.clone()).then(create_link);
    let redeem =
        warp::path!("auth" / "redeem").and(warp::post()).and(state.clone()).then(redeem_link);
    let session = warp::path!("auth" / "session");
    let start = session.and(warp::post()).and(state.clone()).then(start_session);
    let end = session.and(warp::delete()).and(state).then(end_session);

    link.or(redeem).unify().or(start).unify().or(end).unify().boxed()
}

async fn create_link(grants: Arc<GrantStore>, request: Arc<ServiceRequest>) -> Outcome {
    let issued = grants.issue(Grant::Link, session_for(&request)?).await?;
    let host = published_dashboard::host(grants.client.as_ref()).await;

    let expires = time::seconds(issued.expires);
    Ok(uncached_response(&json!({"code": issued.token, "expires": expires, "publishedHost": host})))
}

async fn redeem_link(grants: Arc<GrantStore>, request: Arc<ServiceRequest>) -> Outcome {
    let body: Value = serde_json::from_slice(&request.body)
        .map_err(|_| Status::bad_request("the request body must be a JSON object with a code"))?;

    let issued = grants.redeem(meta::text(&body, &["code"])).await?;
    Ok(session_response(&issued))
}

async fn start_session(grants: Arc<GrantStore>, request: Arc<ServiceRequest>) -> Outcome {
    let issued = grants.issue(Grant::Session, session_for(&request)?).await?;
    Ok(session_response(&issued))
}

async fn end_session(grants: Arc<GrantStore>, request: Arc<ServiceRequest>) -> Outcome {
    grants.revoke(session_token(&request).ok_or_else(Status::unauthorized)?).await?;
    Ok(uncached_response(&json!({})))
}

fn session_response(issued: &Issued) -> Response<NodeBody> {
    uncached_response(&json!({"token": issued.token, "expires": time::seconds(issued.expires) }))
}

fn uncached_response(body: &Value) -> Response<NodeBody> {
    let mut response = json_response(StatusCode::OK, body.to_string());
    response.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}

#[async_trait]
impl HttpService for Dashboard {
    fn prefix(&self) -> &'static str {
        "/ui"
    }

    fn is_public(&self, path: &str) -> bool {
        !path.starts_with(editor::PREFIX)
    }

    fn body_bytes_max(&self, path: &str) -> usize {
        if path.starts_with(editor::PREFIX) {
            editor::BODY_BYTES_MAX
        } else {
            SERVICE_BODY_BYTES_MAX
        }
    }

    fn anonymous_body_bytes_max(&self, path: &str) -> Option<usize> {
        path.starts_with(webhook::PREFIX).then_some(webhook::BODY_BYTES_MAX)
    }

    async fn handle(&self, request: ServiceRequest) -> Result<Response<NodeBody>> {
        if request.path.starts_with(webhook::PREFIX) {
            return Ok(uncached_response(&webhook::answer(&*self.grants.client, &request).await?));
        }
        if request.path.starts_with(editor::PREFIX) {
            check_same_origin(&request.headers)?;
            return Ok(uncached_response(&self.editor.answer(request).await?));
        }
        if !request.path.starts_with("/auth/") {
            return assets::serve(&request.method, &request.path, &request.headers);
        }

        check_same_origin(&request.headers)?;
        service_routes::dispatch(&self.auth_routes, request).await
    }
}

#[async_trait]
impl Sessions for Dashboard {
    async fn find(&self, token: &str) -> Result<Option<Session>> {
        self.grants.find_session(token).await
    }
}

fn session_token(request: &ServiceRequest) -> Option<&str> {
    request.credential.bearer.as_deref().filter(|token| token.starts_with(SESSION_TOKEN_PREFIX))
}

/// Returns a session for the sender of a request. A session cannot start another one, which would extend
/// it.
fn session_for(request: &ServiceRequest) -> Result<Session> {
    let mut credential = request.credential.clone();
    if credential.bearer.is_none() && credential.certificates.is_empty() {
        return Err(Status::unauthorized());
    }
    if session_token(request).is_some() {
        let message = "a dashboard session cannot create login links or other sessions";
        return Err(Status::failure(403, "Forbidden", message));
    }

    // Keep only the credential that was accepted, so that the other one cannot outlast it.
    let mut credential_ids = request.caller.user.extra.get(CREDENTIAL_ID).into_iter().flatten();
    let used_certificate = credential_ids.any(|id| id.starts_with("X509SHA256="))
        || request.headers.contains_key("impersonate-user");
    if used_certificate && !credential.certificates.is_empty() {
        credential.bearer = None;
    } else if credential.bearer.is_some() {
        credential.certificates.clear();
    }

    Ok(Session { user: (*request.caller.user).clone(), credential })
}

/// Rejects a request that a page of another origin made. A browser would add a client certificate to it.
fn check_same_origin(headers: &HeaderMap) -> Result<()> {
    let text = |name: &str| headers.get(name).map(|value| value.to_str().unwrap_or(""));
    let is_same_origin = match (text("sec-fetch-site"), text("origin")) {
        // This header is preferred because it stays correct behind a proxy that changes `Host`.
        (Some(site), _) => site == "same-origin",
        (None, Some(origin)) => {
            origin.strip_prefix("https://").is_some_and(|it| Some(it) == text("host"))
        }
        (None, None) => true,
    };

    if is_same_origin {
        return Ok(());
    }
    Err(Status::failure(403, "Forbidden", "requests from other origins are not allowed"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::User;
    use crate::interfaces::service::{AccessReview, Caller, Namespaces, Parameters, Permission};
    use crate::interfaces::session::Credential;

    struct AllowAll;

    impl AccessReview for AllowAll {
        fn namespaces(&self, _user: &User, _permission: Permission) -> Namespaces {
            Namespaces::All
        }
    }

    #[test]
    fn a_session_depends_only_on_the_accepted_credential() {
        for (id, keeps_certificate) in [("X509SHA256=ab", true), ("JTI=cd", false)] {
            let extra = [(CREDENTIAL_ID.to_owned(), vec![id.to_owned()])].into();
            let user = Arc::new(User { extra, ..User::default() });
            let request = ServiceRequest {
                method: http::Method::POST,
                path: "/auth/links".to_owned(),
                parameters: Parameters::default(),
                headers: HeaderMap::new(),
                credential: Credential {
                    certificates: vec![vec![1]],
                    bearer: Some("t".to_owned()),
                },
                source: None,
                body: bytes::Bytes::new(),
                caller: Caller { user, access: Arc::new(AllowAll) },
            };
            let kept = session_for(&request).unwrap().credential;
            assert_eq!(!kept.certificates.is_empty(), keeps_certificate, "{id}");
            assert_eq!(kept.bearer.is_none(), keeps_certificate, "{id}");
        }
    }
}
