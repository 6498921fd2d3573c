//! An authorized request to one kind, as handlers see it.

use std::sync::Arc;

use super::Api;
use crate::api::context::{Attributes, RequestContext};
use crate::api::kind::{Kind, Write};
use crate::api::storage;
use crate::object::Status;

/// An authorized request to one served kind.
pub struct Call {
    /// The server.
    pub api: Arc<Api>,
    /// The kind.
    pub kind: Arc<Kind>,
    /// Who, what, where.
    pub attributes: Attributes,
    /// The request.
    pub request: RequestContext,
    /// Warnings for the client, in order.
    pub warnings: parking_lot::Mutex<Vec<String>>,
}

impl Call {
    /// A request to `kind`, unless none of its objects can be where the path says. Why every call is
    /// made here: authorization has judged that place, and keys are made of the kind's own scope.
    pub fn new(
        api: Arc<Api>,
        kind: Arc<Kind>,
        attributes: Attributes,
        request: RequestContext,
    ) -> Result<Self, Status> {
        kind.check_place(&attributes)?;
        Ok(Self { api, kind, attributes, request, warnings: parking_lot::Mutex::default() })
    }

    /// What a strategy may know.
    pub fn write(&self) -> Write<'_> {
        Write {
            kind: &self.kind,
            request: &self.request,
            user: &self.attributes.user,
            now: self.api.clock.now(),
            subresource: &self.attributes.subresource,
        }
    }

    /// Adds a warning, once.
    pub fn warn(&self, text: impl Into<String>) {
        let text = text.into();
        let mut warnings = self.warnings.lock();
        if !warnings.contains(&text) {
            warnings.push(text);
        }
    }

    /// The key of the object in question.
    pub fn key(&self, name: &str) -> bytes::Bytes {
        let (resource, group) = &self.kind.storage;
        let namespace = if self.kind.namespaced { self.attributes.namespace.as_str() } else { "" };
        storage::key(resource, group, namespace, name)
    }

    /// The same request for another subresource or name (steps of one request, not a new one).
    pub fn again(&self, name: &str) -> Self {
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
