//! Optional values.

use super::{Body, Function, Meter, Result, UNIT, Val, failed, function, special};

pub(super) const FUNCTIONS: &[Function] = &[
    function("optional.of", "A > ?A", UNIT, |a, _| Val::optional(Some(a[0].clone()))),
    function("optional.none", "> ?A", UNIT, |_, _| Ok(Val::Optional(None))),
    function("optional.ofNonZeroValue", "A > ?A", UNIT, |a, _| {
        Val::optional((!is_zero(&a[0])).then(|| a[0].clone()))
    }),
    function("hasValue", ".?A > bool", UNIT, |a, _| Ok(a[0].option()?.is_some().into())),
    function("value", ".?A > A", UNIT, |a, _| {
        a[0].option()?.ok_or_else(|| failed("optional.none() dereference"))
    }),
    special("or", ".?A ?A > ?A", UNIT, Body::Or { unwrap: false }),
    special("orValue", ".?A A > A", UNIT, Body::Or { unwrap: true }),
    function("first", ".[A] > ?A", UNIT, |a, _| Val::optional(a[0].items()?.next().transpose()?)),
    function("last", ".[A] > ?A", UNIT, |a, _| {
        Val::optional(a[0].items()?.next_back().transpose()?)
    }),
    function("optional.unwrap", "[?A] > [A]", UNIT, unwrap_optionals),
    function("unwrapOpt", ".[?A] > [A]", UNIT, unwrap_optionals),
];

fn is_zero(value: &Val) -> bool {
    match value {
        Val::Null | Val::Bool(false) | Val::Int(0) | Val::Uint(0) | Val::Duration(0) => true,
        Val::Double(number) => *number == 0.0,
        Val::Timestamp(at) => *at == jiff::civil::date(1, 1, 1).at(0, 0, 0, 0),
        _ => value.weight() == 0,
    }
}

fn unwrap_optionals<'a>(args: &[Val<'a>], meter: &mut Meter) -> Result<Val<'a>> {
    meter.values(args[0].weight())?;
    let mut values = Vec::new();
    for item in args[0].items()? {
        values.extend(item?.option()?);
    }
    Val::list(values)
}
