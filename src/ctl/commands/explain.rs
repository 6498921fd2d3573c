//! `ctl explain`: what the fields of a kind mean, from the server's OpenAPI document.
//!
//! Why from the server: it also knows the kinds that were added to it.

use std::collections::HashSet;

use clap::Args;

use crate::ctl::output;
use crate::ctl::resource::discovery::Kind;
use crate::ctl::session::Session;
use crate::object::{Value, meta};

/// Columns of a page of text, and the indent of a step, as kubectl has them.
const COLUMNS: usize = 80;
const INDENT: usize = 2;
/// Values of an enumeration that a list of fields shows.
const ENUM_SHOWN: usize = 4;

/// Say what the fields of a kind mean
#[derive(Args, Clone, Debug)]
pub struct Explain {
    /// TYPE, or a field of it as in pods.spec.containers
    #[arg(value_name = "TYPE[.FIELD…]")]
    what: String,
    /// Show the fields of fields too, by name only
    #[arg(long, short = 'R')]
    recursive: bool,
    /// As in apps/v1
    #[arg(long, value_name = "GROUP/VERSION")]
    api_version: Option<String>,
}

impl Explain {
    /// Runs the verb.
    pub async fn run(&self, session: &Session) -> anyhow::Result<i32> {
        let (kind, fields) = self.parse(session).await?;
        let version = match kind.gvr.group.as_str() {
            "" => format!("api/{}", kind.gvr.version),
            group => format!("apis/{group}/{}", kind.gvr.version),
        };
        let document = session.json(&format!("/openapi/v3/{version}"), "application/json").await?;
        let page = Page { document: &document, recursive: self.recursive };
        output::print(&page.of(&kind, &fields)?)?;
        Ok(0)
    }

    /// The kind, and the fields behind it. A group may stand between: `deployments.apps.spec`.
    async fn parse(&self, session: &Session) -> anyhow::Result<(Kind, Vec<String>)> {
        let parts: Vec<&str> = self.what.trim_end_matches('.').split('.').collect();
        let all = session.kinds().await?;
        let prefix = (2..=parts.len()).rev().find_map(|end| {
            Some((
                crate::ctl::resource::discovery::find(all, &parts[..end].join("."))?,
                &parts[end..],
            ))
        });
        let (kind, fields) = match prefix {
            Some(found) => found,
            None => (session.kind(parts[0]).await?, &parts[1..]),
        };
        let fields = fields.iter().map(|&part| part.to_owned()).collect();
        let Some(version) = &self.api_version else { return Ok((kind.clone(), fields)) };
        let named = all.iter().find(|one| {
            one.gvk().api_version() == *version && one.gvr.resource == kind.gvr.resource
        });
        let named = named.ok_or_else(|| {
            anyhow::anyhow!("couldn't find resource {:?} in {version:?}", kind.gvr.resource)
        })?;
        Ok((named.clone(), fields))
    }
}

struct Page<'d> {
    document: &'d Value,
    recursive: bool,
}

