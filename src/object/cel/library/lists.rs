//! List and set functions.

use std::cmp::Ordering;

use super::compare::{compare_values, equal, list_contains, values_sorted_by_key};
use super::{
    CostMeter, Function, FunctionCostModel, Result, Val, define_strict_function, evaluation_error,
    operators, strings,
};

const INDEX_OF: &str = ".[A] A > int; .string string > int; .string string int > int";
const SETS: &str = "[A] [A] > bool";

pub(super) const FUNCTIONS: &[Function] = &[
    define_strict_function("isSorted", ".[ORD] > bool", FunctionCostModel::Search, |a, _| {
        for (one, next) in a[0].items()?.zip(a[0].items()?.skip(1)) {
            if compare_values(&one?, &next?)?.is_gt() {
                return Ok(false.into());
            }
        }
        Ok(true.into())
    }),
    define_strict_function("sum", ".[SUM] > SUM", FunctionCostModel::Search, |a, meter| {
        let sum = a[0].items()?.reduce(|sum, item| operators::add(&[sum?, item?], meter));
        sum.unwrap_or(Ok(match a.get(1).map(Val::try_as_str) {
            Some(Ok("uint")) => Val::Uint(0),
            Some(Ok("double")) => Val::Double(0.0),
            Some(Ok("duration")) => Val::Duration(0),
            _ => Val::Int(0),
        }))
    }),
    define_strict_function("min", ".[ORD] > ORD", FunctionCostModel::Search, |a, _| {
        min_or_max(&a[0], "min", Ordering::Less)
    }),
    define_strict_function("max", ".[ORD] > ORD", FunctionCostModel::Search, |a, _| {
        min_or_max(&a[0], "max", Ordering::Greater)
    }),
    define_strict_function("indexOf", INDEX_OF, FunctionCostModel::Search, |a, meter| {
        list_index_of(a, false, meter)
    }),
    define_strict_function("lastIndexOf", INDEX_OF, FunctionCostModel::Search, |a, meter| {
        list_index_of(a, true, meter)
    }),
    define_strict_function("slice", ".[A] int int > [A]", FunctionCostModel::Build, slice_list),
    define_strict_function("reverse", ".[A] > [A]", FunctionCostModel::Build, |a, meter| {
        meter.charge(a[0].length_or_one() as u64)?;
        Val::list(a[0].items()?.rev().collect::<Result<_>>()?)
    }),
    define_strict_function("lists.range", "int > [int]", FunctionCostModel::Build, |a, meter| {
        meter.charge(a[0].try_as_int()?.max(0) as u64)?;
        Val::list((0..a[0].try_as_int()?).map(Val::Int).collect())
    }),
    define_strict_function(
        "flatten",
        ".[[A]] > [A]; .[dyn] int > [dyn]",
        FunctionCostModel::Build,
        |a, meter| {
            let depth = u64::try_from(a.get(1).map_or(Ok(1), Val::try_as_int)?);
            let mut items = Vec::new();
            flatten(
                &a[0],
                depth.map_err(|_| evaluation_error("level must be non-negative"))?,
                &mut items,
                meter,
            )?;
            Val::list(items)
        },
    ),
    define_strict_function("sort", ".[ORD] > [ORD]", FunctionCostModel::Sort, |a, _| {
        values_sorted_by_key(
            a[0].items()?.map(|item| item.map(|it| (it.clone(), it))).collect::<Result<_>>()?,
        )
    }),
    define_strict_function("distinct", ".[A] > [A]", FunctionCostModel::Sort, distinct_items),
    define_strict_function("sets.contains", SETS, FunctionCostModel::Sets(1), |a, meter| {
        Ok((!any_item_membership_is(&a[1], false, &a[0], meter)?).into())
    }),
    define_strict_function("sets.intersects", SETS, FunctionCostModel::Sets(1), |a, meter| {
        Ok(any_item_membership_is(&a[0], true, &a[1], meter)?.into())
    }),
    define_strict_function("sets.equivalent", SETS, FunctionCostModel::Sets(2), |a, meter| {
        Ok((!any_item_membership_is(&a[0], false, &a[1], meter)?
            && !any_item_membership_is(&a[1], false, &a[0], meter)?)
        .into())
    }),
];

/// Returns whether any item of `list` is in `other`, or, if `present` is false, whether any is missing
/// from `other`.
fn any_item_membership_is<'a>(
    list: &Val<'a>,
    present: bool,
    other: &Val<'a>,
    meter: &mut CostMeter,
) -> Result<bool> {
    for item in list.items()? {
        meter.charge_bytes(8)?;
        if list_contains(other, &item?, meter)? == present {
            return Ok(true);
        }
    }
    Ok(false)
}

fn min_or_max<'a>(list: &Val<'a>, name: &str, better: Ordering) -> Result<Val<'a>> {
    let best = list.items()?.reduce(|best, item| {
        let best = best?;
        let item = item?;
        Ok(if compare_values(&item, &best)? == better { item } else { best })
    });
    best.unwrap_or_else(|| Err(evaluation_error(format!("{name} called on empty list"))))
}

fn list_index_of<'a>(args: &[Val<'a>], last: bool, meter: &mut CostMeter) -> Result<Val<'a>> {
    if !args[0].is_list() {
        return Ok(Val::Int(strings::string_index_of(args, last)?.map_or(-1, |at| at as i64)));
    }

    let length = args[0].length_or_one();
    for at in (0..length).map(|at| if last { length - 1 - at } else { at }) {
        if equal(&args[0].item(at)?, &args[1], meter)? {
            return Ok(Val::Int(at as i64));
        }
    }
    Ok(Val::Int(-1))
}

fn slice_list<'a>(args: &[Val<'a>], meter: &mut CostMeter) -> Result<Val<'a>> {
    let length = args[0].items()?.len() as i64;
    let start = args[1].try_as_int()?;
    let end = args[2].try_as_int()?;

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
    Err(evaluation_error(format!("cannot slice({start}, {end}), {cause}")))
}

fn flatten<'a>(
    list: &Val<'a>,
    depth: u64,
    into: &mut Vec<Val<'a>>,
    meter: &mut CostMeter,
) -> Result<()> {
    meter.charge_value_allocation(list.length_or_one())?;
    for item in list.items()? {
        match item? {
            item if depth > 0 && item.is_list() => flatten(&item, depth - 1, into, meter)?,
            item => into.push(item),
        }
    }
    Ok(())
}

fn distinct_items<'a>(args: &[Val<'a>], meter: &mut CostMeter) -> Result<Val<'a>> {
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
