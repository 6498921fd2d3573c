//! CEL functions for optional values.

use super::{
    CostMeter, Function, FunctionImplementation, Result, UNIT, Val, define_function_with_body,
    define_strict_function, evaluation_error,
};

pub(super) const FUNCTIONS: &[Function] = &[
    define_strict_function("optional.of", "A > ?A", UNIT, |a, _| Val::optional(Some(a[0].clone()))),
    define_strict_function("optional.none", "> ?A", UNIT, |_, _| Ok(Val::Optional(None))),
    define_strict_function("optional.ofNonZeroValue", "A > ?A", UNIT, |a, _| {
        Val::optional((!is_zero(&a[0])).then(|| a[0].clone()))
    }),
    define_strict_function("hasValue", ".?A > bool", UNIT, |a, _| {
        Ok(a[0].try_as_optional()?.is_some().into())
    }),
    define_strict_function("value", ".?A > A", UNIT, |a, _| {
        a[0].try_as_optional()?.ok_or_else(|| evaluation_error("optional.none() dereference"))
    }),
    define_function_with_body(
        "or",
        ".?A ?A > ?A",
        UNIT,
        FunctionImplementation::Or { unwrap: false },
    ),
    define_function_with_body(
        "orValue",
        ".?A A > A",
        UNIT,
        FunctionImplementation::Or { unwrap: true },
    ),
    define_strict_function("first", ".[A] > ?A", UNIT, |a, _| {
        Val::optional(a[0].items()?.next().transpose()?)
    }),
    define_strict_function("last", ".[A] > ?A", UNIT, |a, _| {
        Val::optional(a[0].items()?.next_back().transpose()?)
    }),
    define_strict_function("optional.unwrap", "[?A] > [A]", UNIT, unwrap_optionals),
    define_strict_function("unwrapOpt", ".[?A] > [A]", UNIT, unwrap_optionals),
];

fn is_zero(value: &Val) -> bool {
    match value {
        Val::Null | Val::Bool(false) | Val::Int(0) | Val::Uint(0) | Val::Duration(0) => true,
        Val::Double(number) => *number == 0.0,
        Val::Timestamp(at) => at.utc == jiff::civil::date(1, 1, 1).at(0, 0, 0, 0),
        _ => value.length_or_one() == 0,
    }
}

fn unwrap_optionals<'a>(args: &[Val<'a>], meter: &mut CostMeter) -> Result<Val<'a>> {
    meter.charge_value_allocation(args[0].length_or_one())?;
    let mut values = Vec::new();
    for item in args[0].items()? {
        values.extend(item?.try_as_optional()?);
    }
    Val::list(values)
}
