//! Combines two edits of a list. Where an item cannot be recognized in both, the whole list is a conflict.

use std::collections::HashMap;
use std::ops::Range;

use super::{Merger, Versions};
use crate::object::Value;
use crate::object::schema::{List, ListKind, Type};

/// One version of a list whose items have distinct keys.
struct Keyed<'v> {
    order: Vec<String>,
    items: HashMap<String, &'v Value>,
}

impl Keyed<'_> {
    fn has(&self, key: &str) -> bool {
        self.items.contains_key(key)
    }

    /// Returns whether the items that both lists have are in the same order.
    fn has_order_of(&self, other: &Self) -> bool {
        let shared = self.order.iter().filter(|key| other.has(key));
        shared.eq(other.order.iter().filter(|key| self.has(key)))
    }
}

/// The part of a list from its first to its last change.
struct Hunk<'v> {
    /// The positions in the old list.
    replaced: Range<usize>,
    items: &'v [Value],
}

impl<'v> Hunk<'v> {
    fn between(old: &[Value], new: &'v [Value]) -> Self {
        let start = old.iter().zip(new).take_while(|(a, b)| a == b).count();
        let backwards = old[start..].iter().rev().zip(new[start..].iter().rev());
        let tail = backwards.take_while(|(a, b)| a == b).count();

        Self { replaced: start..old.len() - tail, items: &new[start..new.len() - tail] }
    }
}

impl Merger<'_> {
    /// Returns `None` if the lists conflict as a whole.
    pub(super) fn merge_lists(
        &mut self,
        ty: &Type,
        lists: Versions<&[Value]>,
    ) -> Option<Vec<Value>> {
        let Type::List(list) = ty else { return self.merge_by_position(&Type::Any, lists) };

        match lists.try_map(|items| self.index(list, items)) {
            Some(keyed) if !replaces_same_item(&keyed) => self.merge_by_key(&list.item, &keyed),
            _ => self.merge_by_position(&list.item, lists),
        }
    }

    /// Returns `None` if the list has no keys, or if two items have the same one.
    fn index<'v>(&self, list: &List, items: &'v [Value]) -> Option<Keyed<'v>> {
        let key_of = |item: &Value| match &list.kind {
            ListKind::Atomic => None,
            ListKind::Set => Some(format!("[{item}]")),
            ListKind::Map(names) => {
                let parts = names.iter().map(|name| self.key_part(&list.item, item, name));
                Some(format!("[{}]", parts.collect::<Option<Vec<_>>>()?.join(",")))
            }
        };
        let order: Vec<String> = items.iter().map(key_of).collect::<Option<_>>()?;

        let keyed = Keyed { items: order.iter().cloned().zip(items).collect(), order };
        (keyed.items.len() == items.len()).then_some(keyed)
    }

    /// Returns `name=value` for a key field of an item. A new item may rely on the field's default.
    fn key_part(&self, ty: &Type, item: &Value, name: &str) -> Option<String> {
        let default = match ty {
            Type::Struct(id) => {
                self.schemas.get(*id).field(name).and_then(|field| field.default.as_deref())
            }
            _ => None,
        };

        Some(match item.get(name).or(default)? {
            Value::String(text) => format!("{name}={text}"),
            other => format!("{name}={other}"),
        })
    }

    fn merge_by_key(&mut self, ty: &Type, lists: &Versions<Keyed<'_>>) -> Option<Vec<Value>> {
        let Versions { base, mine, theirs } = lists;

        // The order matters: a variable can refer only to earlier ones, and init containers run in turn.
        let keys = if mine.has_order_of(base) {
            interleave(theirs, mine)
        } else if theirs.has_order_of(base) || theirs.has_order_of(mine) {
            interleave(mine, theirs)
        } else {
            return None;
        };

        let lists = Versions { base, mine, theirs };
        let merged = keys.into_iter().filter_map(|key| {
            self.merge_child(key, ty, lists.map(|list| list.items.get(key).copied()))
        });
        Some(merged.collect())
    }

    fn merge_by_position(&mut self, ty: &Type, lists: Versions<&[Value]>) -> Option<Vec<Value>> {
        if has_stable_positions(lists) {
            let merged = (0..lists.base.len()).filter_map(|index| {
                self.merge_child(&format!("[{index}]"), ty, lists.map(|list| list.get(index)))
            });
            return Some(merged.collect());
        }

        let mut hunks = [lists.mine, lists.theirs].map(|list| Hunk::between(lists.base, list));
        hunks.sort_by_key(|hunk| (hunk.replaced.start, hunk.replaced.end));
        let [first, second] = hunks;

        // Equal ranges include two insertions at the same place, which have no order.
        if first.replaced.end > second.replaced.start || first.replaced == second.replaced {
            return None;
        }

        let before = &lists.base[..first.replaced.start];
        let between = &lists.base[first.replaced.end..second.replaced.start];
        let after = &lists.base[second.replaced.end..];
        Some([before, first.items, between, second.items, after].concat())
    }
}

/// Returns whether both edits have dropped the same key and added different ones, as when one changes port
/// 80 to 81 and the other to 82. A merge by key would keep both ports.
fn replaces_same_item(Versions { base, mine, theirs }: &Versions<Keyed<'_>>) -> bool {
    let adds_own_key = |list: &Keyed<'_>, other: &Keyed<'_>| {
        list.order.iter().any(|key| !base.has(key) && !other.has(key))
    };

    base.order.iter().any(|key| !mine.has(key) && !theirs.has(key))
        && adds_own_key(mine, theirs)
        && adds_own_key(theirs, mine)
}

/// Returns the keys of `leading` in their order. Each key that only `other` has follows the key that it
/// follows there.
fn interleave<'k>(leading: &'k Keyed<'_>, other: &'k Keyed<'_>) -> Vec<&'k String> {
    let mut followers: HashMap<Option<&String>, Vec<&String>> = HashMap::new();
    let mut previous = None;
    for key in &other.order {
        if leading.has(key) {
            previous = Some(key);
        } else {
            followers.entry(previous).or_default().push(key);
        }
    }

    let mut keys = followers.remove(&None).unwrap_or_default();
    for key in &leading.order {
        keys.push(key);
        keys.extend(followers.remove(&Some(key)).unwrap_or_default());
    }
    keys
}

/// Returns whether the items can be merged position by position. An edit that changes several positions may
/// have moved items, so the other edit must have left all those positions alone.
fn has_stable_positions(Versions { base, mine, theirs }: Versions<&[Value]>) -> bool {
    if mine.len() != base.len() || theirs.len() != base.len() {
        return false;
    }

    let changed = (0..base.len()).filter(|&at| mine[at] != base[at] || theirs[at] != base[at]);
    let mut changed_by_both =
        changed.clone().filter(|&at| mine[at] != base[at] && theirs[at] != base[at]);
    changed_by_both.next().is_none() || changed.count() == 1
}
