//! Traits through which monitoring, log search and the dashboard serve HTTP on a master's API port.
//!
//! They are defined here because those modules and `api` may not import each other. The API server
//! authenticates, audits and limits a request. The service authorizes it, using its [`Caller`].

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use futures::{Stream, StreamExt};
use http::{HeaderMap, HeaderValue, Method, Response, StatusCode, header};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use serde::{Deserialize, Serialize};

use super::node::{NodeBody, full_body};
use super::session::Credential;
use crate::client::User;
use crate::object::Value;
use crate::object::status::{Result, Status};
use crate::stdx::encoding::percent;

/// The size limit of a request's body, unless the service has its own.
pub(crate) const SERVICE_BODY_BYTES_MAX: usize = 1024 * 1024;

/// The namespaces in which a user has a permission.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Namespaces {
    /// The permission is cluster-wide, so it also covers data without a namespace.
    All,
    Only(BTreeSet<String>),
}

impl Namespaces {
    /// Returns whether data of `namespace` is covered. "" stands for data without a namespace.
    pub(crate) fn contains(&self, namespace: &str) -> bool {
        match self {
            Self::All => true,
            Self::Only(names) => !namespace.is_empty() && names.contains(namespace),
        }
    }

    pub(crate) fn is_all(&self) -> bool {
        matches!(self, Self::All)
    }

    pub(crate) fn is_empty(&self) -> bool {
        matches!(self, Self::Only(names) if names.is_empty())
    }
}

/// A verb on all objects of a resource.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Permission {
    pub verb: &'static str,
    pub group: &'static str,
    pub resource: &'static str,
    pub subresource: &'static str,
}

impl Permission {
    pub(crate) const LIST_PODS: Self = Self::core("list", "pods", "");
    pub(crate) const GET_POD_LOGS: Self = Self::core("get", "pods", "log");
    pub(crate) const LIST_EVENTS: Self = Self::core("list", "events", "");
    pub(crate) const GET_NODE_LOGS: Self = Self::core("get", "nodes", "log");

    const fn core(verb: &'static str, resource: &'static str, subresource: &'static str) -> Self {
        Self { verb, group: "", resource, subresource }
    }

    /// Returns the 403 for a user who has this permission in no namespace.
    pub(crate) fn forbidden(self, user: &User) -> Status {
        let resource = match self.subresource {
            "" => self.resource.to_owned(),
            subresource => format!("{}/{subresource}", self.resource),
        };

        let name = &user.name;
        let verb = self.verb;
        let text = format!(
            "forbidden: User {name:?} cannot {verb} resource {resource:?} in any namespace"
        );
        Status::failure(403, "Forbidden", text)
    }
}

/// Evaluates RBAC for all namespaces at once, without I/O.
pub(crate) trait AccessReview: Send + Sync {
    fn namespaces(&self, user: &User, permission: Permission) -> Namespaces;
}

/// The user of a request, after impersonation, and their permissions.
#[derive(Clone)]
pub(crate) struct Caller {
    pub user: Arc<User>,
    pub access: Arc<dyn AccessReview>,
}

impl Caller {
    /// Returns the namespaces in which the caller has `permission` now.
    pub(crate) fn namespaces(&self, permission: Permission) -> Namespaces {
        self.access.namespaces(&self.user, permission)
    }
}

/// The decoded parameters of a URL query or a form.
#[derive(Clone, Debug, Default)]
pub(crate) struct Parameters(Vec<(String, String)>);

impl Parameters {
    /// Parses a query string without the leading `?`.
    pub(crate) fn parse(text: &str) -> Self {
        let pairs = text.split('&').filter(|pair| !pair.is_empty()).map(|pair| {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            (percent::decode_query(name), percent::decode_query(value))
        });
        Self(pairs.collect())
    }

    /// Returns the first value of a parameter, or "".
    pub(crate) fn get(&self, name: &str) -> &str {
        self.first(name).unwrap_or("")
    }

    /// Returns the first value of a parameter, if it is present.
    pub(crate) fn first(&self, name: &str) -> Option<&str> {
        self.0.iter().find(|(key, _)| key == name).map(|(_, value)| value.as_str())
    }

