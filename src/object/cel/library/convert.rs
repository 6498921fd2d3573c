//! Type conversions.

use super::operators::{checked, unsigned};
use super::{Cost, Function, Result, UNIT, Val, compare, failed, function, no_overload, time};

const TWO_TO_63: f64 = 9_223_372_036_854_775_808.0;
const INT: &str = "NUM > int; string > int; timestamp > int; duration > int";

pub(super) const FUNCTIONS: &[Function] =
    &[
        function("dyn", "A > dyn", UNIT, |a, _| Ok(a[0].clone())),
        function("type", "A > type", UNIT, |a, _| Ok(Val::Type(a[0].type_name()))),
        function("bool", "bool > bool; string > bool", UNIT, |a, _| match a[0].text() {
            Ok("1" | "t" | "T" | "true" | "True" | "TRUE") => Ok(true.into()),
            Ok("0" | "f" | "F" | "false" | "False" | "FALSE") => Ok(false.into()),
            Ok(_) => parsed(None, "bool"),
            Err(_) => a[0].bool().map(Val::Bool),
        }),
        function("int", INT, UNIT, |a, _| match &a[0] {
            Val::Int(number) | Val::Duration(number) => Ok(Val::Int(*number)),
            Val::Uint(number) => checked((*number).try_into().ok()).map(Val::Int),
            Val::Double(it) => checked((it.abs() < TWO_TO_63).then_some(*it as i64)).map(Val::Int),
            Val::Timestamp(at) => Ok(Val::Int(time::unix_seconds(*at))),
            other => parsed(other.text()?.parse().ok().map(Val::Int), "int"),
        }),
        function("uint", "NUM > uint; string > uint", UNIT, |a, _| match &a[0] {
            Val::Uint(number) => Ok(Val::Uint(*number)),
            Val::Int(number) => unsigned((*number).try_into().ok()),
            Val::Double(it) => unsigned((0.0..2.0 * TWO_TO_63).contains(it).then_some(*it as u64)),
            other => parsed(other.text()?.parse().ok().map(Val::Uint), "uint"),
        }),
        function("double", "NUM > double; string > double", UNIT, |a, _| {
            match compare::number(&a[0]) {
                Some(number) => Ok(Val::Double(number)),
                None => parsed(a[0].text()?.parse().ok().map(Val::Double), "double"),
            }
        }),
        function("string", "ORD > string; IP > string; CIDR > string", Cost::Convert, |a, _| {
            match &a[0] {
                Val::Str(_) => Ok(a[0].clone()),
                other => string(other).map(Val::string),
            }
        }),
        function("bytes", "bytes > bytes; string > bytes", Cost::Convert, |a, _| match &a[0] {
            Val::Bytes(_) => Ok(a[0].clone()),
            other => Ok(Val::Bytes(other.text()?.as_bytes().into())),
        }),
    ];

pub(super) fn parsed<'a>(value: Option<Val<'a>>, to: &str) -> Result<Val<'a>> {
    value.ok_or_else(|| failed(format!("type conversion error from 'string' to '{to}'")))
}

/// The result of `string(value)`.
pub(in super::super) fn string(value: &Val) -> Result<String> {
    Ok(match value {
        Val::Str(text) => (**text).to_owned(),
        Val::Bool(value) => value.to_string(),
        Val::Int(number) => number.to_string(),
        Val::Uint(number) => number.to_string(),
        Val::Double(number) => double(*number),
        Val::Bytes(bytes) => String::from_utf8(bytes.to_vec())
            .map_err(|_| failed("invalid UTF-8 in bytes, cannot convert to string"))?,
        Val::Duration(nanos) => format!("{}s", *nanos as f64 / 1e9),
        Val::Timestamp(at) => format!("{at}Z"),
        Val::Ip(address) => address.to_string(),
        Val::Cidr(network) => network.to_string(),
        _ => return Err(no_overload()),
    })
}

/// Formats a float like Go's `%g`.
fn double(number: f64) -> String {
    if number.is_infinite() {
        return if number > 0.0 { "+Inf" } else { "-Inf" }.to_owned();
    }
    if number == 0.0 || (1e-4..1e6).contains(&number.abs()) {
        return number.to_string();
    }
    go_exponent(format!("{number:e}"))
}

/// Rewrites `1e6` as `1e+06`.
pub(super) fn go_exponent(text: String) -> String {
    match text.split_once('e').map(|(digits, power)| (digits, power.parse::<i32>())) {
        Some((digits, Ok(power))) => format!("{digits}e{power:+03}"),
        _ => text,
    }
}
