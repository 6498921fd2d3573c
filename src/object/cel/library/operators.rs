//! Logic, comparison, arithmetic and indexing.

use super::compare::{concatenate, contains, equal, order};
use super::{Body, Cost, Function, Meter, Result, UNIT, Val};
use super::{convert, failed, function, no_overload, special, time};

const ORDER: &str = "ORD ORD > bool; int uint > bool; int double > bool; uint int > bool; \
                     uint double > bool; double int > bool; double uint > bool";
const ADD: &str = "SUM SUM > SUM; string string > string; bytes bytes > bytes; [A] [A] > [A]; \
                   timestamp duration > timestamp; duration timestamp > timestamp";
const SUBTRACT: &str =
    "SUM SUM > SUM; timestamp duration > timestamp; timestamp timestamp > duration";
const SIZE: &str = "string > int; bytes > int; [A] > int; {A:B} > int; \
                    .string > int; .bytes > int; .[A] > int; .{A:B} > int";

pub(super) const FUNCTIONS: &[Function] = &[
    special("_&&_", "bool bool > bool", Cost::Fixed(0), Body::Logic(false)),
    special("_||_", "bool bool > bool", Cost::Fixed(0), Body::Logic(true)),
    special("_?_:_", "bool A A > A", Cost::Fixed(0), Body::Conditional),
    function("!_", "bool > bool", UNIT, |a, _| Ok((!a[0].bool()?).into())),
    function("_==_", "A A > bool", Cost::Equal, |a, meter| Ok(equal(&a[0], &a[1], meter)?.into())),
    function("_!=_", "A A > bool", Cost::Equal, |a, meter| {
        Ok((!equal(&a[0], &a[1], meter)?).into())
    }),
    function("_<_", ORDER, Cost::Order, |a, _| Ok(order(&a[0], &a[1])?.is_lt().into())),
    function("_<=_", ORDER, Cost::Order, |a, _| Ok(order(&a[0], &a[1])?.is_le().into())),
    function("_>_", ORDER, Cost::Order, |a, _| Ok(order(&a[0], &a[1])?.is_gt().into())),
    function("_>=_", ORDER, Cost::Order, |a, _| Ok(order(&a[0], &a[1])?.is_ge().into())),
    function("_+_", ADD, Cost::Add, add),
    function("_-_", SUBTRACT, UNIT, |a, _| match a {
        [Val::Double(a), Val::Double(b)] => Ok(Val::Double(a - b)),
        [Val::Duration(a), Val::Duration(b)] => checked(a.checked_sub(*b)).map(Val::Duration),
        [Val::Timestamp(at), Val::Duration(by)] => time::shift(*at, checked(by.checked_neg())?),
        [Val::Timestamp(a), Val::Timestamp(b)] => {
            checked(a.duration_since(*b).as_nanos().try_into().ok()).map(Val::Duration)
        }
        _ => integers(a, i64::checked_sub, u64::checked_sub),
    }),
    function("_*_", "NUM NUM > NUM", UNIT, |a, _| match a {
        [Val::Double(a), Val::Double(b)] => Ok(Val::Double(a * b)),
        _ => integers(a, i64::checked_mul, u64::checked_mul),
    }),
    function("_/_", "NUM NUM > NUM", UNIT, |a, _| match a {
        [Val::Double(a), Val::Double(b)] => Ok(Val::Double(a / b)),
        [_, Val::Int(0) | Val::Uint(0)] => Err(failed("division by zero")),
        _ => integers(a, i64::checked_div, u64::checked_div),
    }),
    function("_%_", "int int > int; uint uint > uint", UNIT, |a, _| match a {
        [_, Val::Int(0) | Val::Uint(0)] => Err(failed("modulus by zero")),
        _ => integers(a, i64::checked_rem, u64::checked_rem),
    }),
    function("-_", "int > int; double > double", UNIT, |a, _| match &a[0] {
        Val::Double(number) => Ok(Val::Double(-number)),
        other => checked(other.int()?.checked_neg()).map(Val::Int),
    }),
    function("@in", "A [A] > bool; A {A:B} > bool", Cost::In, |a, meter| match a[1].is_map() {
        true => Ok(a[1].get(&a[0])?.is_some().into()),
        false => Ok(contains(&a[1], &a[0], meter)?.into()),
    }),
    function("_[_]", "[A] int > A; {A:B} A > B; ?[A] int > ?A; ?{A:B} A > ?B", UNIT, index),
    function("_[?_]", "[A] int > ?A; {A:B} A > ?B; ?[A] int > ?A; ?{A:B} A > ?B", UNIT, |a, _| {
        Val::optional(lookup(&a[0], &a[1])?)
    }),
    function("size", SIZE, UNIT, |a, _| match &a[0] {
        Val::Str(text) => Ok(Val::Int(text.chars().count() as i64)),
        Val::Bytes(bytes) => Ok(Val::Int(bytes.len() as i64)),
        it if it.is_list() || it.is_map() => Ok(Val::Int(it.weight() as i64)),
        _ => Err(no_overload()),
    }),
];

