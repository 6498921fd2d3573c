//! A unified diff of two JSON values, for validation errors about immutable fields.
//!
//! The longest-common-subsequence (LCS) table is quadratic in client-controlled input, so its size is
//! limited.

use crate::object::Value;

/// Maximum cells in the longest-common-subsequence table. For a larger diff, all lines between the common
/// prefix and suffix are shown as replaced.
const TABLE_CELLS_MAX: usize = 4_000_000;
/// The number of unchanged context lines shown around each change in a diff.
const CONTEXT_LINES: usize = 3;

/// Returns the unified diff from `old` to `new`.
pub(super) fn unified_diff(old: &Value, new: &Value) -> String {
    let text = |value: &Value| serde_json::to_string_pretty(value).unwrap_or_default();
    let old = text(old);
    let new = text(new);
    let old: Vec<&str> = old.lines().collect();
    let new: Vec<&str> = new.lines().collect();
    let script = edit_script(&old, &new);
    format_hunks(&script)
}

/// Returns the edit script: each line tagged with ' ', '-' or '+'.
fn edit_script<'a>(old: &[&'a str], new: &[&'a str]) -> Vec<(char, &'a str)> {
    let prefix = old.iter().zip(new).take_while(|(a, b)| a == b).count();
    let rest = old.len().min(new.len()) - prefix;
    let tail = old.iter().rev().zip(new.iter().rev()).take(rest);
    let suffix = tail.take_while(|(a, b)| a == b).count();
    let old_middle = &old[prefix..old.len() - suffix];
    let new_middle = &new[prefix..new.len() - suffix];

    let mut out: Vec<(char, &str)> = old[..prefix].iter().map(|line| (' ', *line)).collect();
    let rows = old_middle.len();
    let columns = new_middle.len();
    if rows * columns > TABLE_CELLS_MAX {
        out.extend(old_middle.iter().map(|line| ('-', *line)));
        out.extend(new_middle.iter().map(|line| ('+', *line)));
    } else {
        // Each cell holds the length of the LCS of the lines from its row and column onward.
        let width = columns + 1;
        let mut longest = vec![0_u32; (rows + 1) * width];
        for row in (0..rows).rev() {
            for column in (0..columns).rev() {
                longest[row * width + column] = if old_middle[row] == new_middle[column] {
                    longest[(row + 1) * width + column + 1] + 1
                } else {
                    longest[(row + 1) * width + column].max(longest[row * width + column + 1])
                };
            }
        }

        let mut row = 0;
        let mut column = 0;
        while row < rows || column < columns {
            if row < rows && column < columns && old_middle[row] == new_middle[column] {
                out.push((' ', old_middle[row]));
                row += 1;
                column += 1;
            } else if column == columns
                || (row < rows
                    && longest[(row + 1) * width + column] >= longest[row * width + column + 1])
            {
                out.push(('-', old_middle[row]));
                row += 1;
            } else {
                out.push(('+', new_middle[column]));
                column += 1;
            }
        }
    }

    out.extend(old[old.len() - suffix..].iter().map(|line| (' ', *line)));
    out
}

fn format_hunks(script: &[(char, &str)]) -> String {
    let mut out = String::new();
    let changed: Vec<usize> =
        script.iter().enumerate().filter(|(_, line)| line.0 != ' ').map(|(at, _)| at).collect();

    let mut at = 0;
    while let Some(&first) = changed.get(at) {
        // Changes whose context would overlap share a hunk.
        let mut last = first;
        while let Some(&next) =
            changed.get(at + 1).filter(|next| **next <= last + 2 * CONTEXT_LINES)
        {
            last = next;
            at += 1;
        }
        at += 1;

        let start = first.saturating_sub(CONTEXT_LINES);
        let end = (last + CONTEXT_LINES + 1).min(script.len());
        let count = |range: &[(char, &str)], without: char| {
            range.iter().filter(|line| line.0 != without).count()
        };
        let before = &script[..start];
        let hunk = &script[start..end];

        out.push_str(&format!(
            "@@ -{},{} +{},{} @@\n",
            count(before, '+') + 1,
            count(hunk, '+'),
            count(before, '-') + 1,
            count(hunk, '-'),
        ));
        for (sign, line) in hunk {
            out.push(*sign);
            out.push_str(line);
            out.push('\n');
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_changed_line_is_shown_with_its_neighbours() {
        let old = json!({"a": 1, "b": 2, "c": 3, "d": 4, "e": 5, "f": 6});
        let new = json!({"a": 1, "b": 2, "c": 3, "d": 9, "e": 5, "f": 6});
        assert_eq!(
            unified_diff(&old, &new),
            "@@ -2,7 +2,7 @@\n   \"a\": 1,\n   \"b\": 2,\n   \"c\": 3,\n-  \"d\": 4,\n+  \
             \"d\": 9,\n   \
             \"e\": 5,\n   \"f\": 6\n }\n"
        );
        assert_eq!(unified_diff(&old, &old), "");
    }
}
