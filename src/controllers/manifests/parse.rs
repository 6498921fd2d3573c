//! Reads manifest files into objects, each with its position for error messages.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use sha2::{Digest, Sha256};

use super::directory::{FileVersion, Listing, files_open_for_writing};
use super::inventory::ObjectId;
use crate::object::schema::{self, decode};
use crate::object::{Gvk, Value, meta};
use crate::stdx::encoding::text;
use crate::stdx::ids;

const FILE_BYTES_MAX: u64 = 16 * 1024 * 1024;
/// Maximum total size of all manifest files, which are held in memory while they are applied.
const TOTAL_BYTES_MAX: u64 = 64 * 1024 * 1024;
/// Server-set metadata fields, which exported objects have but a server-side apply must omit.
const SERVER_METADATA: [&str; 5] =
    ["resourceVersion", "uid", "managedFields", "creationTimestamp", "generation"];

/// One object in a manifest file.
#[derive(Debug)]
pub(super) struct Manifest {
    /// The path of the file, relative to the manifest directory.
    pub(super) file: String,
    /// Where the object is in the file, such as "line 12".
    pub(super) position: String,
    pub(super) gvk: Gvk,
    /// The object's identity. Its namespace is "default" if the object names none, whatever its scope.
    pub(super) id: ObjectId,
    pub(super) checksum: String,
    pub(super) object: Value,
}

/// The content of the manifest directory.
#[derive(Default)]
pub(super) struct LoadedManifests {
    pub(super) manifests: Vec<Manifest>,
    /// The files and directories that are unreadable or invalid, with the reasons.
    pub(super) errors: BTreeMap<String, String>,
    /// The files that were not read because they are being written.
    pub(super) unfinished: Vec<String>,
}

/// Why a file is not a valid manifest.
#[derive(Debug, thiserror::Error)]
enum ParseError {
    #[error("the file is empty")]
    Empty,
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error("{reason}")]
    Yaml { reason: String },
    #[error("{position}: apiVersion and kind are required")]
    MissingKind { position: String },
    #[error("{position}: {kind}: metadata.name is required")]
    MissingName { position: String, kind: String },
}

/// Reads and parses the listed files. Blocks.
pub(super) fn load(root: &Path, listing: &Listing) -> LoadedManifests {
    let mut loaded = LoadedManifests { errors: listing.errors.clone(), ..Default::default() };
    let canonical = |file: &String| fs::canonicalize(root.join(file)).unwrap_or_default();
    let paths: BTreeSet<_> = listing.files.keys().map(canonical).collect();
    let being_written = files_open_for_writing(&paths);

    let mut total_bytes = 0;
    for (file, version) in &listing.files {
        total_bytes += version.size.min(FILE_BYTES_MAX);
        if version.size > FILE_BYTES_MAX || total_bytes > TOTAL_BYTES_MAX {
            let text = "exceeds the limit of 16 MiB for a file, or of 64 MiB for all files";
            loaded.errors.insert(file.clone(), text.to_owned());
            continue;
        }

        let path = root.join(file);
        let text = text::read(&path);
        let version_now = fs::metadata(&path).ok().map(|it| FileVersion::from_metadata(&it));
        if version_now != Some(*version) || being_written.contains(&canonical(file)) {
            loaded.unfinished.push(file.clone());
            continue;
        }

        match text.map(|text| parse(file, &text)) {
            Ok(Ok(manifests)) => loaded.manifests.extend(manifests),
            Ok(Err(invalid)) => drop(loaded.errors.insert(file.clone(), invalid.to_string())),
            Err(unreadable) => drop(loaded.errors.insert(file.clone(), unreadable.to_string())),
        }
    }
    loaded
}

fn parse(file: &str, text: &str) -> Result<Vec<Manifest>, ParseError> {
    if text.trim().is_empty() {
        // An empty file usually results from a failed download or template command.
        return Err(ParseError::Empty);
    }

    let documents = if file.ends_with(".json") {
        let stream = serde_json::Deserializer::from_str(text).into_iter::<Value>();
        stream.collect::<Result<Vec<_>, _>>()?
    } else {
        decode::yaml_manifests(text.as_bytes())
            .map_err(|error| ParseError::Yaml { reason: error.to_string() })?
    };

    let lines = Some(document_lines(text)).filter(|lines| lines.len() == documents.len());
    let mut manifests = Vec::new();
    for (index, document) in documents.into_iter().enumerate() {
        let position = match &lines {
            Some(lines) => format!("line {}", lines[index]),
            None => format!("document {}", index + 1),
        };
        add_objects(file, position, document, &mut manifests)?;
    }
    Ok(manifests)
}

