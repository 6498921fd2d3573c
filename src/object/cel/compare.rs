//! Equality and ordering of CEL values, including lists with `x-kubernetes-list-type: set` or `map`.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

use super::meter::CostMeter;
use super::value::{MapKey, StringValue};
use super::{Result, Type, Val, evaluation_error, no_such_overload_error};

/// Compares two CEL scalars. `int`, `uint` and `double` values are comparable with each other.
fn partial_order(a: &Val, b: &Val) -> Option<Ordering> {
    Some(match (a, b) {
        (Val::Str(a), Val::Str(b)) => (**a).cmp(b),
        (Val::Int(a), Val::Int(b)) | (Val::Duration(a), Val::Duration(b)) => a.cmp(b),
        (Val::Bool(a), Val::Bool(b)) => a.cmp(b),
        (Val::Uint(a), Val::Uint(b)) => a.cmp(b),
        (Val::Bytes(a), Val::Bytes(b)) => a.cmp(b),
        (Val::Timestamp(a), Val::Timestamp(b)) => a.utc.cmp(&b.utc),
        (Val::Int(a), Val::Uint(b)) => i128::from(*a).cmp(&i128::from(*b)),
        (Val::Uint(a), Val::Int(b)) => i128::from(*a).cmp(&i128::from(*b)),
        _ => numeric_value(a)?.partial_cmp(&numeric_value(b)?)?,
    })
}

pub(super) fn numeric_value(value: &Val) -> Option<f64> {
    match value {
        Val::Int(number) => Some(*number as f64),
        Val::Uint(number) => Some(*number as f64),
        Val::Double(number) => Some(*number),
        _ => None,
    }
}

pub(super) fn compare_values(a: &Val, b: &Val) -> Result<Ordering> {
    partial_order(a, b).ok_or_else(|| match numeric_value(a).and(numeric_value(b)) {
        Some(_) => evaluation_error("NaN values cannot be ordered"),
        None => no_such_overload_error(),
    })
}

impl<'a> MapKey<'a> {
    /// Wraps `value` as a sortable key. Fails if its type is not orderable.
    pub(super) fn new(value: Val<'a>) -> Result<Self> {
        match partial_order(&value, &value) {
            Some(_) => Ok(Self(value)),
            None => Err(evaluation_error(format!("unsupported key type: {}", value.type_name()))),
        }
    }
}

impl Ord for MapKey<'_> {
    fn cmp(&self, other: &Self) -> Ordering {
        fn class<'a>(value: &Val<'a>) -> &'a str {
            if numeric_value(value).is_some_and(|it| !it.is_nan()) { "" } else { value.type_name() }
        }
        partial_order(&self.0, &other.0).unwrap_or_else(|| class(&self.0).cmp(class(&other.0)))
    }
}

impl PartialOrd for MapKey<'_> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for MapKey<'_> {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for MapKey<'_> {}

pub(super) fn equal<'a>(a: &Val<'a>, b: &Val<'a>, meter: &mut CostMeter) -> Result<bool> {
    meter.charge_bytes(8 + a.length_or_one().min(b.length_or_one()) / 8)?;
    Ok(match (a, b) {
        (Val::Str(a), Val::Str(b)) => **a == **b,
        (Val::Null, Val::Null) | (Val::Optional(None), Val::Optional(None)) => true,
        (Val::Optional(Some(a)), Val::Optional(Some(b))) => equal(a, b, meter)?,
        (Val::Type(a), Val::Type(b)) => a == b,
        (Val::Format(a), Val::Format(b)) => a == b,
        (Val::Quantity(a), Val::Quantity(b)) => a == b,
        (Val::Semver(a), Val::Semver(b)) => a.cmp_precedence(b).is_eq(),
        (Val::Ip(a), Val::Ip(b)) => a == b,
        (Val::Cidr(a), Val::Cidr(b)) => a == b,
        (Val::Url(a), Val::Url(b)) => a == b,
        _ if a.length_or_one() != b.length_or_one() => false,
        _ if a.is_list() && b.is_list() => equal_lists(a, b, meter)?,
        _ if a.is_map() && a.type_name() == b.type_name() => equal_maps(a, b, meter)?,
        _ => partial_order(a, b) == Some(Ordering::Equal),
    })
}

/// Compares two maps entry by entry. This works because JSON maps and computed maps both iterate in key
/// order.
fn equal_maps<'a>(a: &Val<'a>, b: &Val<'a>, meter: &mut CostMeter) -> Result<bool> {
    for (a, b) in a.entries()?.zip(b.entries()?) {
        let a = a?;
        let b = b?;
        if !equal(&a.0, &b.0, meter)? || !equal(&a.1, &b.1, meter)? {
            return Ok(false);
        }
    }
    Ok(true)
}

