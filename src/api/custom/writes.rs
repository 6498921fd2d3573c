//! Ties the write of a custom object to the current state of its CRD.

use std::sync::Arc;

use super::conversion::convert;
use super::{Definition, Version};
use crate::api::state::Call;
use crate::api::storage::{Companion, CompanionChange};
use crate::object::Value;
use crate::object::status::{Result, Status};

impl Version {
    /// Returns the current CRD, or an error if its state forbids the write.
    pub(crate) fn check_writable(&self, call: &Call, creates: bool) -> Result<Arc<Definition>> {
        let definition = super::applied_definition(&call.api, &self.spec.key)
            .filter(|definition| definition.summary.metadata.uid == self.spec.uid)
            .ok_or_else(Status::no_such_path)?;
        if creates && definition.is_terminating() {
            let reason = "create not allowed while custom resource definition is terminating";
            return Err(Status::forbidden(&call.kind.gvr(), &call.attributes.name, reason));
        }
        Ok(definition)
    }

    /// Converts `object` to the storage version. Returns a transaction precondition that the CRD is
    /// unchanged.
    pub(crate) async fn prepare_storage(
        &self,
        call: &Call,
        object: &mut Value,
        creates: bool,
    ) -> Result<Companion> {
        let definition = self.check_writable(call, creates)?;
        let spec = definition.spec.as_ref().ok_or_else(Status::no_such_path)?;

        if object["apiVersion"] != spec.storage {
            Box::pin(convert(
                &call.api.backends,
                spec,
                std::slice::from_mut(object),
                &spec.storage,
            ))
            .await?;
        } else if !Arc::ptr_eq(spec, &self.spec) {
            spec.prune(object);
        }
        spec.apply_defaults(object);

        Ok(Companion {
            key: spec.key.clone(),
            expected: definition.revision,
            change: CompanionChange::Keep,
        })
    }
}
