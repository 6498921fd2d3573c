//! Reads single fields of stored objects without decoding the rest.

use crate::object::{Map, Value, raw_json};
use crate::stdx::limits::BODY_DEPTH_MAX;
use crate::store::Entry;

/// The maximum nesting depth of a stored object. A field's entry in `managedFields` is up to five levels
/// deeper than the field itself.
pub(crate) const OBJECT_DEPTH_MAX: usize = BODY_DEPTH_MAX + 5;

#[cfg(test)]
thread_local! {
    /// How often this thread has parsed a stored object, in whole or in part.
    pub(crate) static DECODES: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

/// Counts a pass over a stored object, for the tests that limit their number.
pub(crate) fn count_decode() {
    #[cfg(test)]
    DECODES.set(DECODES.get() + 1);
}

/// Returns an object with only the fields at the dotted `paths`, and the depth of the whole object.
pub(crate) fn decode_paths(json: &[u8], paths: &[&str]) -> (Value, usize) {
    count_decode();

    let mut members = raw_json::members(json);
    let object = decode_members(&mut members, paths);
    members.by_ref().for_each(drop);
    (object, members.depth())
}

/// Like [`decode_paths`], but reads the text only up to the last of the fields.
pub(super) fn decode_fields(json: &[u8], paths: &[&str]) -> Value {
    count_decode();
    decode_members(&mut raw_json::members(json), paths)
}

fn decode_members(members: &mut raw_json::Members<'_>, paths: &[&str]) -> Value {
    let mut object = Map::new();
    let mut found = 0;
    while found < paths.len()
        && let Some((key, text)) = members.next()
    {
        let Ok(key) = std::str::from_utf8(key) else { continue };
        let inner: Vec<&str> =
            paths.iter().filter_map(|path| path.strip_prefix(key)?.strip_prefix('.')).collect();
        found += inner.len();

        if paths.contains(&key) {
            found += 1;
            object.insert(key.to_owned(), serde_json::from_slice(text).unwrap_or_default());
        } else if !inner.is_empty() {
            object.insert(key.to_owned(), decode_members(&mut raw_json::members(text), &inner));
        }
    }

    Value::Object(object)
}

/// Returns the value of one label.
pub(crate) fn label(json: &[u8], key: &str) -> Option<String> {
    count_decode();
    let labels = raw_json::member(raw_json::member(json, "metadata")?, "labels")?;
    serde_json::from_slice(raw_json::member(labels, key)?).ok()
}

/// Returns a pod's node, which is "" until it is bound, or `None` if clients cannot decode the pod.
pub(super) fn node_name(pod: &Entry) -> Option<String> {
    count_decode();

    let mut members = raw_json::members(&pod.value);
    let mut name = None;
    for (key, text) in members.by_ref() {
        if key == b"spec" {
            name = raw_json::member(text, "nodeName");
        }
    }

    let name = name.and_then(|name| serde_json::from_slice(name).ok()).unwrap_or_default();
    is_readable(pod, members.depth()).then_some(name)
}

/// Returns whether clients can decode an object of this depth, and logs an error if not.
pub(crate) fn is_readable(entry: &Entry, depth: usize) -> bool {
    if depth > OBJECT_DEPTH_MAX {
        log_unreadable(entry, "it is nested too deeply for clients");
    }
    depth <= OBJECT_DEPTH_MAX
}

pub(crate) fn log_unreadable(entry: &Entry, reason: &str) {
    tracing::error!(key = ?entry.key, reason, "omitted an unreadable object from a list or watch; delete it");
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_the_named_fields_are_decoded() {
        let object = json!({"metadata": {"name": "a", "names": 1, "labels": {"x.io/y": "z"}},
            "spec": {"name": [[[1]]]}, "type": "t"});
        let text = object.to_string();
        let paths = ["metadata.name", "type", "status.phase"];
        let expected = json!({"metadata": {"name": "a"}, "type": "t"});
        assert_eq!(decode_fields(text.as_bytes(), &paths), expected);
        assert_eq!(decode_paths(text.as_bytes(), &paths[..1]).1, 5);
        assert_eq!(decode_paths(text.as_bytes(), &paths), (expected, 5));
        assert_eq!(label(text.as_bytes(), "x.io/y").as_deref(), Some("z"));
        assert_eq!(label(text.as_bytes(), "name"), None);
    }
}
