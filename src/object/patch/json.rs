//! JSON patch (RFC 6902).
//!
//! This is implemented here to match what Kubernetes clients rely on: the limits on operations and copied
//! bytes, negative indices, and `replace` on a missing field.

use super::unprocessable_patch_status;
use crate::object::schema::decode::{depth, json_type_name};
use crate::object::{Map, Status, Value};
use crate::stdx::limits::{BODY_DEPTH_MAX, JSON_PATCH_COPY_BYTES_MAX, JSON_PATCH_OPERATIONS_MAX};

/// Maximum number of JSON values that the `copy` operations of one patch may add. The limit on copied
/// bytes alone does not bound memory: a map that is ten bytes as JSON takes over 600 bytes in memory.
const COPIED_VALUES_MAX: usize = 50_000;
/// Maximum number of JSON values that the `move` operations of one patch may move. This bounds CPU time,
/// because each move rechecks the nesting depth of the moved value.
const MOVED_VALUES_MAX: usize = 5_000_000;

/// The reason that a JSON patch was not applied.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    /// The patch is malformed or too large.
    #[error(transparent)]
    Rejected(Status),
    /// A `test` operation found a different value at this path.
    #[error("testing value {0} failed: test failed")]
    TestFailed(String),
    /// An operation other than `test` failed.
    #[error(transparent)]
    Operation(#[from] OperationError),
}

/// The reason that one operation failed, in the words of upstream's JSON patch library. `kind` is the
/// operation's `op`.
#[derive(Debug, thiserror::Error)]
pub(crate) enum OperationError {
    #[error("Unexpected kind: {0}")]
    UnknownKind(String),
    #[error("{kind} operation failed to decode path: operation missing path field: missing value")]
    NoPathField { kind: String },
    #[error("{kind} operation failed to decode from: operation, missing from field: missing value")]
    NoFromField { kind: String },
    #[error("{kind} operation does not apply: doc is missing path: {path:?}: missing value")]
    MissingPath { kind: String, path: String },
    #[error("{kind} operation does not apply: doc is missing from path: {path}: missing value")]
    MissingSource { kind: String, path: String },
    #[error(
        "{kind} operation does not apply: doc is missing destination path: {path}: missing value"
    )]
    MissingDestination { kind: String, path: String },
    #[error("replace operation does not apply: doc is missing {what}: {path}: missing value")]
    MissingReplaced { what: &'static str, path: String },
    #[error("test operation does not apply: is missing path: {0}: missing value")]
    MissingTested(String),
    #[error("error in {kind} for path: '{path}': {source}")]
    PathSegment { kind: String, path: String, source: SegmentError },
    #[error("error in copy for from: '{path}': {source}")]
    SourceSegment { path: String, source: SegmentError },
    #[error("replace operation value must be object or array")]
    ScalarRoot,
    #[error("path: '{0}': exceeded max depth")]
    TooDeep(String),
    #[error(
        "Unable to complete the {kind}, the accumulated size is {total} values, exceeding the \
         limit {limit}"
    )]
    TooManyValues { kind: String, total: usize, limit: usize },
    #[error(
        "Unable to complete the copy, the accumulated size increase of copy is {0}, exceeding the \
         limit {JSON_PATCH_COPY_BYTES_MAX}"
    )]
    TooManyBytes(usize),
}

/// The reason that the last segment of a JSON pointer selects nothing.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SegmentError {
    #[error("strconv.Atoi: parsing {0:?}: invalid syntax")]
    NotAnIndex(String),
    #[error("Unable to access invalid index: {0}: invalid index referenced")]
    OutOfBounds(i64),
    #[error("Unable to remove nonexistent key: {0}: missing value")]
    NoSuchKey(String),
}

impl SegmentError {
    fn in_operation(self, kind: &str, path: &str) -> OperationError {
        OperationError::PathSegment { kind: kind.to_owned(), path: path.to_owned(), source: self }
    }
}

/// Running totals for the per-patch limits.
#[derive(Default)]
struct PatchLimitCounters {
    copied_bytes: usize,
    copied_values: usize,
    moved_values: usize,
}

fn count_values(value: &Value) -> usize {
    1 + match value {
        Value::Object(map) => map.values().map(count_values).sum::<usize>(),
        Value::Array(items) => items.iter().map(count_values).sum(),
        _ => 0,
    }
}

/// Adds the number of JSON values nested in `value` to a running total. Fails if the total exceeds
/// `limit`.
fn count_against_limit(
    total: &mut usize,
    value: &Value,
    limit: usize,
    kind: &str,
) -> Result<(), OperationError> {
    *total += count_values(value);
    if *total > limit {
        return Err(OperationError::TooManyValues { kind: kind.to_owned(), total: *total, limit });
    }
    Ok(())
}

