//! PUT of an object or of a subresource such as `status`.

use super::fields;
use super::write::partial::{self, Body};
use super::write::{self, Form, Rules, Written};
use crate::api::state::Call;
use crate::client::WriteOptions;
use crate::object::Value;
use crate::object::status::Result;

/// Replaces the object named in the request.
pub async fn update(call: &Call, body: Value, options: &WriteOptions) -> Result<Written> {
    match partial::write_section(call, Body::Object(&body), options).await? {
        Some(bytes) => partial::written(bytes),
        None => update_whole(call, body, options).await,
    }
}

/// Replaces the decoded object, without trying a shortcut.
pub(super) async fn update_whole(
    call: &Call,
    body: Value,
    options: &WriteOptions,
) -> Result<Written> {
    let track = fields::update(call, options);
    let create =
        call.attributes.subresource.is_empty() && call.kind.strategy.allows_create_on_update();
    let rules = Rules { create, track: &track, options };
    write::update(call, Form::Object, &rules, &|_| Ok(body.clone())).await
}
