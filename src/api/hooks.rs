//! Hooks for responses that are computed and never stored: reviews and token requests.
//!
//! Authentication and authorization implement these traits. The generic handlers only decode the body,
//! authorize the request, run admission and encode the response.

use async_trait::async_trait;
use jiff::Timestamp;

use super::context::Attributes;
use crate::object::Value;
use crate::object::status::Result;

/// The request data that is passed to the handler of a review or TokenRequest.
pub struct HookRequest<'a> {
    /// The user, verb and resource that were authorized.
    pub attributes: &'a Attributes,
    /// The time of the request.
    pub now: Timestamp,
    /// Whether the request is a dry run, in which the hook must have no side effects.
    pub dry_run: bool,
}

/// A kind that can only be created and is not stored (TokenReview, SubjectAccessReview, …).
#[async_trait]
pub trait CreateOnly: Send + Sync {
    /// Returns the object with its `status` filled in.
    async fn create(&self, hook_request: &HookRequest<'_>, object: Value) -> Result<Value>;
}

/// A subresource of a stored object that takes a POST and stores nothing itself
/// (`serviceaccounts/token`).
#[async_trait]
pub trait PostOnly: Send + Sync {
    /// Handles a POST of `body` to the subresource of `parent`.
    async fn post(
        &self,
        hook_request: &HookRequest<'_>,
        parent: &Value,
        body: Value,
    ) -> Result<Value>;
}