/// Applies the operations in order. The first failure rejects the whole patch.
pub fn apply(current: &Value, ops: &Value) -> Result<Value, Status> {
    try_apply(current, ops).map_err(|error| match error {
        Error::Rejected(status) => status,
        error => unprocessable_patch_status(error.to_string()),
    })
}

/// Like [`apply`], for callers that handle a failed `test` operation differently.
pub(crate) fn try_apply(current: &Value, ops: &Value) -> Result<Value, Error> {
    let Value::Array(ops) = ops else {
        let what = json_type_name(ops);
        return Err(Error::Rejected(Status::bad_request(format!(
            "json: cannot unmarshal {what} into Go value of type jsonpatch.Patch"
        ))));
    };
    if ops.len() > JSON_PATCH_OPERATIONS_MAX {
        return Err(Error::Rejected(Status::too_large(format!(
            "The allowed maximum operations in a JSON patch is {JSON_PATCH_OPERATIONS_MAX}, got {}",
            ops.len()
        ))));
    }

    let mut document = current.clone();
    let mut cost = PatchLimitCounters::default();
    for op in ops {
        let Value::Object(op) = op else {
            let what = json_type_name(op);
            return Err(Error::Rejected(Status::bad_request(format!(
                "json: cannot unmarshal {what} into Go value of type jsonpatch.Operation"
            ))));
        };
        apply_operation(&mut document, op, &mut cost)?;
    }
    Ok(document)
}

fn apply_operation(
    document: &mut Value,
    op: &Map,
    cost: &mut PatchLimitCounters,
) -> Result<(), Error> {
    let kind = op.get("op").and_then(Value::as_str).unwrap_or("unknown");
    let text = |name: &str| op.get(name).and_then(Value::as_str);
    // Fields are read where they are needed, so that the first error is the same as upstream's.
    let path = || text("path").ok_or_else(|| OperationError::NoPathField { kind: kind.to_owned() });
    let from = || text("from").ok_or_else(|| OperationError::NoFromField { kind: kind.to_owned() });
    let value = || op.get("value").cloned().unwrap_or_default();

    match kind {
        "add" => add(document, path()?, value(), kind)?,
        "remove" => drop(remove_at_pointer(document, path()?, kind)?),
        "replace" => replace(document, path()?, value())?,
        "move" => {
            let value = remove_at_pointer(document, from()?, kind)?;
            count_against_limit(&mut cost.moved_values, &value, MOVED_VALUES_MAX, kind)?;
            add(document, path()?, value, kind)?;
        }
        "copy" => {
            let value = copy_at_pointer(document, from()?, cost)?;
            add(document, path()?, value, kind)?;
        }
        "test" => apply_test_operation(document, path()?, &value())?,
        other => return Err(OperationError::UnknownKind(other.to_owned()).into()),
    }
    Ok(())
}

/// Clones the source of a `copy` operation, within the patch's limits.
fn copy_at_pointer(
    document: &mut Value,
    from: &str,
    cost: &mut PatchLimitCounters,
) -> Result<Value, OperationError> {
    let value = get(document, from).map_err(|cause| match cause {
        None => OperationError::MissingSource { kind: "copy".to_owned(), path: from.to_owned() },
        Some(source) => OperationError::SourceSegment { path: from.to_owned(), source },
    })?;
    let value = value.unwrap_or(&Value::Null);

    count_against_limit(&mut cost.copied_values, value, COPIED_VALUES_MAX, "copy")?;
    cost.copied_bytes += value.to_string().len();
    if cost.copied_bytes > JSON_PATCH_COPY_BYTES_MAX {
        return Err(OperationError::TooManyBytes(cost.copied_bytes));
    }

    Ok(value.clone())
}

/// Resolves a JSON pointer to its parent container and last segment.
fn resolve_parent<'d>(document: &'d mut Value, path: &str) -> Option<(&'d mut Value, String)> {
    let mut steps = path.strip_prefix('/')?.split('/').map(unescape_pointer_segment);
    let last = steps.next_back()?;

    let mut target = document;
    for step in steps {
        target = match target {
            Value::Object(map) => map.get_mut(&step)?,
            Value::Array(items) => {
                let index = parse_list_index(&step, items.len()).ok()?;
                items.get_mut(index)?
            }
            _ => return None,
        };
    }

    matches!(target, Value::Object(_) | Value::Array(_)).then_some((target, last))
}

fn unescape_pointer_segment(step: &str) -> String {
    step.replace("~1", "/").replace("~0", "~")
}

