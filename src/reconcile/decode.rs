//! Decodes objects from the JSON that the API serves.

use std::borrow::Cow;

use k8s_openapi::Resource;
use serde::de::DeserializeOwned;

use super::zero_values::add_required_zero_values;
use crate::object::Gvk;
use crate::object::raw_json::member;

/// Decodes an object, filling in zero values that `k8s_openapi` requires.
pub(super) fn from_json<T: Resource + DeserializeOwned>(bytes: &[u8]) -> serde_json::Result<T> {
    serde_json::from_slice(bytes).or_else(|_| {
        let mut value = serde_json::from_slice(bytes)?;
        add_required_zero_values(&Gvk::new(T::GROUP, T::VERSION, T::KIND), &mut value);
        serde_json::from_slice(&serde_json::to_vec(&value)?)
    })
}

/// Replaces `managedFields` in an object's text by null. They take longer to decode than most objects.
pub(crate) fn without_managed_fields(object: &[u8]) -> Cow<'_, [u8]> {
    replace_by_null(object, member(object, "metadata").and_then(|it| member(it, "managedFields")))
}

/// `part` must be a slice of `text`.
pub(super) fn replace_by_null<'a>(text: &'a [u8], part: Option<&[u8]>) -> Cow<'a, [u8]> {
    let Some(part) = part else { return Cow::Borrowed(text) };
    let start = part.as_ptr().addr() - text.as_ptr().addr();
    Cow::Owned([&text[..start], b"null".as_slice(), &text[start + part.len()..]].concat())
}