impl<'d> Page<'d> {
    fn of(&self, kind: &Kind, fields: &[String]) -> anyhow::Result<String> {
        let mut text = String::new();
        if !kind.gvr.group.is_empty() {
            text += &format!("GROUP:      {}\n", kind.gvr.group);
        }
        text += &format!("KIND:       {}\nVERSION:    {}\n\n", kind.kind, kind.gvr.version);
        let schemas =
            meta::at(self.document, &["components", "schemas"]).and_then(Value::as_object);
        let is_ours = |schema: &&Value| {
            let of = schema.get("x-kubernetes-group-version-kind").and_then(Value::as_array);
            of.into_iter().flatten().any(|one| {
                let text = |field| meta::text(one, &[field]);
                text("group") == kind.gvr.group
                    && text("version") == kind.gvr.version
                    && text("kind") == kind.kind
            })
        };
        let schema = schemas.into_iter().flat_map(|all| all.values()).find(is_ours);
        let schema = schema
            .ok_or_else(|| anyhow::anyhow!("GVK {} not found in OpenAPI schema", kind.gvk()))?;
        let mut at = schema;
        for (index, field) in fields.iter().enumerate() {
            let missing = || anyhow::anyhow!("field {field:?} does not exist");
            at = self.field(at, field).ok_or_else(missing)?;
            if index + 1 == fields.len() {
                text += &format!("FIELD: {field} <{}>\n", self.type_of(at));
                text += &long_enum(at);
                text += "\n\n";
            }
        }
        text += "DESCRIPTION:\n";
        let said = match self.description(at) {
            said if said.is_empty() => "<empty>".to_owned(),
            said => said,
        };
        text += &indented(&wrapped(&said, COLUMNS - 4), 4);
        text += "\n";
        let mut list = String::new();
        self.fields(at, 1, &mut HashSet::new(), &mut list);
        if !list.is_empty() {
            text += "FIELDS:\n";
            text += &list;
        }
        Ok(text + "\n")
    }