/// Parses an index into a list of `length` items. Negative indices count from the end.
fn parse_list_index(step: &str, length: usize) -> Result<usize, SegmentError> {
    let number: i64 = step.parse().map_err(|_| SegmentError::NotAnIndex(step.to_owned()))?;
    let target = if number < 0 { number + length as i64 } else { number };
    usize::try_from(target)
        .ok()
        .filter(|target| *target < length)
        .ok_or(SegmentError::OutOfBounds(number))
}

/// Enforces the request body's depth limit. Many small operations could otherwise build a value deep
/// enough to overflow the stack.
fn check_depth(path: &str, value: &Value) -> Result<(), OperationError> {
    let steps = path.matches('/').count();
    if steps > BODY_DEPTH_MAX || steps + depth(value) > BODY_DEPTH_MAX {
        return Err(OperationError::TooDeep(path.to_owned()));
    }
    Ok(())
}

fn add(document: &mut Value, path: &str, value: Value, kind: &str) -> Result<(), OperationError> {
    check_depth(path, &value)?;
    let (target, step) = resolve_parent(document, path).ok_or_else(|| match kind {
        "add" => OperationError::MissingPath { kind: kind.to_owned(), path: path.to_owned() },
        _ => OperationError::MissingDestination { kind: kind.to_owned(), path: path.to_owned() },
    })?;

    match target {
        Value::Object(map) => {
            map.insert(step, value);
        }
        Value::Array(items) if step == "-" => items.push(value),
        Value::Array(items) => {
            let at = parse_list_index(&step, items.len() + 1)
                .map_err(|error| error.in_operation(kind, path))?;
            items.insert(at, value);
        }
        _ => {}
    }
    Ok(())
}

fn remove_at_pointer(
    document: &mut Value,
    path: &str,
    kind: &str,
) -> Result<Value, OperationError> {
    let (target, step) = resolve_parent(document, path).ok_or_else(|| match kind {
        "move" => OperationError::MissingSource { kind: kind.to_owned(), path: path.to_owned() },
        _ => OperationError::MissingPath { kind: kind.to_owned(), path: path.to_owned() },
    })?;

    let taken = match target {
        Value::Object(map) => map.remove(&step).ok_or(SegmentError::NoSuchKey(step)),
        Value::Array(items) => parse_list_index(&step, items.len()).map(|at| items.remove(at)),
        _ => Ok(Value::Null),
    };
    taken.map_err(|error| error.in_operation(kind, path))
}

fn replace(document: &mut Value, path: &str, value: Value) -> Result<(), OperationError> {
    check_depth(path, &value)?;
    if path.is_empty() {
        return match value {
            Value::Object(_) | Value::Array(_) => {
                *document = value;
                Ok(())
            }
            _ => Err(OperationError::ScalarRoot),
        };
    }

    let missing = |what| OperationError::MissingReplaced { what, path: path.to_owned() };
    let (target, step) = resolve_parent(document, path).ok_or_else(|| missing("path"))?;
    match target {
        // `replace` adds a missing field, as in the JSON patch library that upstream uses.
        Value::Object(map) => {
            map.insert(step, value);
        }
        Value::Array(items) => {
            let at = parse_list_index(&step, items.len()).map_err(|_| missing("key"))?;
            items[at] = value;
        }
        _ => {}
    }
    Ok(())
}

/// Returns the value at `path`, or `None` if the parent map lacks the key. Fails with `Err(None)` if the
/// parent is missing.
fn get<'d>(document: &'d mut Value, path: &str) -> Result<Option<&'d Value>, Option<SegmentError>> {
    let (target, step) = resolve_parent(document, path).ok_or(None)?;
    match target {
        Value::Object(map) => Ok(map.get(&step)),
        Value::Array(items) => {
            let at = parse_list_index(&step, items.len()).map_err(Some)?;
            Ok(items.get(at))
        }
        _ => Err(None),
    }
}

