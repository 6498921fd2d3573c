//! The API strategy of the storage.k8s.io kinds: declarative validation rules plus a per-kind function
//! that validates updates.

use jiff::Timestamp;

use crate::api::kind::{Column, Strategy, Write};
use crate::api::resources::declarative::DeclarativeStrategy;
use crate::api::resources::field::{Errors, Field};
use crate::object::{Value, meta};

pub(in crate::api::resources) struct StorageKindStrategy {
    pub(super) declared: DeclarativeStrategy,
    /// Validates an update, given the new and the old object.
    pub(super) update: fn(&Field, &Field, &mut Errors),
}

impl Strategy for StorageKindStrategy {
    fn default(&self, object: &mut Value) {
        self.declared.default(object);
    }

    fn prepare_create(&self, write: &Write<'_>, object: &mut Value) {
        self.declared.prepare_create(write, object);
    }

    fn counts_generation(&self) -> bool {
        false
    }

    /// Upstream creates a CSIDriver without a generation, and increments it on each spec change.
    fn prepare_update(&self, _write: &Write<'_>, new: &mut Value, old: &Value) {
        if self.declared.generation && new["spec"] != old["spec"] {
            meta::set(new, &["metadata", "generation"], meta::generation(old) + 1);
        }
    }

    fn allows_unconditional_update(&self) -> bool {
        self.declared.allows_unconditional_update()
    }

    fn validate_create(&self, write: &Write<'_>, object: &Value) -> Errors {
        self.declared.validate_create(write, object)
    }

    fn validate_update(&self, write: &Write<'_>, new: &Value, old: &Value) -> Errors {
        let mut out = self.declared.validate_update(write, new, old);
        (self.update)(&Field::root(new), &Field::root(old), &mut out);
        out
    }

    fn check_name(&self, name: &str) -> Option<String> {
        self.declared.check_name(name)
    }

    fn warnings(&self, new: &Value, old: Option<&Value>) -> Vec<String> {
        self.declared.warnings(new, old)
    }

    fn returns_deleted(&self) -> bool {
        true
    }

    fn columns(&self) -> &'static [Column] {
        self.declared.columns()
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        self.declared.cells(object, now)
    }
}
