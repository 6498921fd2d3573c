//! The four patch types: JSON patch, JSON merge patch, strategic merge patch and server-side apply.
//!
//! These functions read no clock or store, so the API server can simply call them again when a write
//! conflicts. The patched object is checked afterwards by `schema::decode::value`.

pub mod apply;
pub(crate) mod configuration;
pub(crate) mod fields;
pub mod json;
pub(crate) mod managed;
pub mod merge;
pub(crate) mod scale;
pub mod strategic;
pub(crate) mod three_way;
mod typed;

use super::{Status, Value};

/// Formats a value like Go's `%v`, for error messages that copy upstream.
pub(crate) fn go_print(value: &Value) -> String {
    match value {
        Value::Null => "<nil>".to_owned(),
        Value::String(text) => text.clone(),
        Value::Array(items) => {
            format!("[{}]", items.iter().map(go_print).collect::<Vec<_>>().join(" "))
        }
        Value::Object(map) => {
            let fields = map.iter().map(|(name, value)| format!("{name}:{}", go_print(value)));
            format!("map[{}]", fields.collect::<Vec<_>>().join(" "))
        }
        other => other.to_string(),
    }
}

/// Builds the 422 response for a patch that cannot be applied. Upstream omits the reason; it is added
/// here as a cause to help users find their mistake.
fn unprocessable_patch_status(reason: String) -> Status {
    let message = "the server rejected our request due to an error in our request";
    let mut status = Status::failure(422, "Invalid", message);
    let cause = super::status::Cause { message: reason, ..Default::default() };
    status.details =
        Some(Box::new(super::status::Details { causes: vec![cause], ..Default::default() }));
    status
}