fn apply_test_operation(document: &mut Value, path: &str, value: &Value) -> Result<(), Error> {
    let failed = || Err(Error::TestFailed(path.to_owned()));
    if path.is_empty() {
        return if document == value { Ok(()) } else { failed() };
    }

    match get(document, path) {
        Err(None) => Err(OperationError::MissingTested(path.to_owned()).into()),
        Err(Some(error)) => Err(error.in_operation("test", path).into()),
        Ok(found) if found.unwrap_or(&Value::Null) == value => Ok(()),
        Ok(_) => failed(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn apply_test_patch(ops: Value) -> Value {
        apply(&json!({"a": {"b": [1, 2, 3]}, "x/y": "z"}), &ops).unwrap()
    }

    fn patch_error(ops: Value) -> String {
        let status = apply(&json!({"a": {"b": [1, 2, 3]}}), &ops).unwrap_err();
        assert_eq!((status.code, status.reason.as_str()), (422, "Invalid"));
        status.details.unwrap().causes[0].message.clone()
    }

    #[test]
    fn number_of_copied_values_is_limited() {
        let copy = |n| json!({"op": "copy", "from": "/data", "path": format!("/data/{n}")});
        let error = apply(&json!({"data": {"a": "b"}}), &(0..40).map(copy).collect()).unwrap_err();
        assert!(format!("{error:?}").contains("65534 values, exceeding the limit"), "{error:?}");
    }

    #[test]
    fn each_operation_works() {
        assert_eq!(
            apply_test_patch(json!([
                {"op": "test", "path": "/a/b/0", "value": 1},
                {"op": "add", "path": "/a/b/1", "value": 9},
                {"op": "add", "path": "/a/b/-", "value": 10},
                {"op": "remove", "path": "/a/b/-2"},
                {"op": "replace", "path": "/x~1y", "value": {"k": null}},
                {"op": "copy", "from": "/a/b", "path": "/c"},
                {"op": "move", "from": "/a/b/0", "path": "/d"},
                {"op": "replace", "path": "/new", "value": 1},
                {"op": "test", "path": "/nothing", "value": null},
            ])),
            json!({"a": {"b": [9, 2, 10]}, "c": [1, 9, 2, 10], "d": 1, "new": 1,
                "x/y": {"k": null}})
        );
    }

    #[test]
    fn failed_operations_report_the_cause() {
        for (ops, expected) in [
            (
                json!({"op": "test", "path": "/a/b/0", "value": 2}),
                "testing value /a/b/0 failed: test failed",
            ),
            (
                json!({"op": "remove", "path": "/q"}),
                "error in remove for path: '/q': Unable to remove nonexistent key: q: missing \
                 value",
            ),
            (
                json!({"op": "add", "path": "/q/r", "value": 1}),
                "add operation does not apply: doc is missing path: \"/q/r\": missing value",
            ),
            (
                json!({"op": "add", "path": "/a/b/9", "value": 1}),
                "error in add for path: '/a/b/9': Unable to access invalid index: 9: invalid \
                 index referenced",
            ),
            (json!({"op": "frob", "path": "/a"}), "Unexpected kind: frob"),
            (
                json!({"op": "add"}),
                "add operation failed to decode path: operation missing path field: missing value",
            ),
        ] {
            assert_eq!(patch_error(json!([ops])), expected);
        }
        let status = apply(&json!({}), &json!({"op": "add"})).unwrap_err();
        assert_eq!(
            status.message,
            "json: cannot unmarshal object into Go value of type jsonpatch.Patch"
        );
    }

    #[test]
    fn operations_and_copies_are_bounded() {
        let many =
            vec![json!({"op": "test", "path": "", "value": {}}); JSON_PATCH_OPERATIONS_MAX + 1];
        assert_eq!(apply(&json!({}), &json!(many)).unwrap_err().code, 413);
        let grow = vec![json!({"op": "copy", "from": "/a", "path": "/a/-"}); 64];
        assert!(
            patch_error_on(&json!({"a": ["x".repeat(100)]}), &json!(grow))
                .contains("exceeding the limit")
        );
        fn patch_error_on(current: &Value, ops: &Value) -> String {
            apply(current, ops).unwrap_err().details.unwrap().causes[0].message.clone()
        }
    }

    #[test]
    fn patches_cannot_exceed_the_body_depth_limit() {
        let ops: Vec<Value> = (1..200)
            .map(|depth| json!({"op": "add", "path": "/x".repeat(depth), "value": {}}))
            .collect();
        assert!(patch_error(json!(ops)).ends_with("exceeded max depth"));
        let wrap = json!({"op": "move", "from": "/a", "path": "/b/a"});
        let ops = [json!({"op": "add", "path": "/b", "value": {}}), wrap];
        assert!(apply(&json!({"a": {}}), &json!(ops)).is_ok());
    }

    proptest::proptest! {
        #[test]
        fn arbitrary_patches_do_not_panic(
            paths in proptest::collection::vec("(/[ab0-9~-]{0,3}){0,4}", 6),
        ) {
            let kinds = ["add", "remove", "replace", "move", "copy", "test"];
            let ops: Vec<Value> = kinds
                .iter()
                .zip(&paths)
                .map(|(op, path)| json!({"op": op, "path": path, "from": paths[0], "value": [1]}))
                .collect();
            for op in ops {
                let _ = apply(&json!({"a": [[1, 2], {"b": 3}], "0": {}}), &json!([op]));
            }
        }
    }
}
