//! The context of an authorized API request, which is passed to the resource handlers.

use std::sync::Arc;

use super::Api;
use crate::api::context::{Attributes, RequestContext};
use crate::api::kind::{Kind, Write};
use crate::api::{changes, storage};
use crate::object::{Status, Value};
use crate::store::Entry;

/// The context of an authorized API request: its resource kind, user and warnings.
pub struct Call {
    /// The server's shared state.
    pub api: Arc<Api>,
    /// The requested kind, in the requested version.
    pub kind: Arc<Kind>,
    /// The user, verb and resource that were authorized.
    pub attributes: Attributes,
    /// The request ID, source address and user agent.
    pub request: RequestContext,
    /// The messages to return in `Warning` response headers, in order.
    pub warnings: parking_lot::Mutex<Vec<String>>,
}

impl Call {
    /// Creates the request context, or fails if the request's namespace does not match the kind's scope
    /// (namespaced or cluster). The check is essential: authorization used the namespace in the path,
    /// while store keys use the kind's scope.
    pub fn new(
        api: Arc<Api>,
        kind: Arc<Kind>,
        attributes: Attributes,
        request: RequestContext,
    ) -> Result<Self, Status> {
        kind.check_scope(&attributes)?;
        Ok(Self { api, kind, attributes, request, warnings: parking_lot::Mutex::default() })
    }

    /// Returns the request context that the kind's strategy needs to prepare and validate a write.
    pub fn write(&self) -> Write<'_> {
        Write {
            user: &self.attributes.user,
            now: self.api.clock.now(),
            subresource: &self.attributes.subresource,
        }
    }

    /// Adds a warning to the response, unless it is a duplicate.
    pub(crate) fn warn(&self, text: impl Into<String>) {
        let text = text.into();
        let mut warnings = self.warnings.lock();
        if !warnings.contains(&text) {
            warnings.push(text);
        }
    }

    /// Tells the change history of a committed write. `entry` is the object before or after it.
    pub(crate) fn record_change(&self, entry: &Entry, old: Option<&Value>, new: Option<&Value>) {
        if let Some(history) = self.api.change_history.get() {
            let Self { kind, attributes, request, .. } = self;
            let revision = entry.mod_revision;
            history.record(&changes::Write { kind, attributes, request, revision, old, new });
        }
    }

    /// Returns the store key of the object `name` in the request's namespace.
    pub fn key(&self, name: &str) -> bytes::Bytes {
        let (resource, group) = &self.kind.storage;
        let namespace = if self.kind.namespaced { self.attributes.namespace.as_str() } else { "" };
        storage::key(resource, group, namespace, name)
    }

    /// Returns a copy of this request context for the object `name`, without warnings and with the same
    /// request ID.
    pub(crate) fn for_name(&self, name: &str) -> Self {
        let mut attributes = self.attributes.clone();
        name.clone_into(&mut attributes.name);
        Self {
            api: self.api.clone(),
            kind: self.kind.clone(),
            attributes,
            request: self.request.clone(),
            warnings: parking_lot::Mutex::default(),
        }
    }
}