    /// Whether a boolean parameter is "true" or "1".
    pub(crate) fn is_set(&self, name: &str) -> bool {
        matches!(self.get(name), "true" | "1")
    }

    /// Returns all values of a parameter.
    pub(crate) fn all<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> {
        self.0.iter().filter(move |(key, _)| key == name).map(|(_, value)| value.as_str())
    }

    pub(crate) fn pairs(&self) -> &[(String, String)] {
        &self.0
    }
}

/// An authenticated request to an [`HttpService`].
pub(crate) struct ServiceRequest {
    pub method: Method,
    /// The path after the service's prefix, not decoded. It is empty or starts with a slash.
    pub path: String,
    /// The parameters of a form in the body, followed by those of the URL.
    pub parameters: Parameters,
    /// The headers. `Host` is set for HTTP/2 too.
    pub headers: HeaderMap,
    /// The credential as presented: for a session, the session token.
    pub credential: Credential,
    pub body: Bytes,
    pub caller: Caller,
    /// The client's IP address, or `None` for a request from this process.
    pub source: Option<IpAddr>,
}

/// The handler of all paths below a prefix.
#[async_trait]
pub(crate) trait HttpService: Send + Sync + 'static {
    /// Returns the prefix, without a trailing slash.
    fn prefix(&self) -> &'static str;

    /// Returns whether anonymous requests may reach `path`.
    fn is_public(&self, _path: &str) -> bool {
        false
    }

    /// Returns whether the response to `path` is a stream, to which the request timeout does not apply.
    fn is_long_running(&self, _path: &str) -> bool {
        false
    }

    /// Returns the size limit of an authenticated request's body.
    fn body_bytes_max(&self, _path: &str) -> usize {
        SERVICE_BODY_BYTES_MAX
    }

    /// Returns the size limit of an anonymous request's body, if it is not the API server's small default.
    fn anonymous_body_bytes_max(&self, _path: &str) -> Option<usize> {
        None
    }

    /// Responds to a path that the API server's table of service routes does not have.
    fn unknown_path(&self, _path: &str) -> Result<Response<NodeBody>> {
        Err(Status::no_such_path())
    }

    /// Authorizes and handles a request.
    async fn handle(&self, request: ServiceRequest) -> Result<Response<NodeBody>>;
}

/// A reference-counted [`HttpService`].
pub(crate) type SharedHttpService = Arc<dyn HttpService>;

/// A read-only API group that is computed in this process, unless an APIService provides the group.
#[async_trait]
pub(crate) trait ComputedApi: Send + Sync + 'static {
    fn group(&self) -> &'static str;

    fn versions(&self) -> &'static [&'static str];

    /// Serves an authorized GET of `/apis/GROUP/VERSION` followed by `path`, which is not decoded. The
    /// empty path is the APIResourceList, which every authenticated user may read.
    async fn get(&self, version: &str, path: &str, parameters: &Parameters) -> Result<Value>;
}

/// Creates a response from serialized JSON.
pub(crate) fn json_response(code: StatusCode, json: impl Into<Bytes>) -> Response<NodeBody> {
    let mut response = Response::new(full_body(json));
    *response.status_mut() = code;
    let content_type = HeaderValue::from_static("application/json");
    response.headers_mut().insert(header::CONTENT_TYPE, content_type);
    response
}

/// Creates a streaming body.
pub(crate) fn stream_body(
    chunks: impl Stream<Item = io::Result<Bytes>> + Send + 'static,
) -> NodeBody {
    StreamBody::new(chunks.map(|chunk| chunk.map(Frame::data))).boxed_unsync()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_without_a_namespace_needs_the_cluster_wide_permission() {
        let some = Namespaces::Only(["a".to_owned(), String::new()].into());
        assert!(some.contains("a") && !some.contains("b") && !some.contains(""));
        assert!(Namespaces::All.contains(""));
    }

    #[test]
    fn parameters_are_decoded_and_may_repeat() {
        let parameters = Parameters::parse("match%5B%5D=a+b&match[]=c%2Bd");
        assert_eq!(parameters.all("match[]").collect::<Vec<_>>(), ["a b", "c+d"]);
        assert_eq!((parameters.get("match[]"), parameters.get("none")), ("a b", ""));
    }
}