fn equal_lists<'a>(a: &Val<'a>, b: &Val<'a>, meter: &mut CostMeter) -> Result<bool> {
    let index = list_keys(a).map(|(_, keys)| ItemIndex::new(a, keys, meter)).transpose()?;
    let mut matched = BTreeSet::new();
    for (at, item) in b.items()?.enumerate() {
        let item = item?;
        let at = match &index {
            Some(index) => index.positions.get(&index.item_identity_key(&item, meter)?).copied(),
            None => Some(at),
        };
        let Some(at) = at else { return Ok(false) };
        if !equal(&a.item(at)?, &item, meter)? {
            return Ok(false);
        }
        if index.is_some() {
            matched.insert(at);
        }
    }

    // Duplicates in `b` can make up its length while an item of `a` is missing.
    Ok(index.is_none_or(|index| matched.len() == index.positions.len()))
}

pub(super) fn list_contains<'a>(
    list: &Val<'a>,
    wanted: &Val<'a>,
    meter: &mut CostMeter,
) -> Result<bool> {
    for item in list.items()? {
        if equal(&item?, wanted, meter)? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns the type and key fields of a list with `x-kubernetes-list-type: set` or `map`.
fn list_keys<'a>(list: &Val<'a>) -> Option<(&'a Type, &'a [String])> {
    let ty: &'a Type = match list {
        Val::JsonList(_, ty) => ty,
        Val::List(list) => list.ty,
        _ => return None,
    };
    let Type::List(declared) = ty else { return None };
    Some((ty, declared.keys.as_deref()?))
}

/// Maps each list item to its index. Items are identified by value (list type `set`) or by their key
/// fields (list type `map`).
struct ItemIndex<'a> {
    keys: &'a [String],
    positions: BTreeMap<Vec<MapKey<'a>>, usize>,
}

impl<'a> ItemIndex<'a> {
    fn new(list: &Val<'a>, keys: &'a [String], meter: &mut CostMeter) -> Result<Self> {
        let mut index = Self { keys, positions: BTreeMap::new() };
        for (at, item) in list.items()?.enumerate() {
            let identity = index.item_identity_key(&item?, meter)?;
            index.positions.insert(identity, at);
        }
        Ok(index)
    }

    fn item_identity_key(&self, item: &Val<'a>, meter: &mut CostMeter) -> Result<Vec<MapKey<'a>>> {
        let mut parts = Vec::new();
        if self.keys.is_empty() {
            flatten_to_scalars(item.clone(), &mut parts, meter)?;
        }
        for key in self.keys {
            let value = item.get(&Val::Str(StringValue::Borrowed(key)))?;
            flatten_to_scalars(value.unwrap_or(Val::Null), &mut parts, meter)?;
        }
        Ok(parts)
    }
}

/// Flattens a CEL value into a sequence of collection sizes, map keys and scalars, so that list items can
/// be looked up by value.
fn flatten_to_scalars<'a>(
    value: Val<'a>,
    into: &mut Vec<MapKey<'a>>,
    meter: &mut CostMeter,
) -> Result<()> {
    meter.charge_value_allocation(1 + value.length_or_one() / 64)?;
    if !value.is_list() && !value.is_map() {
        into.push(MapKey(value));
        return Ok(());
    }

    into.push(MapKey(Val::Uint(value.length_or_one() as u64)));
    value.entries()?.try_for_each(|entry| {
        let (key, value) = entry?;
        into.push(MapKey(key));
        flatten_to_scalars(value, into, meter)
    })
}

/// Evaluates `a + b` for lists: a union if `a` has list type `set`, a merge by key if it has list type
/// `map`, otherwise a concatenation.
pub(super) fn concatenate_lists<'a>(
    a: &Val<'a>,
    b: &Val<'a>,
    meter: &mut CostMeter,
) -> Result<Val<'a>> {
    meter.charge_value_allocation(a.length_or_one() + b.length_or_one())?;
    let Some((ty, keys)) = list_keys(a) else {
        return Val::list(a.items()?.chain(b.items()?).collect::<Result<_>>()?);
    };

    let mut index = ItemIndex::new(a, keys, meter)?;
    let mut items: Vec<Val> = a.items()?.collect::<Result<_>>()?;
    for item in b.items()? {
        let item = item?;
        let identity = index.item_identity_key(&item, meter)?;
        let at = *index.positions.entry(identity).or_insert(items.len());
        match items.get_mut(at) {
            Some(slot) => *slot = item,
            None => items.push(item),
        }
    }
    Val::list_with_type(items, ty)
}

/// Returns the second element of each pair, sorted by the first.
pub(super) fn values_sorted_by_key<'a>(mut pairs: Vec<(Val<'a>, Val<'a>)>) -> Result<Val<'a>> {
    for (key, _) in &pairs {
        if partial_order(key, key).is_none() {
            return Err(evaluation_error("list elements must be comparable"));
        }
        if key.type_name() != pairs[0].0.type_name() {
            return Err(evaluation_error("list elements must have the same type"));
        }
    }

    pairs.sort_by(|a, b| partial_order(&a.0, &b.0).unwrap_or(Ordering::Equal));
    Val::list(pairs.into_iter().map(|(_, item)| item).collect())
}
