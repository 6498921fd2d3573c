//! Paths of clusterd's own beside the API: about the machines of a cluster, not about its objects.
//!
//! Why behind the same chain as every request: identity, seats, authorization and deadlines hold
//! for them too, and a client of the API needs nothing new to ask.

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

/// An authorized request to one of these paths.
#[derive(Clone, Debug)]
pub struct Question {
    /// GET, POST, DELETE.
    pub method: Method,
    /// Who asks.
    pub user: Arc<User>,
    /// From where.
    pub source: Option<IpAddr>,
    /// The query.
    pub query: Query,
    /// The body in JSON; null for none.
    pub body: Value,
}

/// Answers at one path.
#[async_trait]
pub trait Endpoint: Send + Sync {
    /// The answer, in JSON.
    async fn answer(&self, question: Question) -> Result<Value>;

    /// The same as a whole reply, for what is no JSON.
    async fn reply(&self, question: Question) -> Result<Reply> {
        Ok(body::json(StatusCode::OK, &self.answer(question).await?))
    }
}

impl Question {
    /// 405, for a method that means nothing here.
    pub fn unknown_method(&self) -> Status {
        let nowhere = Gvr::new("", "", "");
        Status::method_not_supported(&nowhere, &self.method.as_str().to_lowercase())
    }
}

/// Answers an authorized request to the path of `endpoint`.
pub async fn handle(endpoint: &dyn Endpoint, incoming: Incoming) -> Result<Reply> {
    let Incoming { parts, body, query, attributes, context, .. } = incoming;
    let bytes = body::read(body, REQUEST_BODY_BYTES_MAX).await?;
    let body = match bytes.is_empty() {
        true => Value::Null,
        false => serde_json::from_slice(&bytes)
            .map_err(|error| Status::bad_request(format!("the body is no JSON: {error}")))?,
    };
    let (method, source) = (parts.method, context.source);
    let question = Question { method, user: attributes.user, source, query, body };
    endpoint.reply(question).await
}
