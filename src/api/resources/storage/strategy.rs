//! The strategy of storage kinds: declared rules, plus update rules in code.

use jiff::Timestamp;

use super::super::declarative::Declared;
use super::super::field::{Errors, Field};
use crate::api::kind::{Column, Strategy, Write};
use crate::object::{Value, meta};

/// A storage kind.
pub(in super::super) struct StorageKind {
    pub(super) declared: Declared,
    /// Compares the new object with the old one.
    pub(super) update: fn(&Field, &Field, &mut Errors),
}

impl Strategy for StorageKind {
    fn default(&self, object: &mut Value) {
        self.declared.default(object);
    }

    fn prepare_create(&self, write: &Write<'_>, object: &mut Value) {
        self.declared.prepare_create(write, object);
    }

    fn counts_generation(&self) -> bool {
        false
    }

    /// Upstream starts a CSIDriver without a generation, and counts changes from there.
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
