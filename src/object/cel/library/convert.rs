//! Type conversions.

use super::operators::{int_or_overflow_error, uint_or_overflow_error};
use super::{
    Function, FunctionCostModel, Result, UNIT, Val, compare, define_strict_function,
    evaluation_error, no_such_overload_error, time,
};

const TWO_TO_63: f64 = 9_223_372_036_854_775_808.0;
const INT: &str = "NUM > int; string > int; timestamp > int; duration > int";

pub(super) const FUNCTIONS: &[Function] = &[
    define_strict_function("dyn", "A > dyn", UNIT, |a, _| Ok(a[0].clone())),
    define_strict_function("type", "A > type", UNIT, |a, _| Ok(Val::Type(a[0].type_name()))),
    define_strict_function("bool", "bool > bool; string > bool", UNIT, |a, _| {
        match a[0].try_as_str() {
            Ok("1" | "t" | "T" | "true" | "True" | "TRUE") => Ok(true.into()),
            Ok("0" | "f" | "F" | "false" | "False" | "FALSE") => Ok(false.into()),
            Ok(_) => value_or_conversion_error(None, "bool"),
            Err(_) => a[0].try_as_bool().map(Val::Bool),
        }
    }),
    define_strict_function("int", INT, UNIT, |a, _| match &a[0] {
        Val::Int(number) | Val::Duration(number) => Ok(Val::Int(*number)),
        Val::Uint(number) => int_or_overflow_error((*number).try_into().ok()).map(Val::Int),
        Val::Double(it) => {
            int_or_overflow_error((it.abs() < TWO_TO_63).then_some(*it as i64)).map(Val::Int)
        }
        Val::Timestamp(at) => Ok(Val::Int(time::unix_seconds(at.utc))),
        other => value_or_conversion_error(other.try_as_str()?.parse().ok().map(Val::Int), "int"),
    }),
    define_strict_function("uint", "NUM > uint; string > uint", UNIT, |a, _| match &a[0] {
        Val::Uint(number) => Ok(Val::Uint(*number)),
        Val::Int(number) => uint_or_overflow_error((*number).try_into().ok()),
        Val::Double(it) => {
            uint_or_overflow_error((0.0..2.0 * TWO_TO_63).contains(it).then_some(*it as u64))
        }
        other => value_or_conversion_error(other.try_as_str()?.parse().ok().map(Val::Uint), "uint"),
    }),
    define_strict_function("double", "NUM > double; string > double", UNIT, |a, _| {
        match compare::numeric_value(&a[0]) {
            Some(number) => Ok(Val::Double(number)),
            None => value_or_conversion_error(
                a[0].try_as_str()?.parse().ok().map(Val::Double),
                "double",
            ),
        }
    }),
    define_strict_function(
        "string",
        "ORD > string; IP > string; CIDR > string",
        FunctionCostModel::Convert,
        |a, _| match &a[0] {
            Val::Str(_) => Ok(a[0].clone()),
            other => convert_to_string(other).map(Val::string),
        },
    ),
    define_strict_function(
        "bytes",
        "bytes > bytes; string > bytes",
        FunctionCostModel::Convert,
        |a, _| match &a[0] {
            Val::Bytes(_) => Ok(a[0].clone()),
            other => Ok(Val::Bytes(other.try_as_str()?.as_bytes().into())),
        },
    ),
];

pub(super) fn value_or_conversion_error<'a>(value: Option<Val<'a>>, to: &str) -> Result<Val<'a>> {
    value.ok_or_else(|| evaluation_error(format!("type conversion error from 'string' to '{to}'")))
}

/// Implements CEL's `string(value)` conversion.
pub(in crate::object::cel) fn convert_to_string(value: &Val) -> Result<String> {
    Ok(match value {
        Val::Str(text) => (**text).to_owned(),
        Val::Bool(value) => value.to_string(),
        Val::Int(number) => number.to_string(),
        Val::Uint(number) => number.to_string(),
        Val::Double(number) => format_double(*number),
        Val::Bytes(bytes) => String::from_utf8(bytes.to_vec())
            .map_err(|_| evaluation_error("invalid UTF-8 in bytes, cannot convert to string"))?,
        Val::Duration(nanos) => format!("{}s", *nanos as f64 / 1e9),
        Val::Timestamp(at) => at.to_string(),
        Val::Ip(address) => address.to_string(),
        Val::Cidr(network) => network.to_string(),
        _ => return Err(no_such_overload_error()),
    })
}

/// Formats a float like Go's `%g`.
fn format_double(number: f64) -> String {
    if number.is_infinite() {
        return if number > 0.0 { "+Inf" } else { "-Inf" }.to_owned();
    }
    if number == 0.0 || (1e-4..1e6).contains(&number.abs()) {
        return number.to_string();
    }
    to_go_exponent_notation(format!("{number:e}"))
}

/// Rewrites a float's exponent in Go's notation: `1e6` becomes `1e+06`.
pub(super) fn to_go_exponent_notation(text: String) -> String {
    match text.split_once('e').map(|(digits, power)| (digits, power.parse::<i32>())) {
        Some((digits, Ok(power))) => format!("{digits}e{power:+03}"),
        _ => text,
    }
}
