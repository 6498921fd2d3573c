//! CEL's logical, comparison, arithmetic and index operators.

use super::compare::{compare_values, concatenate_lists, equal, list_contains};
use super::{CostMeter, Function, FunctionCostModel, FunctionImplementation, Result, UNIT, Val};
use super::{
    convert, define_function_with_body, define_strict_function, evaluation_error,
    no_such_overload_error, time,
};

const ORDER: &str = "ORD ORD > bool; int uint > bool; int double > bool; uint int > bool; \
                     uint double > bool; double int > bool; double uint > bool";
const ADD: &str = "SUM SUM > SUM; string string > string; bytes bytes > bytes; [A] [A] > [A]; \
                   timestamp duration > timestamp; duration timestamp > timestamp";
const SUBTRACT: &str =
    "SUM SUM > SUM; timestamp duration > timestamp; timestamp timestamp > duration";
const SIZE: &str = "string > int; bytes > int; [A] > int; {A:B} > int; \
                    .string > int; .bytes > int; .[A] > int; .{A:B} > int";

pub(super) const FUNCTIONS: &[Function] = &[
    define_function_with_body(
        "_&&_",
        "bool bool > bool",
        FunctionCostModel::Fixed(0),
        FunctionImplementation::Logic(false),
    ),
    define_function_with_body(
        "_||_",
        "bool bool > bool",
        FunctionCostModel::Fixed(0),
        FunctionImplementation::Logic(true),
    ),
    define_function_with_body(
        "_?_:_",
        "bool A A > A",
        FunctionCostModel::Fixed(0),
        FunctionImplementation::Conditional,
    ),
    define_strict_function("!_", "bool > bool", UNIT, |a, _| Ok((!a[0].try_as_bool()?).into())),
    define_strict_function("_==_", "A A > bool", FunctionCostModel::Equal, |a, meter| {
        Ok(equal(&a[0], &a[1], meter)?.into())
    }),
    define_strict_function("_!=_", "A A > bool", FunctionCostModel::Equal, |a, meter| {
        Ok((!equal(&a[0], &a[1], meter)?).into())
    }),
    define_strict_function("_<_", ORDER, FunctionCostModel::Order, |a, _| {
        Ok(compare_values(&a[0], &a[1])?.is_lt().into())
    }),
    define_strict_function("_<=_", ORDER, FunctionCostModel::Order, |a, _| {
        Ok(compare_values(&a[0], &a[1])?.is_le().into())
    }),
    define_strict_function("_>_", ORDER, FunctionCostModel::Order, |a, _| {
        Ok(compare_values(&a[0], &a[1])?.is_gt().into())
    }),
    define_strict_function("_>=_", ORDER, FunctionCostModel::Order, |a, _| {
        Ok(compare_values(&a[0], &a[1])?.is_ge().into())
    }),
    define_strict_function("_+_", ADD, FunctionCostModel::Add, add),
    define_strict_function("_-_", SUBTRACT, UNIT, |a, _| match a {
        [Val::Double(a), Val::Double(b)] => Ok(Val::Double(a - b)),
        [Val::Duration(a), Val::Duration(b)] => {
            int_or_overflow_error(a.checked_sub(*b)).map(Val::Duration)
        }
        [Val::Timestamp(at), Val::Duration(by)] => {
            time::add_nanoseconds(*at, int_or_overflow_error(by.checked_neg())?)
        }
        [Val::Timestamp(a), Val::Timestamp(b)] => {
            int_or_overflow_error(a.utc.duration_since(b.utc).as_nanos().try_into().ok())
                .map(Val::Duration)
        }
        _ => checked_integer_arithmetic(a, i64::checked_sub, u64::checked_sub),
    }),
    define_strict_function("_*_", "NUM NUM > NUM", UNIT, |a, _| match a {
        [Val::Double(a), Val::Double(b)] => Ok(Val::Double(a * b)),
        _ => checked_integer_arithmetic(a, i64::checked_mul, u64::checked_mul),
    }),
    define_strict_function("_/_", "NUM NUM > NUM", UNIT, |a, _| match a {
        [Val::Double(a), Val::Double(b)] => Ok(Val::Double(a / b)),
        [_, Val::Int(0) | Val::Uint(0)] => Err(evaluation_error("division by zero")),
        _ => checked_integer_arithmetic(a, i64::checked_div, u64::checked_div),
    }),
    define_strict_function("_%_", "int int > int; uint uint > uint", UNIT, |a, _| match a {
        [_, Val::Int(0) | Val::Uint(0)] => Err(evaluation_error("modulus by zero")),
        _ => checked_integer_arithmetic(a, i64::checked_rem, u64::checked_rem),
    }),
    define_strict_function("-_", "int > int; double > double", UNIT, |a, _| match &a[0] {
        Val::Double(number) => Ok(Val::Double(-number)),
        other => int_or_overflow_error(other.try_as_int()?.checked_neg()).map(Val::Int),
    }),
    define_strict_function(
        "@in",
        "A [A] > bool; A {A:B} > bool",
        FunctionCostModel::In,
        |a, meter| match a[1].is_map() {
            true => Ok(a[1].get(&a[0])?.is_some().into()),
            false => Ok(list_contains(&a[1], &a[0], meter)?.into()),
        },
    ),
    define_strict_function(
        "_[_]",
        "[A] int > A; {A:B} A > B; ?[A] int > ?A; ?{A:B} A > ?B",
        UNIT,
        eval_index_operator,
    ),
    define_strict_function(
        "_[?_]",
        "[A] int > ?A; {A:B} A > ?B; ?[A] int > ?A; ?{A:B} A > ?B",
        UNIT,
        |a, _| Val::optional(lookup_index_or_key(&a[0], &a[1])?),
    ),
    define_strict_function("size", SIZE, UNIT, |a, _| match &a[0] {
        Val::Str(text) => Ok(Val::Int(text.chars().count() as i64)),
        Val::Bytes(bytes) => Ok(Val::Int(bytes.len() as i64)),
        it if it.is_list() || it.is_map() => Ok(Val::Int(it.length_or_one() as i64)),
        _ => Err(no_such_overload_error()),
    }),
];

