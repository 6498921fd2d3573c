//! Reads the body of a server-side apply.
//!
//! Unknown fields are kept regardless of `fieldValidation`. The merge rejects them, as upstream does.

use std::collections::HashSet;

use crate::api::body;
use crate::api::state::Call;
use crate::object::schema::decode::{self, Decoded, Validation};
use crate::object::status::{Result, Status};
use crate::object::{Value, meta, schema};

/// Decodes the apply configuration in the request body.
pub(super) fn decode_apply_configuration(
    call: &Call,
    bytes: &[u8],
    how: Validation,
) -> Result<Value> {
    let Decoded { value, warnings: duplicates } = decode::json(bytes, None, Validation::Warn)
        .or_else(|_| decode::yaml(bytes, None, Validation::Warn))
        .map_err(|error| Status::bad_request(format!("error decoding YAML: {}", error.message)))?;

    if how != Validation::Ignore && !duplicates.is_empty() {
        let duplicates = add_line_numbers(&String::from_utf8_lossy(bytes), duplicates);
        if how == Validation::Strict {
            return Err(Status::bad_request(format!(
                "error strict decoding YAML: error converting YAML to JSON: yaml: unmarshal \
                 errors:\n  {}",
                duplicates.join("\n  ")
            )));
        }
        duplicates.into_iter().for_each(|text| call.warn(text));
    }

    let root = schema::builtin().root(&call.kind.gvk);
    if root.is_none() || meta::gvk(&value).as_ref() != Some(&call.kind.gvk) {
        return Ok(value);
    }

    // YAML 1.1 scalars such as `yes` and `0644` are resolved by the type of their field.
    let typed = decode::json(bytes, root, Validation::Warn)
        .or_else(|_| decode::yaml(bytes, root, Validation::Warn));
    // `value` has no duplicate fields, so only an unknown field can fail its strict decoding.
    let has_no_unknown_fields = |typed: &Decoded| {
        typed.warnings.is_empty()
            || decode::yaml(&body::to_bytes(&value), root, Validation::Strict).is_ok()
    };
    let typed = typed.ok().filter(has_no_unknown_fields);
    Ok(typed.map_or(value, |typed| typed.value))
}

/// Adds line numbers to the YAML parser's duplicate key warnings. Returns the warnings unchanged unless a
/// scan of the text by indentation finds exactly the same duplicates.
fn add_line_numbers(text: &str, findings: Vec<String>) -> Vec<String> {
    let mut maps: Vec<(usize, HashSet<&str>)> = Vec::new();
    let mut found = Vec::new();
    for (line, number) in text.lines().zip(1..) {
        let content = line.trim_start_matches([' ', '-']);
        let Some((key, _)) = content.split_once(':').filter(|_| !content.starts_with('#')) else {
            continue;
        };

        let column = line.len() - content.len();
        // A YAML list item (`-`) starts a new mapping, so its keys are not duplicates of the previous
        // item's.
        let outer = line.len() - line.trim_start_matches(' ').len();
        maps.truncate(maps.partition_point(|(indent, _)| *indent <= outer));
        if maps.last().is_none_or(|(indent, _)| *indent < column) {
            maps.push((column, HashSet::new()));
        }

        let key = key.trim_matches(['"', '\'']);
        if maps.last_mut().is_some_and(|(_, keys)| !keys.insert(key)) {
            let finding = findings.get(found.len());
            if !finding.is_some_and(|finding| finding.trim_end_matches('"').ends_with(key)) {
                return findings;
            }
            found.push(format!("line {number}: key {key:?} already set in map"));
        }
    }

    if found.len() == findings.len() { found } else { findings }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duplicate_keys_get_their_lines_in_block_style_only() {
        let findings = || vec![r#"duplicate field "spec.a""#.to_owned()];
        let block = "spec:\n  a: 1\n  list:\n  - a: 1\n  - a: 2\n  a: 2\n";
        assert_eq!(add_line_numbers(block, findings()), [r#"line 6: key "a" already set in map"#]);
        assert_eq!(add_line_numbers("spec: {a: 1, a: 2}", findings()), findings());
    }
}
