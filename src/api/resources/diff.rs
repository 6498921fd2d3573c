//! A unified diff of two JSON values, for validation errors about immutable fields.

use std::time::Duration;

use crate::object::Value;

/// The longest search for a short diff, because clients control both values. After this time, the remaining
/// lines are shown as replaced.
const SEARCH_TIME_MAX: Duration = Duration::from_millis(50);

/// Returns the unified diff from `old` to `new`.
pub(super) fn unified_diff(old: &Value, new: &Value) -> String {
    let old = format!("{old:#}\n");
    let new = format!("{new:#}\n");
    let diff = similar::TextDiff::configure().timeout(SEARCH_TIME_MAX).diff_lines(&old, &new);
    diff.unified_diff().to_string()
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
