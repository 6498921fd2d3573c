//! List and set functions.

use std::cmp::Ordering;

use super::compare::{contains, equal, order, sorted};
use super::{Cost, Function, Meter, Result, Val, failed, function, operators, strings};

const INDEX_OF: &str = ".[A] A > int; .string string > int; .string string int > int";
const SETS: &str = "[A] [A] > bool";

pub(super) const FUNCTIONS: &[Function] = &[
    function("isSorted", ".[ORD] > bool", Cost::Search, |a, _| {
        for (one, next) in a[0].items()?.zip(a[0].items()?.skip(1)) {
            if order(&one?, &next?)?.is_gt() {
                return Ok(false.into());
            }
        }
        Ok(true.into())
    }),
    function("sum", ".[SUM] > SUM", Cost::Search, |a, meter| {
        let sum = a[0].items()?.reduce(|sum, item| operators::add(&[sum?, item?], meter));
        sum.unwrap_or(Ok(match a.get(1).map(Val::text) {
            Some(Ok("uint")) => Val::Uint(0),
            Some(Ok("double")) => Val::Double(0.0),
            Some(Ok("duration")) => Val::Duration(0),
            _ => Val::Int(0),
        }))
    }),
    function("min", ".[ORD] > ORD", Cost::Search, |a, _| min_or_max(&a[0], "min", Ordering::Less)),
    function("max", ".[ORD] > ORD", Cost::Search, |a, _| {
        min_or_max(&a[0], "max", Ordering::Greater)
    }),
    function("indexOf", INDEX_OF, Cost::Search, |a, meter| position(a, false, meter)),
    function("lastIndexOf", INDEX_OF, Cost::Search, |a, meter| position(a, true, meter)),
    function("slice", ".[A] int int > [A]", Cost::Build, slice),
    function("reverse", ".[A] > [A]", Cost::Build, |a, meter| {
        meter.charge(a[0].weight() as u64)?;
        Val::list(a[0].items()?.rev().collect::<Result<_>>()?)
    }),
    function("lists.range", "int > [int]", Cost::Build, |a, meter| {
        meter.charge(a[0].int()?.max(0) as u64)?;
        Val::list((0..a[0].int()?).map(Val::Int).collect())
    }),
    function("flatten", ".[[A]] > [A]; .[dyn] int > [dyn]", Cost::Build, |a, meter| {
        let depth = u64::try_from(a.get(1).map_or(Ok(1), Val::int)?);
        let mut items = Vec::new();
        flatten(
            &a[0],
            depth.map_err(|_| failed("level must be non-negative"))?,
            &mut items,
            meter,
        )?;
        Val::list(items)
    }),
    function("sort", ".[ORD] > [ORD]", Cost::Sort, |a, _| {
        sorted(a[0].items()?.map(|item| item.map(|it| (it.clone(), it))).collect::<Result<_>>()?)
    }),
    function("distinct", ".[A] > [A]", Cost::Sort, distinct),
    function("sets.contains", SETS, Cost::Sets(1), |a, meter| {
        Ok((!any(&a[1], false, &a[0], meter)?).into())
    }),
    function("sets.intersects", SETS, Cost::Sets(1), |a, meter| {
        Ok(any(&a[0], true, &a[1], meter)?.into())
    }),
    function("sets.equivalent", SETS, Cost::Sets(2), |a, meter| {
        Ok((!any(&a[0], false, &a[1], meter)? && !any(&a[1], false, &a[0], meter)?).into())
    }),
];

/// Returns whether any item of `list` is in `other`, or, if `present` is false, whether any is missing
/// from `other`.
fn any<'a>(list: &Val<'a>, present: bool, other: &Val<'a>, meter: &mut Meter) -> Result<bool> {
    for item in list.items()? {
        meter.bytes(8)?;
        if contains(other, &item?, meter)? == present {
            return Ok(true);
        }
    }
    Ok(false)
}

fn min_or_max<'a>(list: &Val<'a>, name: &str, better: Ordering) -> Result<Val<'a>> {
    let best = list.items()?.reduce(|best, item| {
        let (best, item) = (best?, item?);
        Ok(if order(&item, &best)? == better { item } else { best })
    });
    best.unwrap_or_else(|| Err(failed(format!("{name} called on empty list"))))
}

fn position<'a>(args: &[Val<'a>], last: bool, meter: &mut Meter) -> Result<Val<'a>> {
    if !args[0].is_list() {
        return Ok(Val::Int(strings::position(args, last)?.map_or(-1, |at| at as i64)));
    }
    let length = args[0].weight();
    for at in (0..length).map(|at| if last { length - 1 - at } else { at }) {
        if equal(&args[0].item(at)?, &args[1], meter)? {
            return Ok(Val::Int(at as i64));
        }
    }
    Ok(Val::Int(-1))
}

fn slice<'a>(args: &[Val<'a>], meter: &mut Meter) -> Result<Val<'a>> {
    let (length, start, end) = (args[0].items()?.len() as i64, args[1].int()?, args[2].int()?);
    let cause = if start < 0 || end < 0 {
        "negative indexes not supported".to_owned()
    } else if start > end {
        "start index must be less than or equal to end index".to_owned()
    } else if end > length {
        format!("list is length {length}")
    } else {
        meter.charge((end - start) as u64)?;
        return Val::list((start..end).map(|at| args[0].item(at as usize)).collect::<Result<_>>()?);
    };
    Err(failed(format!("cannot slice({start}, {end}), {cause}")))
}

fn flatten<'a>(
    list: &Val<'a>,
    depth: u64,
    into: &mut Vec<Val<'a>>,
    meter: &mut Meter,
) -> Result<()> {
    meter.values(list.weight())?;
    for item in list.items()? {
        match item? {
            item if depth > 0 && item.is_list() => flatten(&item, depth - 1, into, meter)?,
            item => into.push(item),
        }
    }
    Ok(())
}

fn distinct<'a>(args: &[Val<'a>], meter: &mut Meter) -> Result<Val<'a>> {
    let mut unique = Vec::new();
    'items: for item in args[0].items()? {
        let item = item?;
        for seen in &unique {
            if equal(seen, &item, meter)? {
                continue 'items;
            }
        }
        unique.push(item);
    }
    Val::list(unique)
}
