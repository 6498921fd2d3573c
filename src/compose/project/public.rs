//! Splits a project into a document that viewers may read and its private values, and joins the two again.
//!
//! The document is in the Stack object, and the rest is in a Secret. The cluster checks the joined document
//! like any Compose file, because its author may have written it by hand.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Result, bail};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::files::{Reader, complete};
use super::model::{Pairs, Project};
use super::normalize::Scope;
use super::source::{Content, Node, Position};
use super::variables::Environment;
use crate::model::stack_variables::is_credential;

/// What the document has in place of a private value.
const HIDDEN: &str = "(private)";
/// The name that messages give to a document whose files are not known.
const DOCUMENT: &str = "spec.project";
/// The keys of a service whose values anybody who may read its workload and its Service can see there.
const VISIBLE_KEYS: [&str; 12] = [
    "container_name",
    "depends_on",
    "expose",
    "hostname",
    "image",
    "networks",
    "platform",
    "ports",
    "restart",
    "user",
    "volumes",
    "x-clusterd",
];

/// The keys of a service that hold free text, and that reach no object.
const UNSEEN_KEYS: [&str; 4] = ["build", "develop", "logging", "storage_opt"];

/// The keys of a service that hold commands. Only the conversion can tell whether a command is private.
const COMMAND_KEYS: [&str; 5] = ["command", "entrypoint", "pre_start", "post_start", "pre_stop"];

/// What the public document lacks. Both maps have the paths of nodes as their keys.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct PrivateParts {
    values: Pairs,
    /// A node that has the position of its parent is left out.
    positions: BTreeMap<String, Position>,
}

fn child_path(parent: &str, key: &str) -> String {
    format!("{parent}/{key:?}")
}

/// Returns the public document and the rest. The services in `unseen` get no workload, so nothing of them
/// was ever visible, and all their settings are hidden.
pub(crate) fn split(project: &Project, unseen: &[String]) -> (Value, PrivateParts) {
    let mut splitter = Splitter { unseen, parts: PrivateParts::default(), keys: Vec::new() };
    let document = splitter.visit(&project.locations.0, "", &Position::default());
    (document, splitter.parts)
}

struct Splitter<'a> {
    unseen: &'a [String],
    parts: PrivateParts,
    /// The keys that lead to the node that is being visited.
    keys: Vec<&'a str>,
}

impl<'a> Splitter<'a> {
    fn visit(&mut self, node: &'a Node, path: &str, parent: &Position) -> Value {
        if node.at != *parent {
            self.parts.positions.insert(path.to_owned(), node.at.clone());
        }

        match &node.content {
            Content::Scalar(Value::String(text)) if self.is_private(node, text) => {
                self.parts.values.insert(path.to_owned(), text.clone());
                HIDDEN.into()
            }
            Content::List(items) => {
                let visit = |(index, item)| self.visit(item, &format!("{path}/{index}"), &node.at);
                items.iter().enumerate().map(visit).collect()
            }
            Content::Map(map) => {
                let mut document = serde_json::Map::new();
                for (key, child) in map.iter().filter(|(_, child)| !child.is_null()) {
                    self.keys.push(key);
                    let value = self.visit(child, &child_path(path, key), &node.at);
                    document.insert(key.clone(), value);
                    self.keys.pop();
                }
                document.into()
            }
            _ => node.to_document(),
        }
    }

    fn is_private(&self, node: &Node, text: &str) -> bool {
        match self.keys[..] {
            _ if text == HIDDEN => true,
            ["services", _, "x-clusterd", "password", ..] => true,
            ["services", _, key, ..] if VISIBLE_KEYS.contains(&key) => false,
            _ if node.at.variables.is_some() => true,
            ["services", name, ..] if self.unseen.iter().any(|unseen| unseen == name) => true,
            ["services", _, key, ..] if UNSEEN_KEYS.contains(&key) => true,
            ["services", _, key, ..] if COMMAND_KEYS.contains(&key) => true,
            ["services", _, "healthcheck", "test"] => true,
            ["volumes" | "networks", _, "driver_opts" | "labels", ..] => true,
            ["secrets" | "configs", _, "content" | "x-content"] => true,
            [.., "labels", label] if label.to_lowercase().starts_with("traefik.") => true,
            [.., key] => is_credential(key, text),
            [] => false,
        }
    }
}

/// Loads the project of a public document. It reads no file.
pub(crate) fn join(document: &Value, parts: &PrivateParts) -> Result<Project> {
    let start = Position { file: DOCUMENT.into(), ..Position::default() };
    let mut document = Node::new(document.clone(), &start);
    restore(&mut document, "", &start, parts)?;

    let no_files = BTreeMap::<PathBuf, String>::new();
    let mut reader = Reader::new(&no_files, PathBuf::new());
    let environment = &Environment::default();
    let scope = Scope { directory: Path::new(""), environment };

    let mut root = Node::default();
    reader.add_document(&mut root, Path::new(DOCUMENT), document, scope)?;
    super::finish(complete(root, scope), &["*".to_owned()], environment, &mut reader)
}

fn restore(node: &mut Node, path: &str, parent: &Position, parts: &PrivateParts) -> Result<()> {
    node.at = parts.positions.get(path).unwrap_or(parent).clone();

    match &mut node.content {
        Content::Scalar(value) if value == HIDDEN => match parts.values.get(path) {
            Some(text) => *value = text.replace('$', "$$").into(),
            None => {
                let place = path.replace('"', "").replace('/', ".");
                bail!(
                    "{DOCUMENT}{place}: the stack has no private value for this key; deploy its files"
                );
            }
        },
        Content::List(items) => {
            for (index, item) in items.iter_mut().enumerate() {
                restore(item, &format!("{path}/{index}"), &node.at, parts)?;
            }
        }
        Content::Map(map) => {
            for (key, child) in map {
                restore(child, &child_path(path, key), &node.at, parts)?;
            }
        }
        _ => {}
    }
    Ok(())
}
