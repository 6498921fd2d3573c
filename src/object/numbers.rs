//! Gives each whole number one form, so that `2.0` and `2` compare as equal.
//!
//! Python, Java and Rust clients write a whole float as `2.0`. Go writes it as `2`, so upstream never stores
//! the other form, and typed clients cannot decode it into an integer.

use super::Value;

/// Converts a JSON integer, or a float that represents one exactly, to `i64`.
pub(crate) fn as_integer(value: &Value) -> Option<i64> {
    const EXACT_MAX: f64 = (1_u64 << 53) as f64;
    let exact = |float: &f64| float.fract() == 0.0 && float.abs() < EXACT_MAX;
    value.as_i64().or_else(|| value.as_f64().filter(exact).map(|float| float as i64))
}

/// Replaces each whole float in `value`, at any depth, with the integer.
pub(crate) fn canonicalize(value: &mut Value) {
    match value {
        Value::Object(map) => map.values_mut().for_each(canonicalize),
        Value::Array(items) => items.iter_mut().for_each(canonicalize),
        Value::Number(number) if number.is_f64() => {
            if let Some(integer) = as_integer(value) {
                *value = integer.into();
            }
        }
        _ => {}
    }
}

/// Returns a copy of `value` in which each whole float is an integer.
pub(crate) fn canonical(value: &Value) -> Value {
    let mut copy = value.clone();
    canonicalize(&mut copy);
    copy
}
