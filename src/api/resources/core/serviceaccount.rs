//! The API strategy for ServiceAccount.

use crate::api::resources::declarative::DeclarativeStrategy;
use crate::api::resources::defaulting::list_items_mut;
use crate::object::well_known::annotation;
use crate::object::{Value, meta};

pub(in crate::api::resources) const SERVICE_ACCOUNT: DeclarativeStrategy = DeclarativeStrategy {
    defaults: keep_only_secret_names,
    warnings,
    returns_deleted: true,
    ..DeclarativeStrategy::DEFAULT
};

/// Clears every field except `name` in a ServiceAccount's Secret references.
fn keep_only_secret_names(object: &mut Value) {
    let Some(map) = object.as_object_mut() else { return };
    for secret in list_items_mut(map, "secrets").filter_map(Value::as_object_mut) {
        secret.retain(|member, _| member == "name");
    }
}

fn warnings(new: &Value, old: Option<&Value>) -> Vec<String> {
    const KEY: &str = annotation::ENFORCE_MOUNTABLE_SECRETS;
    let has = |object: &Value| meta::at(object, &["metadata", "annotations", KEY]).is_some();
    if !has(new) || old.is_some_and(has) {
        return Vec::new();
    }
    vec![format!(
        "metadata.annotations[{KEY}]: deprecated in v1.32+; prefer separate namespaces to isolate \
         access to mounted secrets"
    )]
}