pub(super) fn checked(number: Option<i64>) -> Result<i64> {
    number.ok_or_else(|| failed("integer overflow"))
}

pub(super) fn unsigned<'a>(number: Option<u64>) -> Result<Val<'a>> {
    number.map(Val::Uint).ok_or_else(|| failed("unsigned integer overflow"))
}

fn integers<'a>(
    args: &[Val],
    int: fn(i64, i64) -> Option<i64>,
    uint: fn(u64, u64) -> Option<u64>,
) -> Result<Val<'a>> {
    match args {
        [Val::Int(a), Val::Int(b)] => checked(int(*a, *b)).map(Val::Int),
        [Val::Uint(a), Val::Uint(b)] => unsigned(uint(*a, *b)),
        _ => Err(no_overload()),
    }
}

pub(super) fn add<'a>(args: &[Val<'a>], meter: &mut Meter) -> Result<Val<'a>> {
    match args {
        [Val::Str(a), Val::Str(b)] => {
            meter.bytes(a.len() + b.len())?;
            Ok(Val::string([&**a, &**b].concat()))
        }
        [Val::Bytes(a), Val::Bytes(b)] => {
            meter.bytes(a.len() + b.len())?;
            Ok(Val::Bytes([&**a, &**b].concat().into()))
        }
        [Val::Double(a), Val::Double(b)] => Ok(Val::Double(a + b)),
        [Val::Duration(a), Val::Duration(b)] => checked(a.checked_add(*b)).map(Val::Duration),
        [Val::Timestamp(at), Val::Duration(by)] | [Val::Duration(by), Val::Timestamp(at)] => {
            time::shift(*at, *by)
        }
        [a, b] if a.is_list() => concatenate(a, b, meter),
        _ => integers(args, i64::checked_add, u64::checked_add),
    }
}

fn index<'a>(args: &[Val<'a>], _: &mut Meter) -> Result<Val<'a>> {
    match (lookup(&args[0], &args[1])?, &args[0]) {
        (found, Val::Optional(_)) => Val::optional(found),
        (Some(found), _) => Ok(found),
        (None, of) => {
            let what = if of.is_list() { "index out of bounds" } else { "no such key" };
            Err(failed(format!("{what}: {}", convert::string(&args[1])?)))
        }
    }
}

fn lookup<'a>(of: &Val<'a>, key: &Val<'a>) -> Result<Option<Val<'a>>> {
    if let Val::Optional(Some(inner)) = of {
        return lookup(inner, key);
    }
    if !of.is_list() {
        return of.get(key);
    }
    let Some(at) = super::compare::number(key).filter(|at| at.fract() == 0.0) else {
        return Err(failed(format!("unsupported index type '{}' in list", key.type_name())));
    };
    (at >= 0.0 && at < of.weight() as f64).then(|| of.item(at as usize)).transpose()
}
