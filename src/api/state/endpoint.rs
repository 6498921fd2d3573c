//! clusterd's own non-resource endpoints, which manage the cluster's machines rather than objects.
//!
//! They are served behind the same filter chain as the Kubernetes API, so authentication, flow
//! control, authorization and timeouts apply, and any API client can call them.

use std::net::IpAddr;
use std::sync::Arc;

use async_trait::async_trait;
use http::{Method, StatusCode};

use crate::api::body::{self, Reply};
use crate::api::context::Incoming;
use crate::api::query::Query;
use crate::client::User;
use crate::object::status::{Result, Status};
use crate::object::{Gvr, Value};
use crate::stdx::limits::REQUEST_BODY_BYTES_MAX;

/// An authorized request to an [`Endpoint`].
#[derive(Clone, Debug)]
pub struct EndpointRequest {
    /// The HTTP method.
    pub method: Method,
    /// The requesting user, after impersonation.
    pub user: Arc<User>,
    /// The client's IP address.
    pub source: Option<IpAddr>,
    /// The parsed query string.
    pub query: Query,
    /// The JSON body, or null if the body is empty.
    pub body: Value,
}

/// The handler of one non-resource path.
#[async_trait]
pub trait Endpoint: Send + Sync {
    /// Handles a request and returns the JSON response body.
    async fn answer(&self, request: EndpointRequest) -> Result<Value>;

    /// Handles a request and returns the HTTP response. Override this for responses other than JSON.
    async fn reply(&self, request: EndpointRequest) -> Result<Reply> {
        Ok(body::json(StatusCode::OK, &self.answer(request).await?))
    }
}

impl EndpointRequest {
    /// Returns the 405 for a method that the endpoint does not support.
    pub(crate) fn unknown_method(&self) -> Status {
        let no_resource = Gvr::new("", "", "");
        Status::method_not_supported(&no_resource, &self.method.as_str().to_lowercase())
    }
}

/// Decodes an authorized request and passes it to `endpoint`.
pub async fn handle(endpoint: &dyn Endpoint, incoming: Incoming) -> Result<Reply> {
    let Incoming { parts, body, query, attributes, context, .. } = incoming;
    let bytes = body::read(body, REQUEST_BODY_BYTES_MAX).await?;
    let body = match bytes.is_empty() {
        true => Value::Null,
        false => serde_json::from_slice(&bytes).map_err(|error| {
            Status::bad_request(format!("the request body is not valid JSON: {error}"))
        })?,
    };

    let request = EndpointRequest {
        method: parts.method,
        user: attributes.user,
        source: context.source,
        query,
        body,
    };
    endpoint.reply(request).await
}
