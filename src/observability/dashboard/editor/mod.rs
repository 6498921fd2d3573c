//! Writes, reads and merges the YAML of the dashboard's editor, so that the browser needs no parser.
//!
//! Each answer is computed from the request alone. The browser reads and writes the objects itself, with its
//! user's rights and in whichever cluster is selected, so these routes give nobody a right.
//!
//! | `POST /ui/editor/` | Request | Answer |
//! |---|---|---|
//! | `show` | `object`, and `forDiff` to leave out the status and what the server maintains | `text` |
//! | `read` | `text` | `manifests` |
//! | `merge` | `base`, its edited `text`, a newer `current`, a CRD's `schema` | `object`, `conflicts` |

mod secrets;
#[cfg(test)]
mod tests;
mod text_fields;

use std::sync::Arc;

use http::Method;
use serde_json::json;
use tokio::sync::Mutex;

use crate::interfaces::service::ServiceRequest;
use crate::object::patch::three_way::{self, Conflict, Versions};
use crate::object::schema::decode::{self, Validation};
use crate::object::schema::{self, encode};
use crate::object::status::Status;
use crate::object::{Value, meta};
use crate::stdx::budget::MIB;
use crate::stdx::tasks::blocking::spawn_blocking;

/// The start of the editor's paths below `/ui`.
pub(super) const PREFIX: &str = "/editor/";
/// Enough for three versions of the largest ConfigMap.
pub(super) const BODY_BYTES_MAX: usize = 3 * MIB + MIB / 2;
/// The limit of the spaces in one text. A deep object with many lines has far more of them than bytes.
const INDENTATION_BYTES_MAX: usize = 8 * MIB;

/// The metadata that only the server sets.
const SERVER_METADATA: [&str; 5] =
    ["creationTimestamp", "generation", "managedFields", "resourceVersion", "uid"];
const IDENTITY: [&[&str]; 4] =
    [&["apiVersion"], &["kind"], &["metadata", "name"], &["metadata", "namespace"]];

/// What is wrong with the user's text.
#[derive(Debug, thiserror::Error)]
enum Problem {
    #[error("{}", .0.message)]
    Unreadable(Status),
    #[error("The text contains no object.")]
    Empty,
    #[error("The text must contain exactly one object.")]
    NotOneObject,
    #[error("Object {number} has no {field}.")]
    Missing { number: usize, field: String },
    #[error("{0} cannot be changed.")]
    Identity(String),
    #[error("{0} must be text. Put the value in quotes.")]
    NotText(String),
    #[error("data and stringData must consist of lines of the form key: value.")]
    NotAMap,
    #[error("The object is too large to be shown as YAML. Use kubectl.")]
    TooLarge,
}

type Action = fn(Value) -> Result<Value, Problem>;

/// Serves the editor's routes.
pub(super) struct Editor {
    /// Held while an answer is computed, so that only one request at a time has its objects in memory.
    turn: Arc<Mutex<()>>,
}

impl Editor {
    pub(super) fn new() -> Self {
        Self { turn: Arc::default() }
    }

    pub(super) async fn answer(&self, request: ServiceRequest) -> Result<Value, Status> {
        if request.method != Method::POST {
            return Err(Status::no_such_path());
        }

        let turn = self.turn.clone().lock_owned().await;
        let work = spawn_blocking(move || {
            let _turn = turn;
            compute_answer(&request.path, &request.body)
        });
        work.await.map_err(Status::internal)?
    }
}

fn compute_answer(path: &str, body: &[u8]) -> Result<Value, Status> {
    let action: Action = match path.strip_prefix(PREFIX) {
        Some("show") => show,
        Some("read") => read,
        Some("merge") => merge,
        _ => return Err(Status::no_such_path()),
    };

    let request = decode::json(body, None, Validation::Ignore)?.value;
    if !request.is_object() {
        return Err(Status::bad_request("the request body must be a JSON object"));
    }

    // A problem may quote a Secret. It is no error status, because the audit log records their messages.
    Ok(action(request).unwrap_or_else(|problem| json!({"problem": problem.to_string()})))
}

fn show(mut request: Value) -> Result<Value, Problem> {
    let mut object = request["object"].take();
    if request["forDiff"] == true {
        remove_server_metadata(&mut object);
        meta::remove(&mut object, &["status"]);
    }

    Ok(json!({"text": object_to_text(object)?}))
}

fn object_to_text(mut object: Value) -> Result<String, Problem> {
    meta::remove(&mut object, &["metadata", "managedFields"]);
    secrets::decode_values(&mut object);
    to_text(&object)
}

fn to_text(value: &Value) -> Result<String, Problem> {
    if indentation_bytes(value, 0) > INDENTATION_BYTES_MAX {
        return Err(Problem::TooLarge);
    }
    Ok(encode::editable_yaml(value))
}

