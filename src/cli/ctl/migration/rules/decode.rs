//! Decodes objects for the rules. An object that cannot be decoded gets a finding, so that it is never
//! reported as working without having been checked.

use crate::model::migration::{Finding, unreadable};
use crate::object::Value;
use crate::reconcile::Object;

pub(super) fn decode<T: Object>(object: &Value) -> Result<T, Finding> {
    let mut object = object.clone();
    remove_nulls(&mut object);
    T::from_value(object).map_err(|_| unreadable())
}

/// Removes null fields and list items at any depth. The API server accepts a key without a value anywhere,
/// but the typed objects do not.
fn remove_nulls(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.retain(|_, field| !field.is_null());
            fields.values_mut().for_each(remove_nulls);
        }
        Value::Array(items) => {
            items.retain(|item| !item.is_null());
            items.iter_mut().for_each(remove_nulls);
        }
        _ => {}
    }
}
