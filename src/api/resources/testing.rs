//! Test helpers that run a kind's defaulting, preparation and validation as the API request handlers do.

use std::collections::BTreeMap;

use crate::api::kind::{Strategy, Write};
use crate::client::User;
use crate::object::Value;

fn with_write_context<T>(subresource: &str, call: impl FnOnce(&Write<'_>) -> T) -> T {
    let now = "2026-01-01T00:00:00Z".parse().unwrap();
    let user = test_user();
    call(&Write { user: &user, now, subresource })
}

fn test_user() -> User {
    User {
        name: "jane".to_owned(),
        uid: "7".to_owned(),
        groups: vec!["system:authenticated".to_owned()],
        extra: BTreeMap::new(),
    }
}

/// Defaults and prepares `object` for a create.
pub(super) fn prepared_for_create(strategy: &dyn Strategy, mut object: Value) -> Value {
    strategy.default(&mut object);
    with_write_context("", |write| strategy.prepare_create(write, &mut object));
    object
}

/// Defaults and prepares `new` for an update of the subresource `sub`.
pub(super) fn prepared_for_update(
    strategy: &dyn Strategy,
    sub: &str,
    mut new: Value,
    old: &Value,
) -> Value {
    strategy.default(&mut new);
    with_write_context(sub, |write| match sub {
        "status" => strategy.prepare_status(write, &mut new, old),
        _ => strategy.prepare_update(write, &mut new, old),
    });
    new
}

/// Returns the validation errors of a create, as strings.
pub(super) fn create_errors(strategy: &dyn Strategy, object: &Value) -> Vec<String> {
    let errors = with_write_context("", |write| strategy.validate_create(write, object));
    errors.iter().map(ToString::to_string).collect()
}

/// Returns the validation errors of an update, as strings.
pub(super) fn update_errors(
    strategy: &dyn Strategy,
    sub: &str,
    new: &Value,
    old: &Value,
) -> Vec<String> {
    let errors = with_write_context(sub, |write| strategy.validate_update(write, new, old));
    errors.iter().map(ToString::to_string).collect()
}
