//! Combines two edits of the same object, and finds the fields that both have changed.
//!
//! Maps are merged by key. Lists are merged by the keys that the schema gives their items, and otherwise by
//! position, as far as the positions are certain.

mod lists;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use crate::object::schema::{Root, Schemas, Type};
use crate::object::{Map, Value};

/// Further conflicts are not reported.
const CONFLICTS_MAX: usize = 100;
/// A longer key is cut in a path, because the path of each conflict below the key repeats it.
const STEP_CHARACTERS_MAX: usize = 320;

/// A value before two edits, and after each of them.
#[derive(Clone, Copy)]
pub(crate) struct Versions<T> {
    pub base: T,
    pub mine: T,
    pub theirs: T,
}

impl<T> Versions<T> {
    fn map<U>(self, convert: impl Fn(T) -> U) -> Versions<U> {
        Versions {
            base: convert(self.base),
            mine: convert(self.mine),
            theirs: convert(self.theirs),
        }
    }

    /// Returns `None` unless all three versions can be converted.
    fn try_map<U>(self, convert: impl Fn(T) -> Option<U>) -> Option<Versions<U>> {
        Some(Versions {
            base: convert(self.base)?,
            mine: convert(self.mine)?,
            theirs: convert(self.theirs)?,
        })
    }
}

/// A field that the two edits have changed in different ways. `None` means that an edit has removed it.
#[derive(Debug, PartialEq)]
pub(crate) struct Conflict {
    /// Such as `spec.containers[name=web].image`.
    pub path: String,
    pub mine: Option<Value>,
    pub theirs: Option<Value>,
}

/// The result of [`merge`].
pub(crate) struct Merged {
    /// The object with both edits. Where they conflict, it has my value.
    pub object: Value,
    pub conflicts: Vec<Conflict>,
}

/// Merges two edits of an object, whose schema is `root` if it is known.
pub(crate) fn merge(root: Option<Root<'_>>, versions: Versions<&Value>) -> Merged {
    let no_schemas = Schemas::default();
    let schemas = root.map_or(&no_schemas, |root| root.schemas);
    let ty = root.map_or(Type::Any, |root| Type::Struct(root.id));

    let mut merger = Merger { schemas, path: String::new(), conflicts: Vec::new() };
    let object = merger.merge_value(&ty, versions.map(Some)).unwrap_or_default();
    Merged { object, conflicts: merger.conflicts }
}

struct Merger<'s> {
    schemas: &'s Schemas,
    /// The path of the value that is being merged.
    path: String,
    conflicts: Vec<Conflict>,
}

impl Merger<'_> {
    /// Merges a field or an item. `step` is its part of the path.
    fn merge_child(
        &mut self,
        step: &str,
        ty: &Type,
        versions: Versions<Option<&Value>>,
    ) -> Option<Value> {
        let length = self.path.len();
        self.path.extend(step.chars().take(STEP_CHARACTERS_MAX));

        let merged = self.merge_value(ty, versions);
        self.path.truncate(length);
        merged
    }

    fn merge_value(&mut self, ty: &Type, versions: Versions<Option<&Value>>) -> Option<Value> {
        let Versions { base, mine, theirs } = versions;
        if mine == base || mine == theirs {
            return theirs.cloned();
        }
        if theirs == base {
            return mine.cloned();
        }

        // The server drops a map or a list when its last entry goes, so a missing one counts as empty. A
        // missing struct was removed on purpose, and a part of it must not come back.
        let is_collection = matches!(ty, Type::Map(_) | Type::List(_));
        if is_collection || (mine.is_some() && theirs.is_some()) {
            let no_fields = Map::new();
            let maps = versions.try_map(|value| value.map_or(Some(&no_fields), Value::as_object));
            if let Some(maps) = maps {
                return Some(self.merge_maps(ty, maps).into());
            }

            let lists = versions.try_map(|value| match value {
                Some(value) => value.as_array().map(Vec::as_slice),
                None => Some(&[][..]),
            });
            if let Some(items) = lists.and_then(|lists| self.merge_lists(ty, lists)) {
                return Some(items.into());
            }
        }

        if self.conflicts.len() < CONFLICTS_MAX {
            let path = self.path.trim_start_matches('.').to_owned();
            self.conflicts.push(Conflict { path, mine: mine.cloned(), theirs: theirs.cloned() });
        }
        mine.cloned()
    }

    fn merge_maps(&mut self, ty: &Type, maps: Versions<&Map>) -> Map {
        let names: BTreeSet<_> = maps.mine.keys().chain(maps.theirs.keys()).collect();

        let mut merged = Map::new();
        for name in names {
            let field_type = self.schemas.type_of_field(ty, name);
            let value =
                self.merge_child(&format!(".{name}"), field_type, maps.map(|map| map.get(name)));
            merged.extend(value.map(|value| (name.clone(), value)));
        }
        merged
    }
}