pub(super) fn int_or_overflow_error(number: Option<i64>) -> Result<i64> {
    number.ok_or_else(|| evaluation_error("integer overflow"))
}

pub(super) fn uint_or_overflow_error<'a>(number: Option<u64>) -> Result<Val<'a>> {
    number.map(Val::Uint).ok_or_else(|| evaluation_error("unsigned integer overflow"))
}

fn checked_integer_arithmetic<'a>(
    args: &[Val],
    int: fn(i64, i64) -> Option<i64>,
    uint: fn(u64, u64) -> Option<u64>,
) -> Result<Val<'a>> {
    match args {
        [Val::Int(a), Val::Int(b)] => int_or_overflow_error(int(*a, *b)).map(Val::Int),
        [Val::Uint(a), Val::Uint(b)] => uint_or_overflow_error(uint(*a, *b)),
        _ => Err(no_such_overload_error()),
    }
}

pub(super) fn add<'a>(args: &[Val<'a>], meter: &mut CostMeter) -> Result<Val<'a>> {
    match args {
        [Val::Str(a), Val::Str(b)] => {
            meter.charge_bytes(a.len() + b.len())?;
            Ok(Val::string([&**a, &**b].concat()))
        }
        [Val::Bytes(a), Val::Bytes(b)] => {
            meter.charge_bytes(a.len() + b.len())?;
            Ok(Val::Bytes([&**a, &**b].concat().into()))
        }
        [Val::Double(a), Val::Double(b)] => Ok(Val::Double(a + b)),
        [Val::Duration(a), Val::Duration(b)] => {
            int_or_overflow_error(a.checked_add(*b)).map(Val::Duration)
        }
        [Val::Timestamp(at), Val::Duration(by)] | [Val::Duration(by), Val::Timestamp(at)] => {
            time::add_nanoseconds(*at, *by)
        }
        [a, b] if a.is_list() => concatenate_lists(a, b, meter),
        _ => checked_integer_arithmetic(args, i64::checked_add, u64::checked_add),
    }
}

fn eval_index_operator<'a>(args: &[Val<'a>], _: &mut CostMeter) -> Result<Val<'a>> {
    match (lookup_index_or_key(&args[0], &args[1])?, &args[0]) {
        (found, Val::Optional(_)) => Val::optional(found),
        (Some(found), _) => Ok(found),
        (None, of) => {
            let what = if of.is_list() { "index out of bounds" } else { "no such key" };
            Err(evaluation_error(format!("{what}: {}", convert::convert_to_string(&args[1])?)))
        }
    }
}

fn lookup_index_or_key<'a>(of: &Val<'a>, key: &Val<'a>) -> Result<Option<Val<'a>>> {
    if let Val::Optional(Some(inner)) = of {
        return lookup_index_or_key(inner, key);
    }
    if !of.is_list() {
        return of.get_or_default(key);
    }
    let Some(at) = super::compare::numeric_value(key).filter(|at| at.fract() == 0.0) else {
        return Err(evaluation_error(format!(
            "unsupported index type '{}' in list",
            key.type_name()
        )));
    };
    (at >= 0.0 && at < of.length_or_one() as f64).then(|| of.item(at as usize)).transpose()
}
