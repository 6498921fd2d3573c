//! CEL functions for resource quantities, and the comparison functions shared by quantities and semantic
//! versions.

use std::cmp::Ordering;

use super::{
    Function, FunctionCostModel, Result, UNIT, Val, define_strict_function, evaluation_error,
    no_such_overload_error,
};
use crate::object::quantity::Quantity;

const TEST: &str = ".Quantity Quantity > bool; .Semver Semver > bool";
const ARITHMETIC: &str = ".Quantity Quantity > Quantity; .Quantity int > Quantity";

pub(super) const FUNCTIONS: &[Function] = &[
    define_strict_function("quantity", "string > Quantity", FunctionCostModel::Scan, |a, _| {
        Ok(Val::Quantity(Quantity::parse(a[0].try_as_str()?).map_err(evaluation_error)?.into()))
    }),
    define_strict_function("isQuantity", "string > bool", FunctionCostModel::Scan, |a, _| {
        Ok(Quantity::parse(a[0].try_as_str()?).is_ok().into())
    }),
    define_strict_function("sign", "Quantity > int", UNIT, |a, _| {
        Ok(Val::Int(value_to_quantity(&a[0])?.cmp(&Quantity::ZERO) as i64))
    }),
    define_strict_function("isInteger", ".Quantity > bool", UNIT, |a, _| {
        Ok(exact_integer_value(&a[0])?.is_some().into())
    }),
    define_strict_function("asInteger", ".Quantity > int", UNIT, |a, _| {
        exact_integer_value(&a[0])?
            .map(Val::Int)
            .ok_or_else(|| evaluation_error("cannot convert value to integer"))
    }),
    define_strict_function("asApproximateFloat", ".Quantity > double", UNIT, |a, _| {
        Ok(Val::Double(value_to_quantity(&a[0])?.as_f64()))
    }),
    define_strict_function("add", ARITHMETIC, UNIT, |a, _| {
        Ok(Val::Quantity(value_to_quantity(&a[0])?.plus(&value_to_quantity(&a[1])?).into()))
    }),
    define_strict_function("sub", ARITHMETIC, UNIT, |a, _| {
        Ok(Val::Quantity(value_to_quantity(&a[0])?.minus(&value_to_quantity(&a[1])?).into()))
    }),
    define_strict_function("isGreaterThan", TEST, UNIT, |a, _| {
        Ok(compare_quantity_or_semver(a)?.is_gt().into())
    }),
    define_strict_function("isLessThan", TEST, UNIT, |a, _| {
        Ok(compare_quantity_or_semver(a)?.is_lt().into())
    }),
    define_strict_function(
        "compareTo",
        ".Quantity Quantity > int; .Semver Semver > int",
        UNIT,
        |a, _| Ok(Val::Int(compare_quantity_or_semver(a)? as i64)),
    ),
];

fn value_to_quantity(value: &Val) -> Result<Quantity> {
    match value {
        Val::Quantity(quantity) => Ok(**quantity),
        _ => value.try_as_int().map(Quantity::from_units),
    }
}

/// Returns the quantity as an exact integer, if it is one. `i64::MAX` does not count, because parsing
/// clamps larger quantities to it.
fn exact_integer_value(value: &Val) -> Result<Option<i64>> {
    let quantity = value_to_quantity(value)?;
    Ok(Some(quantity.units())
        .filter(|units| quantity.is_whole() && units.saturating_abs() < i64::MAX))
}

fn compare_quantity_or_semver(args: &[Val]) -> Result<Ordering> {
    match args {
        [Val::Quantity(a), Val::Quantity(b)] => Ok(a.cmp(b)),
        [Val::Semver(a), Val::Semver(b)] => Ok(a.cmp_precedence(b)),
        _ => Err(no_such_overload_error()),
    }
}
