//! The items of a list. Those of built-in kinds have no `apiVersion` and `kind`, as upstream.
//!
//! Go clients clear both fields in the result of a Get, but not in the items of a list. An item that had
//! them would not compare equal to the same object from a Get.

use crate::object::{Value, meta, raw_json};

/// Removes the type of a decoded item.
pub(crate) fn without_type(mut object: Value) -> Value {
    meta::remove(&mut object, &["apiVersion"]);
    meta::remove(&mut object, &["kind"]);
    object
}

/// Appends a stored object without its type. Stored keys are sorted, so metadata, spec and status come
/// after `kind`, and are copied without being read.
pub(super) fn append_without_type(object: &[u8], out: &mut Vec<u8>) {
    out.push(b'{');

    let mut members = raw_json::members(object);
    let mut fields_left = 2;
    while fields_left > 0
        && let Some((key, value)) = members.next()
    {
        if key == b"apiVersion" || key == b"kind" {
            fields_left -= 1;
            continue;
        }
        out.push(b'"');
        out.extend_from_slice(key);
        out.extend_from_slice(b"\":");
        out.extend_from_slice(value);
        out.push(b',');
    }

    match members.rest().trim_ascii_start().strip_prefix(b",") {
        Some(rest) => out.extend_from_slice(rest),
        None => {
            out.pop_if(|last| *last == b',');
            out.push(b'}');
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn only_the_objects_own_type_is_removed() {
        let nested = json!({"apiVersion": "v1", "kind": "A", "metadata": {}});
        let long_text = format!("{}{nested}\\", "x".repeat(100));
        for object in [
            json!({"apiVersion": "v1", "kind": "A", "metadata": {"name": "a"}, "spec": nested}),
            json!({"addressType": "IPv4", "apiVersion": "v1", "endpoints": [nested], "kind": "A"}),
            json!({"apiVersion": "v1", "data": nested, "kind": "A", "revision": 1}),
            json!({"apiVersion": "v1", "data": {"kind": long_text}, "immutable": true, "kind": "A"}),
            json!({"apiVersion": "v1", "kind": "A"}),
            json!({"metadata": {}, "value": 1}),
            json!({}),
        ] {
            let mut out = b",".to_vec();
            append_without_type(object.to_string().as_bytes(), &mut out);
            assert_eq!(String::from_utf8(out).unwrap(), format!(",{}", without_type(object)));
        }
    }
}
