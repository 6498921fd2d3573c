//! Presents the text values of a Secret as `stringData`. Binary values stay under `data`, in base64.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use super::Problem;
use crate::object::{Map, Value, meta};

pub(super) fn is_secret(object: &Value) -> bool {
    object["apiVersion"] == "v1" && object["kind"] == "Secret"
}

/// Returns the text of a value in base64, unless the value is binary.
pub(super) fn as_text(encoded: &Value) -> Option<String> {
    let text = String::from_utf8(STANDARD.decode(encoded.as_str()?).ok()?).ok()?;

    let is_binary = text.chars().any(|c| c.is_control() && !matches!(c, '\t' | '\r' | '\n'));
    (!is_binary).then_some(text)
}

/// Moves the text values of a Secret to `stringData`. Other objects are left alone.
pub(super) fn decode_values(object: &mut Value) {
    if !is_secret(object) || !object["data"].is_object() {
        return;
    }

    let Some(Value::Object(values)) = meta::remove(object, &["data"]) else { return };
    for (key, encoded) in values {
        match as_text(&encoded) {
            Some(text) => meta::set(object, &["stringData", &key], text),
            None => meta::set(object, &["data", &key], encoded),
        }
    }
}

/// The reverse of [`decode_values`].
pub(super) fn encode_values(object: &mut Value) -> Result<(), Problem> {
    if !is_secret(object) {
        return Ok(());
    }
    check_values(object)?;

    let Some(Value::Object(texts)) = meta::remove(object, &["stringData"]) else { return Ok(()) };
    for (key, text) in texts {
        meta::set(object, &["data", &key], STANDARD.encode(text.as_str().unwrap_or_default()));
    }
    Ok(())
}

/// Refuses a Secret's value that YAML has not read as text. For example, the password `0123` is a number,
/// and `#secret` is a comment after an empty value.
pub(super) fn check_values(object: &Value) -> Result<(), Problem> {
    if !is_secret(object) {
        return Ok(());
    }

    for field in ["data", "stringData"] {
        let values: &Map = match &object[field] {
            Value::Null => continue,
            Value::Object(values) => values,
            _ => return Err(Problem::NotAMap),
        };
        if let Some((key, _)) = values.iter().find(|(_, value)| !value.is_string()) {
            return Err(Problem::NotText(format!("{field}.{key}")));
        }
    }
    Ok(())
}
