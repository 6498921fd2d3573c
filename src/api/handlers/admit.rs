//! Runs the admission plugins for a write.
//!
//! The object is moved between the plugins, the strategy and validation without being cloned.

use std::sync::Arc;

use super::{prepare, scale};
use crate::api::admission::chain::{self, AdmissionContext, RequestOptions};
use crate::api::admission::{Operation, Request};
use crate::api::state::Call;
use crate::client::{DeleteOptions, WriteOptions};
use crate::object::status::Result;
use crate::object::{Gvk, Value, meta};

/// The admission of one write.
pub struct Admission<'a> {
    call: &'a Call,
    context: AdmissionContext<'a>,
    request: Request,
    /// Whether only the built-in plugins run.
    skips_extensions: bool,
}

impl<'a> Admission<'a> {
    /// Prepares the admission of `operation` on the object `name`.
    pub fn new(
        call: &'a Call,
        operation: Operation,
        name: &str,
        old: Option<Arc<Value>>,
        dry_run: bool,
    ) -> Self {
        let mut attributes = call.attributes.clone();
        if attributes.namespace.is_empty() && call.kind.resource == "namespaces" {
            name.clone_into(&mut attributes.namespace);
        }

        let request = Request {
            attributes,
            operation,
            gvk: call.kind.gvk.clone(),
            object: None,
            old,
            name: name.to_owned(),
            dry_run,
            warnings: Vec::new(),
        };
        Self { call, context: call.api.admission_context(), request, skips_extensions: false }
    }

    /// Overrides the kind that admission sees, for a subresource whose body has a different kind than its
    /// parent.
    pub(crate) fn with_kind(mut self, gvk: Gvk) -> Self {
        self.request.gvk = gvk;
        self
    }

    /// Passes the options of a create or update to webhooks and policies.
    pub(crate) fn with_options(mut self, options: &'a WriteOptions) -> Self {
        self.context.options = RequestOptions::Write(options);
        self
    }

    /// Passes the options of a delete to webhooks and policies.
    pub(crate) fn with_delete_options(mut self, options: &'a DeleteOptions) -> Self {
        self.context.options = RequestOptions::Delete(options);
        self
    }

    /// Tells validating admission the name that was generated for a new object.
    pub(super) fn set_name(&mut self, name: &str) {
        name.clone_into(&mut self.request.name);
        if self.call.kind.resource == "namespaces" && self.request.attributes.namespace.is_empty() {
            name.clone_into(&mut self.request.attributes.namespace);
        }
    }

    /// Returns true if no policy or webhook can match the request. None will then see its objects, not even
    /// one that is created meanwhile, so the objects may be incomplete.
    pub(crate) fn skip_extensions(&mut self) -> bool {
        self.skips_extensions = !chain::may_reach_extensions(&self.context, &self.request);
        self.skips_extensions
    }

    /// Runs mutating admission and returns the mutated object.
    pub async fn mutate(&mut self, object: Value) -> Result<Value> {
        let scaled = self.set_request_object(object)?;
        let patched = self.run_mutating().await?;
        let mut object = self.request.object.take().unwrap_or_default();

        if let Some(mut scaled) = scaled {
            if patched {
                scale::set_replicas(self.call, &mut scaled, &object)?;
            }
            return Ok(scaled);
        }

        if patched && self.request.gvk == self.call.kind.gvk {
            // A mutating webhook or policy is subject to the same metadata restrictions as the client.
            prepare::check_name_and_namespace(self.call, &mut object)?;
            if self.request.operation == Operation::Create {
                prepare::wipe_system_fields(&mut object);
                meta::name(&object).clone_into(&mut self.request.name);
            }
        }
        Ok(object)
    }

    /// Runs validating admission and returns the object unchanged.
    pub async fn validate(&mut self, object: Value) -> Result<Value> {
        let scaled = self.set_request_object(object)?;
        self.run_validating().await?;
        Ok(scaled.or(self.request.object.take()).unwrap_or_default())
    }

    /// Sets the object of the admission request. For a write to `/scale`, admission sees a Scale, and the
    /// parent object is returned.
    fn set_request_object(&mut self, object: Value) -> Result<Option<Value>> {
        let call = self.call;
        let request = &mut self.request;
        if call.attributes.subresource != "scale" {
            request.object = Some(object);
            return Ok(None);
        }

        if request.gvk != scale::gvk() {
            request.gvk = scale::gvk();
            request.old =
                request.old.take().map(|old| scale::of(call, &old)).transpose()?.map(Arc::new);
        }
        request.object = Some(scale::of(call, &object)?);
        Ok(Some(object))
    }

    /// Runs mutating and validating admission for a delete, which has no object.
    pub async fn without_object(&mut self) -> Result<()> {
        // An evicted pod is not admitted again: creating the Eviction already passed admission.
        if self.request.is_sub("", "pods", "eviction") {
            return Ok(());
        }
        self.run_mutating().await?;
        self.run_validating().await
    }

    async fn run_mutating(&mut self) -> Result<bool> {
        let plugins = &self.call.api.admission;
        let result = match self.skips_extensions {
            true => chain::mutate_built_in(plugins, &mut self.request).await.map(|()| false),
            false => chain::run_mutating_phase(&self.context, plugins, &mut self.request).await,
        };
        self.forward_warnings();
        result
    }

    async fn run_validating(&mut self) -> Result<()> {
        let plugins = &self.call.api.admission;
        let result = match self.skips_extensions {
            true => chain::validate_built_in(plugins, &self.request).await,
            false => chain::validate(&self.context, plugins, &mut self.request).await,
        };
        self.forward_warnings();
        result
    }

    fn forward_warnings(&mut self) {
        for text in self.request.warnings.drain(..) {
            self.call.warn(text);
        }
    }
}
