//! CEL functions for resource quantities, and the comparison functions shared by quantities and semantic
//! versions.

use std::cmp::Ordering;

use super::{Cost, Function, Result, UNIT, Val, failed, function, no_overload};
use crate::object::quantity::Quantity;

const TEST: &str = ".Quantity Quantity > bool; .Semver Semver > bool";
const ARITHMETIC: &str = ".Quantity Quantity > Quantity; .Quantity int > Quantity";

pub(super) const FUNCTIONS: &[Function] = &[
    function("quantity", "string > Quantity", Cost::Scan, |a, _| {
        Ok(Val::Quantity(Quantity::parse(a[0].text()?).map_err(failed)?.into()))
    }),
    function("isQuantity", "string > bool", Cost::Scan, |a, _| {
        Ok(Quantity::parse(a[0].text()?).is_ok().into())
    }),
    function("sign", "Quantity > int", UNIT, |a, _| {
        Ok(Val::Int(quantity(&a[0])?.cmp(&Quantity::ZERO) as i64))
    }),
    function("isInteger", ".Quantity > bool", UNIT, |a, _| Ok(integer(&a[0])?.is_some().into())),
    function("asInteger", ".Quantity > int", UNIT, |a, _| {
        integer(&a[0])?.map(Val::Int).ok_or_else(|| failed("cannot convert value to integer"))
    }),
    function("asApproximateFloat", ".Quantity > double", UNIT, |a, _| {
        Ok(Val::Double(quantity(&a[0])?.as_f64()))
    }),
    function("add", ARITHMETIC, UNIT, |a, _| {
        Ok(Val::Quantity(quantity(&a[0])?.plus(&quantity(&a[1])?).into()))
    }),
    function("sub", ARITHMETIC, UNIT, |a, _| {
        Ok(Val::Quantity(quantity(&a[0])?.minus(&quantity(&a[1])?).into()))
    }),
    function("isGreaterThan", TEST, UNIT, |a, _| Ok(order(a)?.is_gt().into())),
    function("isLessThan", TEST, UNIT, |a, _| Ok(order(a)?.is_lt().into())),
    function("compareTo", ".Quantity Quantity > int; .Semver Semver > int", UNIT, |a, _| {
        Ok(Val::Int(order(a)? as i64))
    }),
];

fn quantity(value: &Val) -> Result<Quantity> {
    match value {
        Val::Quantity(quantity) => Ok(**quantity),
        _ => value.int().map(Quantity::from_units),
    }
}

/// Returns the quantity as an exact integer, if it is one. `i64::MAX` does not count, because parsing
/// clamps larger quantities to it.
fn integer(value: &Val) -> Result<Option<i64>> {
    let quantity = quantity(value)?;
    Ok(Some(quantity.units())
        .filter(|units| quantity.is_whole() && units.saturating_abs() < i64::MAX))
}

fn order(args: &[Val]) -> Result<Ordering> {
    match args {
        [Val::Quantity(a), Val::Quantity(b)] => Ok(a.cmp(b)),
        [Val::Semver(a), Val::Semver(b)] => Ok(a.cmp_precedence(b)),
        _ => Err(no_overload()),
    }
}
