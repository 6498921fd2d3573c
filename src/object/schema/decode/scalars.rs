//! Parses and canonicalizes scalars: numbers, timestamps, quantities and YAML 1.1 literals.
//!
//! Equivalent spellings of a quantity or timestamp must produce the same value. Otherwise a no-op update
//! would look like a change.

use std::borrow::Cow;

use super::scan::Node;
use crate::object::quantity::{ERROR_FORMAT, Quantity};
use crate::object::schema::Type;
use crate::object::{Value, time};

/// The reason that a text is not a scalar of its type. The texts are those of upstream.
#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error("{ERROR_FORMAT}")]
    Quantity,
    #[error("parsing time {text:?} as {layout:?}: {}", time_parse_error(.text))]
    Timestamp { text: String, layout: &'static str },
    #[error("illegal base64 data at input byte {offset}")]
    Base64 { offset: usize },
    #[error("json: cannot unmarshal number {0} into Go value of type float64")]
    NumberOutOfRange(String),
}

/// Parses a 64-bit integer, or a 32-bit one if `narrow` is set.
pub(super) fn parse_integer(text: &str, narrow: bool) -> Option<i64> {
    let number: i64 = text.parse().ok()?;
    (!narrow || i32::try_from(number).is_ok()).then_some(number)
}

/// Parses a finite number.
pub(super) fn parse_finite_float(text: &str) -> Option<Value> {
    let number: f64 = text.parse().ok().filter(|number: &f64| number.is_finite())?;
    match parse_integer(text, false) {
        Some(whole) => Some(whole.into()),
        None => serde_json::Number::from_f64(number).map(Value::Number),
    }
}

/// Parses an untyped number: an integer if it is written as one and fits, otherwise a float.
pub(super) fn parse_untyped_number(text: &str) -> Result<Value, Error> {
    parse_finite_float(text).ok_or_else(|| Error::NumberOutOfRange(text.to_owned()))
}

/// Returns the canonical form of a quantity, or upstream's error.
pub(super) fn canonical_quantity(text: &str) -> Result<String, Error> {
    Quantity::canonical(text).ok_or(Error::Quantity)
}

/// Returns the canonical form of a timestamp, or Go's error.
pub(super) fn canonical_timestamp(text: &str, ty: &Type) -> Result<String, Error> {
    let layout = match ty {
        Type::MicroTime => "2006-01-02T15:04:05.000000Z07:00",
        _ => "2006-01-02T15:04:05Z07:00",
    };

    match time::parse(text) {
        Some(at) if *ty == Type::MicroTime => Ok(time::micros(at)),
        Some(at) => Ok(time::seconds(at)),
        None => Err(Error::Timestamp { text: text.to_owned(), layout }),
    }
}

/// Describes the first malformed part of a timestamp, like Go's `time.Parse`.
fn time_parse_error(text: &str) -> String {
    let mut rest = text;
    for part in ["2006", "-", "01", "-", "02", "T", "15", ":", "04", ":", "05"] {
        let fits = rest.get(..part.len()).is_some_and(|actual| match part.as_bytes() {
            [b'-' | b':' | b'T'] => actual == part,
            _ => actual.bytes().all(|byte| byte.is_ascii_digit()),
        });
        if !fits {
            return format!("cannot parse {rest:?} as {part:?}");
        }
        rest = &rest[part.len()..];
    }

    match rest.is_empty() || !rest.ends_with('Z') {
        true => format!("cannot parse {rest:?} as \"Z07:00\""),
        false => "value out of range".to_owned(),
    }
}

/// Converts a YAML 1.2 string to a boolean or integer if YAML 1.1 (which kubectl uses) reads it as one
/// and the schema expects that type. The schema is needed because serde_yaml does not distinguish plain
/// from quoted scalars.
pub(super) fn coerce_yaml11_scalar<'a>(text: Cow<'a, str>, ty: &Type) -> Node<'a> {
    match ty {
        Type::Bool => parse_yaml_bool(&text).map_or(Node::String(text), Node::Bool),
        Type::Int32 | Type::Int64 | Type::Double => match parse_yaml_integer(&text) {
            Some(number) => Node::Number(number.to_string().into()),
            None => Node::String(text),
        },
        _ => Node::String(text),
    }
}

/// Parses a boolean that only YAML 1.1 has.
pub(super) fn parse_yaml_bool(text: &str) -> Option<bool> {
    match text {
        "y" | "Y" | "yes" | "Yes" | "YES" | "on" | "On" | "ON" => Some(true),
        "n" | "N" | "no" | "No" | "NO" | "off" | "Off" | "OFF" => Some(false),
        _ => None,
    }
}

/// Parses an integer of YAML 1.1, such as `0644`, `0b11` or `1_000`.
pub(super) fn parse_yaml_integer(text: &str) -> Option<i64> {
    let plain = text.replace('_', "");
    let (sign, digits) = match plain.strip_prefix(['-', '+']) {
        Some(rest) if plain.starts_with('-') => (-1, rest),
        Some(rest) => (1, rest),
        None => (1, plain.as_str()),
    };
    if text.starts_with('_') || !digits.starts_with(|first: char| first.is_ascii_digit()) {
        return None;
    }

    let (digits, radix) = match digits.get(..2) {
        Some("0x" | "0X") => (&digits[2..], 16),
        Some("0b" | "0B") => (&digits[2..], 2),
        Some("0o" | "0O") => (&digits[2..], 8),
        Some(_) if digits.starts_with('0') => (&digits[1..], 8),
        _ => (digits, 10),
    };
    // Rust would accept a second sign, as in `0-1`.
    if digits.starts_with(['-', '+']) {
        return None;
    }
    i64::try_from(sign * i128::from_str_radix(digits, radix).ok()?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_are_canonical_and_errors_match_go() {
        assert_eq!(
            canonical_timestamp("2026-01-02T03:04:05.9+01:00", &Type::Time).unwrap(),
            "2026-01-02T02:04:05Z"
        );
        assert_eq!(
            canonical_timestamp("2026-01-x", &Type::Time).unwrap_err().to_string(),
            "parsing time \"2026-01-x\" as \"2006-01-02T15:04:05Z07:00\": cannot parse \"x\" as \
             \"02\""
        );
    }

    #[test]
    fn yaml_scalars_are_resolved_by_schema_type() {
        assert_eq!(coerce_yaml11_scalar("0644".into(), &Type::Int32), Node::Number("420".into()));
        assert_eq!(coerce_yaml11_scalar("1_000".into(), &Type::Int64), Node::Number("1000".into()));
        assert_eq!(coerce_yaml11_scalar("yes".into(), &Type::Bool), Node::Bool(true));
        assert_eq!(
            coerce_yaml11_scalar("yes".into(), &Type::String("")),
            Node::String("yes".into())
        );
        assert_eq!(coerce_yaml11_scalar("08".into(), &Type::Int32), Node::String("08".into()));
    }
}
