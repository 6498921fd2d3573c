//! POST of a new object.

use super::write::{self, Form, Written};
use super::{fields, prepare};
use crate::api::metadata;
use crate::api::state::Call;
use crate::client::WriteOptions;
use crate::object::Value;
use crate::object::status::Result;

/// Stores `body` as a new object.
pub async fn create(call: &Call, mut body: Value, options: &WriteOptions) -> Result<Written> {
    prepare::wipe_system_fields(&mut body);
    prepare::check_name_and_namespace(call, &mut body)?;
    let repeated = metadata::dedup_owners(&mut body);
    if !repeated.is_empty() {
        call.warn(write::repeated_owners(&repeated, ""));
    }
    let track = fields::update(call, options);
    write::create(call, body, Form::Object, options, &track).await
}
