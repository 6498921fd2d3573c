//! Checks that the modules of `src/api` import each other in one direction only.
//!
//! Unit tests and `#[doc(hidden)]` re-exports of former paths are exempt.

use std::fs;
use std::path::Path;

/// The child modules of `api`, lowest first. A module may import from its own row and earlier ones.
const LAYERS: &[&[&str]] = &[
    &["pacer"],
    &["storage"],
    &["negotiate"],
    &["offload"],
    &["body"],
    &["router"],
    &["query"],
    &["context"],
    &["hooks"],
    &["objects"],
    &["object_store"],
    &["masters"],
    &["compiled"],
    &["network_settings"],
    &["allocate"],
    &["quota"],
    &["audit"],
    &["authn"],
    &["flow_control"],
    // The shared state and the types that it holds.
    &[
        "state",
        "registry",
        "kind",
        "metadata",
        "custom",
        "resources",
        "built_in",
        "admission",
        "authz",
        "bootstrap",
        "backend",
        "versions",
        "watches",
        "changes",
    ],
    &["admission_files"],
    &["authorize"],
    &["table"],
    &["websocket"],
    &["handlers"],
    &["subresources"],
    &["metrics"],
    &["reviews"],
    &["virtual_resources"],
    &["local"],
    &["grants"],
    &["crd_controller"],
    &["aggregation"],
    &["member_proxy"],
    &["server_metrics"],
    &["zpages"],
    &["server_info"],
    &["discovery"],
    &["openapi"],
    &["dispatch"],
    &["chain"],
    &["server"],
    &["trial"],
];

/// The upward imports that remain, as (importer, imported). Do not add to this list.
const EXCEPTIONS: &[(&str, &str)] = &[
    // The controller that writes a policy's status is a client of the API.
    ("admission", "local"),
];

/// Collects the module path below `api` and the text of every source file that is not a test.
fn sources(dir: &Path, parents: &[String], into: &mut Vec<(Vec<String>, String)>) {
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        let stem = path.file_stem().unwrap().to_str().unwrap();
        if stem.ends_with("tests") || stem == "testing" {
            continue;
        }
        let mut module = parents.to_vec();
        if stem != "mod" {
            module.push(stem.to_owned());
        }
        if path.is_dir() {
            sources(&path, &module, into);
        } else if !module.is_empty() && path.extension().is_some_and(|ending| ending == "rs") {
            into.push((module, fs::read_to_string(&path).unwrap()));
        }
    }
}

/// Removes comments, hidden re-exports and the inline test module.
fn production_code(text: &str) -> String {
    let mut code = String::new();
    let mut lines = text.lines();
    while let Some(line) = lines.next() {
        if line == "mod tests {" || line == "pub mod tests {" {
            break;
        }
        if line == "#[doc(hidden)]" {
            lines.next();
        } else {
            code.push_str(line.split("//").next().unwrap_or(""));
            code.push(' ');
        }
    }
    code
}

/// Returns the first segment of a path, or of each path in a `{...}` group.
fn first_segments(path: &str) -> Vec<&str> {
    fn word(text: &str) -> &str {
        text.trim_start().split(|c: char| !c.is_alphanumeric() && c != '_').next().unwrap_or("")
    }
    let mut segments = Vec::new();
    if !path.starts_with('{') {
        return vec![word(path)];
    }
    let mut depth = 0;
    for (at, character) in path.char_indices() {
        match character {
            '{' => depth += 1,
            '}' if depth == 1 => break,
            '}' => depth -= 1,
            _ => {}
        }
        if depth == 1 && matches!(character, '{' | ',') {
            segments.push(word(&path[at + 1..]));
        }
    }
    segments
}

/// Returns the children of `api` that are named by code `depth` modules below it.
fn imports(code: &str, depth: usize) -> Vec<&str> {
    let relative = "super::".repeat(depth);
    let paths = code.split("crate::api::").skip(1).chain(code.split(relative.as_str()).skip(1));
    paths.flat_map(first_segments).collect()
}

fn layer(module: &str) -> Option<usize> {
    LAYERS.iter().position(|layer| layer.contains(&module))
}

#[test]
fn api_modules_import_only_from_lower_layers() {
    let mut files = Vec::new();
    sources(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src/api"), &[], &mut files);
    assert!(!files.is_empty());
    let mut errors = Vec::new();
    for (module, text) in &files {
        let (importer, path) = (module[0].as_str(), module.join("::"));
        let Some(own_layer) = layer(importer) else {
            errors.push(format!("api::{importer} is missing from LAYERS"));
            continue;
        };
        for name in imports(&production_code(text), module.len()) {
            if layer(name) > Some(own_layer) && !EXCEPTIONS.contains(&(importer, name)) {
                errors.push(format!("api::{path} must not import api::{name}"));
            }
        }
    }
    assert!(errors.is_empty(), "\n{}\n", errors.join("\n"));
}

#[test]
fn imports_are_found_in_groups_and_relative_paths() {
    let text = "use crate::api::{body::{self, Reply},\n chain};\n// crate::api::local\n\
        use super::super::server::Api;\nuse super::sibling;\n\
        #[doc(hidden)]\npub use crate::api::dispatch::handle;\n\
        mod tests {\nuse crate::api::local;\n}\n";
    assert_eq!(imports(&production_code(text), 2), ["body", "chain", "server"]);
}