/// Returns at least the number of spaces with which the lines of `value` begin.
fn indentation_bytes(value: &Value, indent: usize) -> usize {
    let nested = |child| indent + indentation_bytes(child, indent + 2);
    match value {
        Value::Object(fields) => fields.values().map(nested).sum(),
        Value::Array(items) => items.iter().map(nested).sum(),
        Value::String(text) => indent * text.matches('\n').count(),
        _ => 0,
    }
}

fn remove_server_metadata(object: &mut Value) {
    for name in SERVER_METADATA {
        meta::remove(object, &["metadata", name]);
    }
}

/// Returns the objects of a text for Create. The items of a `List` count as objects.
fn read(request: Value) -> Result<Value, Problem> {
    let documents =
        decode::typed_in_yaml(meta::text(&request, &["text"])).map_err(Problem::Unreadable)?;

    let mut manifests = Vec::new();
    for mut document in documents {
        let is_list = meta::text(&document, &["kind"]).ends_with("List");
        match document.get_mut("items") {
            Some(Value::Array(items)) if is_list => manifests.append(items),
            _ => manifests.push(document),
        }
    }
    if manifests.is_empty() {
        return Err(Problem::Empty);
    }

    for (manifest, number) in manifests.iter_mut().zip(1..) {
        // A manifest that was copied from another object has that object's identity.
        remove_server_metadata(manifest);
        text_fields::check(manifest)?;
        secrets::check_values(manifest)?;

        let is_generated = !meta::text(manifest, &["metadata", "generateName"]).is_empty();
        let name = if is_generated { "generateName" } else { "name" };
        for path in [&["apiVersion"][..], &["kind"], &["metadata", name]] {
            if meta::text(manifest, path).is_empty() {
                return Err(Problem::Missing { number, field: path.join(".") });
            }
        }
    }

    Ok(json!({"manifests": manifests}))
}

/// Returns the current object with the user's edit. It keeps its resource version, so the browser's write
/// fails if the object changes again.
fn merge(mut request: Value) -> Result<Value, Problem> {
    let stored = request["base"].take();
    let mut current = match request["current"].take() {
        Value::Null => stored.clone(),
        newer => newer,
    };
    meta::remove(&mut current, &["metadata", "managedFields"]);

    // Both sides of the comparison come from a text, so nothing but an edit can make them differ.
    let base = read_object(&object_to_text(stored)?)?;
    let mut mine = read_object(meta::text(&request, &["text"]))?;
    if let Some(path) = IDENTITY.iter().find(|path| meta::at(&mine, path) != meta::at(&base, path))
    {
        return Err(Problem::Identity(path.join(".")));
    }
    text_fields::check(&mine)?;

    // A manifest that is pasted over the text has no status, and does not mean to remove it.
    if let Some(status) = base.get("status")
        && mine.get("status").is_none()
    {
        mine["status"] = status.clone();
    }

    let gvk = meta::gvk(&base).ok_or(Problem::NotOneObject)?;
    let custom = schema::custom::build_crd_merge_schemas(&gvk, &request["schema"], true);
    let root = schema::builtin().root(&gvk).or_else(|| custom.root(&gvk));
    let merged = three_way::merge(root, Versions { base: &base, mine: &mine, theirs: &current });

    let conflicts = describe_conflicts(merged.conflicts, secrets::is_secret(&base))?;
    Ok(json!({"object": merged.object, "conflicts": conflicts}))
}

/// The reverse of [`object_to_text`], without the metadata that a user cannot change.
fn read_object(text: &str) -> Result<Value, Problem> {
    let documents = decode::typed_in_yaml(text).map_err(Problem::Unreadable)?;
    let Ok([mut object @ Value::Object(_)]) = <[Value; 1]>::try_from(documents) else {
        return Err(Problem::NotOneObject);
    };

    remove_server_metadata(&mut object);
    secrets::encode_values(&mut object)?;
    Ok(object)
}

/// Returns each conflict with its values as YAML. A value that was removed is `null`.
fn describe_conflicts(conflicts: Vec<Conflict>, is_secret: bool) -> Result<Vec<Value>, Problem> {
    let mut described = Vec::new();
    let mut bytes = 0;

    for Conflict { path, mine, theirs } in conflicts {
        let is_encoded = is_secret && path.starts_with("data.");
        let mut describe = |value: Option<Value>| -> Result<Option<String>, Problem> {
            let Some(value) = value else { return Ok(None) };
            let decoded = if is_encoded { secrets::as_text(&value) } else { None };
            let text = to_text(&decoded.map_or(value, Value::String))?;

            bytes += text.len();
            if bytes > INDENTATION_BYTES_MAX { Err(Problem::TooLarge) } else { Ok(Some(text)) }
        };
        described.push(json!({"path": path, "mine": describe(mine)?, "theirs": describe(theirs)?}));
    }
    Ok(described)
}
