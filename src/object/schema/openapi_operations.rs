//! Gives the operations of the OpenAPI documents the description, ID and tag that upstream gives them.
//!
//! Client generators turn the ID into the name of a method, and the tag into the name of its class.

use serde_json::json;

use crate::object::{Gvk, Value};

/// The subresources that upgrade or forward the connection.
const CONNECTIONS: [&str; 4] = ["attach", "exec", "portforward", "proxy"];

/// The resource or subresource that an operation acts on.
#[derive(Clone, Copy)]
pub(super) struct Subject<'a> {
    /// The kind of the resource itself, also for a subresource with a body of another kind.
    pub(super) kind: &'a Gvk,
    /// The subresource, or "".
    pub(super) subresource: &'a str,
    pub(super) namespaced: bool,
    pub(super) can_watch: bool,
}

impl Subject<'_> {
    /// Describes the operation that serves a discovery verb with an HTTP method.
    pub(super) fn describe(&self, verb: &str, method: &str, operation: &mut Value) {
        let (action, detail) = match verb {
            _ if CONNECTIONS.contains(&self.subresource) => ("connect", method),
            "get" => ("read", ""),
            "update" => ("replace", ""),
            "deletecollection" => ("delete", "collection"),
            verb => (verb, ""),
        };
        let group = match self.kind.group.as_str() {
            "" => "core",
            group => group.trim_end_matches(".k8s.io"),
        };
        let version = self.kind.version.as_str();
        let scope = if self.namespaced { "namespaced" } else { "" };

        let words = [action, group, version, detail, scope, &self.kind.kind, self.subresource];
        operation["operationId"] = camel_case(&words.join(" ")).into();
        operation["tags"] = json!([format!("{}_{}", camel_case(group), camel_case(version))]);
        operation["description"] = self.description(action, detail).into();
    }

    /// Describes the operation that lists a namespaced resource without naming a namespace.
    pub(super) fn describe_list_of_all_namespaces(&self, operation: &mut Value) {
        Self { namespaced: false, ..*self }.describe("list", "get", operation);
        if let Value::String(id) = &mut operation["operationId"] {
            id.push_str("ForAllNamespaces");
        }
    }

    fn description(&self, action: &str, detail: &str) -> String {
        let kind = &self.kind.kind;
        let part = match self.subresource {
            "" => String::new(),
            name => format!("{name} of "),
        };

        match action {
            "connect" => format!("connect {} requests to {part}{kind}", detail.to_uppercase()),
            "list" if self.can_watch => format!("list or watch objects of kind {kind}"),
            "list" => format!("list objects of kind {kind}"),
            "delete" if !detail.is_empty() => format!("delete collection of {kind}"),
            "create" | "delete" => format!("{action} {part}{}{kind}", indefinite_article(kind)),
            "patch" => format!("partially update {part}the specified {kind}"),
            _ => format!("{action} {part}the specified {kind}"),
        }
    }
}

/// Returns the article for a kind, with its space. A plural such as Endpoints has none.
fn indefinite_article(kind: &str) -> &'static str {
    if kind.ends_with('s') && !kind.ends_with("ss") {
        ""
    } else if kind.to_uppercase().starts_with(['A', 'E', 'I', 'O', 'U']) {
        "an "
    } else {
        "a "
    }
}

/// Joins the words of `text`, and capitalizes all but the first: `rbac.authorization` becomes
/// `rbacAuthorization`.
fn camel_case(text: &str) -> String {
    let mut joined = String::new();
    for word in text.split(|character: char| !character.is_ascii_alphanumeric()) {
        let mut characters = word.chars();
        if !joined.is_empty() {
            joined.extend(characters.next().map(|first| first.to_ascii_uppercase()));
        }
        joined.extend(characters);
    }
    joined
}
