//! Tests of merging lists. The dashboard's editor has a property test of whole objects.

use serde_json::json;

use super::*;
use crate::object::schema::builtin;

/// Merges three versions of a container's field. Returns the field, or else the paths of the conflicts.
fn merge_field(name: &str, [base, mine, theirs]: [Value; 3]) -> Value {
    let container = |value: Value| if value.is_null() { json!({}) } else { json!({name: value}) };
    let versions =
        Versions { base: &container(base), mine: &container(mine), theirs: &container(theirs) };
    let merged = merge(builtin().root_by_name("core.v1.Container"), versions);

    if merged.conflicts.is_empty() {
        return merged.object[name].clone();
    }
    json!({"conflicts": Vec::from_iter(merged.conflicts.iter().map(|conflict| &conflict.path))})
}

/// Turns "a b=2" into variables.
fn variables(text: &str) -> Value {
    let pairs = text.split(' ').map(|word| word.split_once('=').unwrap_or((word, "1")));
    pairs.map(|(name, value)| json!({"name": name, "value": value})).collect()
}

#[test]
fn items_with_keys_keep_both_edits_and_their_order() {
    for (versions, expected) in [
        (["a b", "a=2 b", "h a b=3"], "h a=2 b=3"),
        (["a b c", "a x b c", "b c y"], "x b c y"),
        (["a b c", "c a b", "a=2 b c d"], "c d a=2 b"),
        (["a a=2 b", "a a=3 b", "a a=2 b c"], "a a=3 b c"),
    ] {
        assert_eq!(
            merge_field("env", versions.map(variables)),
            variables(expected),
            "{versions:?}"
        );
    }

    assert_eq!(merge_field("env", [Value::Null, variables("a"), variables("b")]), variables("a b"));
    assert_eq!(merge_field("env", [variables("a"), variables("a b"), Value::Null]), variables("b"));
}

#[test]
fn two_edits_of_one_item_conflict() {
    for (versions, path) in [
        (["a b", "a=2 b", "a=3 b"], "env[name=a].value"),
        (["a b", "a=2 b", "b"], "env[name=a]"),
        (["a b", "x b", "z b"], "env[0].name"),
        (["a b c", "b a c", "a c b"], "env"),
    ] {
        assert_eq!(merge_field("env", versions.map(variables)), json!({"conflicts": [path]}));
    }
}

#[test]
fn items_without_keys_are_merged_only_where_their_positions_are_certain() {
    let words = |text: &str| Value::from_iter(text.split(' '));

    for (versions, expected) in [
        (["a b c", "A b C", "a B c"], words("A B C")),
        (["a b", "a B", "new a b"], words("new a B")),
        (["a b c", "b c", "a b c d"], words("b c d")),
        (["a b", "A b", "x b"], json!({"conflicts": ["args[0]"]})),
        (["a b", "A b", "b a"], json!({"conflicts": ["args"]})),
        (["a", "a b", "a c"], json!({"conflicts": ["args"]})),
    ] {
        assert_eq!(merge_field("args", versions.map(words)), expected, "{versions:?}");
    }
}
