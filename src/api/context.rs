//! Per-request data: the input of authorization, admission and audit.

use std::net::IpAddr;
use std::sync::Arc;

use serde_json::json;
use tracing::Span;

use super::body::Body;
use super::query::Query;
use super::router::Route;
use crate::client::User;
use crate::object::{Gvr, Map, Value};

/// Converts a user to a `UserInfo`.
pub(crate) fn user_info(user: &User) -> Value {
    let mut info = Map::new();
    info.insert("username".to_owned(), json!(user.name));
    if !user.uid.is_empty() {
        info.insert("uid".to_owned(), json!(user.uid));
    }
    if !user.groups.is_empty() {
        info.insert("groups".to_owned(), json!(user.groups));
    }
    if !user.extra.is_empty() {
        info.insert("extra".to_owned(), json!(user.extra));
    }
    Value::Object(info)
}

/// The user and the action of a request (upstream's `authorizer.Attributes`).
#[derive(Clone, Debug)]
pub struct Attributes {
    /// The requesting user, after impersonation.
    pub user: Arc<User>,
    /// The request verb: get, list, watch, create, update, patch, delete or deletecollection. For
    /// non-resource paths, the HTTP method in lower case.
    pub verb: String,
    /// The requested resource, or `None` for a non-resource path.
    pub gvr: Option<Gvr>,
    /// The subresource, or "".
    pub subresource: String,
    /// The namespace, or "" for cluster scope.
    pub namespace: String,
    /// The object's name, or "" for collections and creates.
    pub name: String,
    /// The path of the URL.
    pub path: String,
    /// The field selector of a list, watch or deletecollection, as given.
    pub field_selector: String,
    /// The request's label selector, unparsed.
    pub label_selector: String,
}

impl Attributes {
    /// Every verb on every resource, which only a cluster's administrator is allowed.
    pub(crate) fn everything(user: Arc<User>) -> Self {
        Self {
            user,
            verb: "*".to_owned(),
            gvr: Some(Gvr::new("*", "*", "*")),
            subresource: String::new(),
            namespace: String::new(),
            name: String::new(),
            path: String::new(),
            field_selector: String::new(),
            label_selector: String::new(),
        }
    }
}

/// Request metadata other than the [`Attributes`].
#[derive(Clone, Debug, Default)]
pub struct RequestContext {
    /// A random request ID, which is also the audit ID.
    pub id: String,
    /// The caller's address; `None` for components of this process.
    pub source: Option<IpAddr>,
    /// The `User-Agent`, from which the default field manager is derived.
    pub user_agent: String,
    /// For leader-only components, the Raft term of their leadership. Writes fail once it has ended.
    pub term: Option<u64>,
}

/// An authorized HTTP request, ready for dispatch.
pub struct Incoming {
    /// Method, path and headers.
    pub parts: http::request::Parts,
    /// The body, not read yet.
    pub body: Body,
    /// The parsed query string.
    pub query: Query,
    /// The parsed path.
    pub route: Route,
    /// The user, verb and resource that were authorized.
    pub attributes: Attributes,
    /// The request ID, source address and user agent.
    pub context: RequestContext,
}

/// Creates the `request` span, in which a request from the network or from this process is served.
///
/// The caller records `user` once it is known. The span has debug level, so at the default level it
/// costs one check and its fields are not evaluated; warnings and errors must therefore name their
/// subject themselves. It never holds the query, headers or body, which may contain secrets.
pub(crate) fn request_span(
    audit_id: &str,
    verb: &str,
    gvr: Option<&Gvr>,
    subresource: &str,
    namespace: &str,
    name: &str,
    path: &str,
) -> Span {
    fn non_empty(text: &str) -> Option<&str> {
        (!text.is_empty()).then_some(text)
    }

    tracing::debug_span!(
        "request",
        verb,
        resource = gvr.map(Gvr::group_resource),
        subresource = non_empty(subresource),
        path = gvr.is_none().then_some(path),
        namespace = non_empty(namespace),
        name = non_empty(name),
        user = tracing::field::Empty,
        audit_id,
    )
}
