//! Per-request data: the input of authorization, admission and audit.

use std::net::IpAddr;
use std::sync::Arc;

use super::body::Body;
use super::query::Query;
use super::router::Route;
use crate::client::User;
use crate::object::Gvr;

/// The user and the action of a request (upstream's `authorizer.Attributes`).
#[derive(Clone, Debug)]
pub struct Attributes {
    /// The requesting user, after impersonation.
    pub user: Arc<User>,
    /// get, list, watch, create, update, patch, delete or deletecollection. For non-resource paths, the
    /// HTTP method in lower case.
    pub verb: String,
    /// The resource; `None` for other paths.
    pub gvr: Option<Gvr>,
    /// "" or the subresource.
    pub subresource: String,
    /// "" for cluster scope.
    pub namespace: String,
    /// "" for collections and creates.
    pub name: String,
    /// The path of the URL.
    pub path: String,
    /// The field selector of a list, watch or deletecollection, as given.
    pub field_selector: String,
    /// The label selector, as given.
    pub label_selector: String,
}

/// Request metadata other than the [`Attributes`].
#[derive(Clone, Debug, Default)]
pub struct RequestContext {
    /// A random id, also the audit id.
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