    fn resolve(&self, schema: &'d Value) -> &'d Value {
        let path = meta::text(schema, &["$ref"]).strip_prefix("#/");
        let found =
            path.and_then(|path| path.split('/').try_fold(self.document, |at, part| at.get(part)));
        found.unwrap_or(schema)
    }

    /// What a schema is made of besides its own properties.
    fn inner(schema: &'d Value) -> impl Iterator<Item = &'d Value> {
        let all = schema.get("allOf").and_then(Value::as_array).into_iter().flatten();
        let more = schema.get("additionalProperties").filter(|more| more.is_object());
        all.chain(schema.get("items")).chain(more)
    }

    fn field(&self, schema: &'d Value, name: &str) -> Option<&'d Value> {
        let schema = self.resolve(schema);
        let own = schema.get("properties").and_then(|all| all.get(name));
        own.or_else(|| Self::inner(schema).find_map(|inner| self.field(inner, name)))
    }

    fn description(&self, schema: &'d Value) -> String {
        let schema = self.resolve(schema);
        let own = match meta::text(schema, &["description"]) {
            "" => String::new(),
            text => format!("{text}\n"),
        };
        Self::inner(schema).fold(own, |text, inner| text + &self.description(inner))
    }

    fn type_of(&self, schema: &'d Value) -> String {
        let named = |schema: &Value| match meta::text(schema, &["type"]) {
            "" | "object" => "Object".to_owned(),
            name => name.to_owned(),
        };
        if let Some(items) = schema.get("items") {
            return format!("[]{}", self.type_of(items));
        }
        if let Some(more) = schema.get("additionalProperties").filter(|more| more.is_object()) {
            return format!("map[string]{}", self.type_of(more));
        }
        let all = schema.get("allOf").and_then(Value::as_array);
        if let (Some([only]), None) = (all.map(Vec::as_slice), schema.get("properties")) {
            return self.type_of(only);
        }
        match meta::text(schema, &["$ref"]) {
            "" => named(schema),
            path => match meta::text(self.resolve(schema), &["type"]) {
                "" | "object" => path.rsplit(['/', '.']).next().unwrap_or("Object").to_owned(),
                name => name.to_owned(),
            },
        }
    }

    fn fields(
        &self,
        schema: &'d Value,
        level: usize,
        above: &mut HashSet<String>,
        out: &mut String,
    ) {
        let path = meta::text(schema, &["$ref"]).to_owned();
        // A type that holds itself would never end.
        if !path.is_empty() && !above.insert(path.clone()) {
            return;
        }
        let schema = self.resolve(schema);
        let required = schema.get("required").and_then(Value::as_array);
        let properties = schema.get("properties").and_then(Value::as_object);
        let mut names: Vec<&String> = properties.into_iter().flat_map(|all| all.keys()).collect();
        names.sort();
        for name in names {
            let field = &schema["properties"][name];
            let indent = " ".repeat(level * INDENT);
            *out += &format!("{indent}{name}\t<{}>", self.type_of(field));
            if required.is_some_and(|all| all.iter().any(|one| one == name.as_str())) {
                *out += " -required-";
            }
            *out += &short_enum(field, &indent);
            *out += "\n";
            if self.recursive {
                self.fields(field, level + 1, above, out);
                continue;
            }
            let said = match meta::text(field, &["description"]) {
                "" => "<no description>",
                said => said,
            };
            let room = COLUMNS - 2 - level * INDENT;
            *out += &indented(&wrapped(said, room), level * INDENT + 2);
            *out += "\n\n";
        }
        for inner in Self::inner(schema) {
            self.fields(inner, level, above, out);
        }
        above.remove(&path);
    }
}

fn values(schema: &Value) -> Vec<String> {
    let values = schema.get("enum").and_then(Value::as_array).into_iter().flatten();
    let shown = values.map(|value| match value.as_str() {
        Some("") => "\"\"".to_owned(),
        Some(text) => text.to_owned(),
        None => value.to_string(),
    });
    shown.collect()
}

fn long_enum(schema: &Value) -> String {
    match values(schema) {
        values if values.is_empty() => String::new(),
        values => format!("ENUM:\n    {}", values.join("\n    ")),
    }
}

fn short_enum(schema: &Value, indent: &str) -> String {
    let values = values(schema);
    let more = if values.len() > ENUM_SHOWN { ", ...." } else { "" };
    match values.is_empty() {
        true => String::new(),
        false => {
            let shown = &values[..values.len().min(ENUM_SHOWN)];
            format!("\n{indent}enum: {}{more}", shown.join(", "))
        }
    }
}

/// Breaks lines between words; words longer than a line stay whole.
fn wrapped(text: &str, columns: usize) -> String {
    let mut out = Vec::new();
    for line in text.split('\n') {
        let mut current = String::new();
        for word in line.split_inclusive(' ') {
            let room = current.chars().count() + word.trim_end().chars().count();
            if !current.is_empty() && room > columns {
                out.push(current.trim_end().to_owned());
                current.clear();
            }
            current += word;
        }
        out.push(current.trim_end().to_owned());
    }
    out.join("\n")
}

fn indented(text: &str, by: usize) -> String {
    let pad = " ".repeat(by);
    text.split('\n').map(|line| format!("{pad}{line}")).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn types_are_followed_through_references() {
        let document = json!({"components": {"schemas": {
            "x.y.Spec": {"type": "object", "required": ["a"], "properties": {
                "a": {"type": "string", "description": "The a.", "enum": ["", "b"]},
                "self": {"allOf": [{"$ref": "#/components/schemas/x.y.Spec"}]},
                "many": {"type": "array", "items": {"$ref": "#/components/schemas/x.y.Spec"}},
                "texts": {"type": "object", "additionalProperties": {"type": "string"}}}}}}});
        let page = Page { document: &document, recursive: true };
        let spec = json!({"$ref": "#/components/schemas/x.y.Spec"});
        let spec: &'static Value = Box::leak(Box::new(spec));
        let mut out = String::new();
        page.fields(spec, 1, &mut HashSet::new(), &mut out);
        let expected = "  a\t<string> -required-\n  enum: \"\", b\n  many\t<[]Spec>\n  self\t<Spec>\n  \
                        texts\t<map[string]string>\n";
        assert_eq!(out, expected);
        assert!(page.field(spec, "many").and_then(|many| page.field(many, "a")).is_some());
    }

    #[test]
    fn lines_break_between_words() {
        assert_eq!(wrapped("aa bb cc\nd", 5), "aa bb\ncc\nd");
        assert_eq!(indented("a\nb", 2), "  a\n  b");
    }
}