/// Returns the number of the first line of each YAML document that is not empty.
fn document_lines(text: &str) -> Vec<usize> {
    let mut starts = Vec::new();
    let mut is_in_document = false;
    for (line, number) in text.lines().zip(1..) {
        let after_separator = line.strip_prefix("---");
        is_in_document &= after_separator.is_none();
        let content = after_separator.unwrap_or(line).trim();
        if !is_in_document && !content.is_empty() && !content.starts_with('#') {
            starts.push(number);
            is_in_document = true;
        }
    }
    starts
}

/// Adds an object, or the items of a List.
fn add_objects(
    file: &str,
    position: String,
    mut object: Value,
    manifests: &mut Vec<Manifest>,
) -> Result<(), ParseError> {
    let gvk = meta::gvk(&object).filter(|gvk| !gvk.kind.is_empty() && !gvk.version.is_empty());
    let Some(gvk) = gvk else { return Err(ParseError::MissingKind { position }) };

    if gvk.kind.ends_with("List")
        && let Some(Value::Array(items)) = object.get_mut("items")
    {
        for (index, item) in std::mem::take(items).into_iter().enumerate() {
            add_objects(file, format!("{position}, items[{index}]"), item, manifests)?;
        }
        return Ok(());
    }

    if meta::name(&object).is_empty() {
        return Err(ParseError::MissingName { position, kind: gvk.kind.clone() });
    }
    for field in SERVER_METADATA {
        meta::remove(&mut object, &["metadata", field]);
    }
    let json = object.to_string();

    // YAML 1.1 scalars such as `0644` are resolved by the type of their field. If the object does not fit
    // its schema, the API server says why.
    if let Some(root) = schema::builtin().root(&gvk)
        && let Ok(typed) = decode::yaml(json.as_bytes(), Some(root), decode::Validation::Strict)
    {
        object = typed.value;
    }

    let namespace = Some(meta::namespace(&object)).filter(|it| !it.is_empty()).unwrap_or("default");
    let id = ObjectId {
        group: gvk.group.clone(),
        kind: gvk.kind.clone(),
        namespace: namespace.to_owned(),
        name: meta::name(&object).to_owned(),
    };
    let checksum = ids::hex(&Sha256::digest(json)[..8]);
    manifests.push(Manifest { file: file.to_owned(), position, gvk, id, checksum, object });
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn objects_have_their_positions() {
        let text = "# c\r\n---\r\n{apiVersion: v1, kind: Pod, metadata: {name: a, uid: u},\r\n \
            spec: {hostNetwork: yes}}\r\n---\r\n--- # c\r\n\
            apiVersion: v1\r\nkind: List\r\nitems:\r\n\
            - {apiVersion: x.io/v1, kind: AllowList, metadata: {name: b, namespace: c}}\r\n";
        let manifests = parse("a.yaml", text).unwrap();
        let found: Vec<_> =
            manifests.iter().map(|it| format!("{}: {}", it.position, it.id)).collect();
        assert_eq!(found, ["line 3: Pod default/a", "line 7, items[0]: AllowList c/b"]);
        assert_eq!(manifests[0].object["spec"]["hostNetwork"], true);
        assert_eq!(meta::uid(&manifests[0].object), "");
    }

    #[test]
    fn errors_have_their_positions() {
        for (file, text, error) in [
            ("a.yaml", " \n", "empty"),
            ("a.yaml", "a: 1\nb: [\n", "line 3"),
            ("a.yaml", "\n404: Not Found", "line 2: apiVersion and kind"),
            ("a.yaml", "apiVersion: v1\nkind: Pod", "line 1: Pod: metadata.name"),
            ("a.json", "{\n\t\"a\": }", "line 2"),
        ] {
            let found = parse(file, text).unwrap_err().to_string();
            assert!(found.contains(error), "{text}: {found}");
        }
        assert!(parse("a.yaml", "# all commented out\n").unwrap().is_empty());
    }
}
