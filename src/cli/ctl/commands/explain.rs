//! `ctl explain`: prints field documentation from the server's OpenAPI v3 document, which also covers
//! custom resources.

use std::collections::HashSet;

use clap::Args;

use crate::cli::ctl::output;
use crate::cli::ctl::resource::discovery::Kind;
use crate::cli::ctl::session::Session;
use crate::object::{Value, meta};

/// Line width and indentation per level, as in kubectl.
const COLUMNS: usize = 80;
const INDENT: usize = 2;
/// Maximum number of enum values shown in a field list.
const ENUM_SHOWN: usize = 4;

/// Arguments of `ctl explain`.
#[derive(Args, Clone, Debug)]
pub struct Explain {
    /// Resource type, optionally with a field path such as pods.spec.containers
    #[arg(value_name = "TYPE[.FIELD…]")]
    field_path: String,
    /// List the names of all nested fields, without descriptions
    #[arg(long, short = 'R')]
    recursive: bool,
    /// With --recursive, list this many levels of fields [default: all]
    #[arg(long, value_name = "LEVELS", requires = "recursive")]
    max_depth: Option<usize>,
    /// API version to describe, such as apps/v1
    #[arg(long, value_name = "GROUP/VERSION")]
    api_version: Option<String>,
}

impl Explain {
    pub async fn run(&self, session: &Session) -> anyhow::Result<i32> {
        let (kind, fields) = self.parse(session).await?;
        let version = match kind.gvr.group.as_str() {
            "" => format!("api/{}", kind.gvr.version),
            group => format!("apis/{group}/{}", kind.gvr.version),
        };
        let document = session.json(&format!("/openapi/v3/{version}"), "application/json").await?;

        let max_depth = self.max_depth.filter(|levels| *levels > 0).unwrap_or(usize::MAX);
        let explainer =
            SchemaRenderer { document: &document, recursive: self.recursive, max_depth };
        output::print(&explainer.render(&kind, &fields)?)?;
        Ok(0)
    }

    /// Splits the argument into a kind and a field path. The kind may include its group, as in
    /// `deployments.apps.spec`.
    async fn parse(&self, session: &Session) -> anyhow::Result<(Kind, Vec<String>)> {
        let parts: Vec<&str> = self.field_path.trim_end_matches('.').split('.').collect();
        let all = session.kinds().await?;

        let prefix = (2..=parts.len()).rev().find_map(|end| {
            Some((
                crate::cli::ctl::resource::discovery::find(all, &parts[..end].join("."))?,
                &parts[end..],
            ))
        });
        let (kind, fields) = match prefix {
            Some(found) => found,
            None => (session.kind(parts[0]).await?, &parts[1..]),
        };
        let fields = fields.iter().map(|&part| part.to_owned()).collect();

        let Some(version) = &self.api_version else { return Ok((kind.clone(), fields)) };
        let named = all.iter().find(|item| {
            item.gvk().api_version() == *version && item.gvr.resource == kind.gvr.resource
        });
        let named = named.ok_or_else(|| {
            anyhow::anyhow!("couldn't find resource {:?} in {version:?}", kind.gvr.resource)
        })?;
        Ok((named.clone(), fields))
    }
}

struct SchemaRenderer<'d> {
    document: &'d Value,
    recursive: bool,
    max_depth: usize,
}

impl<'d> SchemaRenderer<'d> {
    fn render(&self, kind: &Kind, fields: &[String]) -> anyhow::Result<String> {
        let mut text = String::new();
        if !kind.gvr.group.is_empty() {
            text += &format!("GROUP:      {}\n", kind.gvr.group);
        }
        text += &format!("KIND:       {}\nVERSION:    {}\n\n", kind.kind, kind.gvr.version);

        let schemas =
            meta::at(self.document, &["components", "schemas"]).and_then(Value::as_object);
        let matches_kind = |schema: &&Value| {
            let gvks = schema.get("x-kubernetes-group-version-kind").and_then(Value::as_array);
            gvks.into_iter().flatten().any(|item| {
                let text = |field| meta::text(item, &[field]);
                text("group") == kind.gvr.group
                    && text("version") == kind.gvr.version
                    && text("kind") == kind.kind
            })
        };
        let schema = schemas.into_iter().flat_map(|all| all.values()).find(matches_kind);
        let schema = schema
            .ok_or_else(|| anyhow::anyhow!("GVK {} not found in OpenAPI schema", kind.gvk()))?;

        let mut current = schema;
        for (index, field) in fields.iter().enumerate() {
            let missing = || anyhow::anyhow!("field {field:?} does not exist");
            current = self.find_field_schema(current, field).ok_or_else(missing)?;
            if index + 1 == fields.len() {
                text += &format!("FIELD: {field} <{}>\n", self.schema_type_name(current));
                text += &format_enum_block(current);
                text += "\n\n";
            }
        }

        text += "DESCRIPTION:\n";
        let description = match self.description(current) {
            description if description.is_empty() => "<empty>".to_owned(),
            description => description,
        };
        text += &indent_lines(&wrap_text(&description, COLUMNS - 4), 4);
        text += "\n";

        let mut list = String::new();
        self.write_field_list(current, 1, &mut HashSet::new(), &mut list);
        if !list.is_empty() {
            text += "FIELDS:\n";
            text += &list;
        }
        Ok(text + "\n")
    }

    fn resolve_schema_ref(&self, schema: &'d Value) -> &'d Value {
        let path = meta::text(schema, &["$ref"]).strip_prefix("#/");
        let found = path.and_then(|path| {
            path.split('/').try_fold(self.document, |current, part| current.get(part))
        });
        found.unwrap_or(schema)
    }

    /// Returns the subschemas in `allOf`, `items` and `additionalProperties`.
    fn subschemas(schema: &'d Value) -> impl Iterator<Item = &'d Value> {
        let all = schema.get("allOf").and_then(Value::as_array).into_iter().flatten();
        let more = schema.get("additionalProperties").filter(|more| more.is_object());
        all.chain(schema.get("items")).chain(more)
    }

    fn find_field_schema(&self, schema: &'d Value, name: &str) -> Option<&'d Value> {
        let schema = self.resolve_schema_ref(schema);
        let own = schema.get("properties").and_then(|all| all.get(name));
        own.or_else(|| {
            Self::subschemas(schema).find_map(|inner| self.find_field_schema(inner, name))
        })
    }

    fn description(&self, schema: &'d Value) -> String {
        let schema = self.resolve_schema_ref(schema);
        let own = match meta::text(schema, &["description"]) {
            "" => String::new(),
            text => format!("{text}\n"),
        };
        Self::subschemas(schema).fold(own, |text, inner| text + &self.description(inner))
    }

    fn schema_type_name(&self, schema: &'d Value) -> String {
        let named = |schema: &Value| match meta::text(schema, &["type"]) {
            "" | "object" => "Object".to_owned(),
            name => name.to_owned(),
        };

        if let Some(items) = schema.get("items") {
            return format!("[]{}", self.schema_type_name(items));
        }
        if let Some(more) = schema.get("additionalProperties").filter(|more| more.is_object()) {
            return format!("map[string]{}", self.schema_type_name(more));
        }

        let all = schema.get("allOf").and_then(Value::as_array);
        if let Some([only]) = all.map(Vec::as_slice)
            && schema.get("properties").is_none()
        {
            return self.schema_type_name(only);
        }

        match meta::text(schema, &["$ref"]) {
            "" => named(schema),
            path => match meta::text(self.resolve_schema_ref(schema), &["type"]) {
                "" | "object" => path.rsplit(['/', '.']).next().unwrap_or("Object").to_owned(),
                name => name.to_owned(),
            },
        }
    }

    fn write_field_list(
        &self,
        schema: &'d Value,
        level: usize,
        ancestors: &mut HashSet<String>,
        out: &mut String,
    ) {
        let path = meta::text(schema, &["$ref"]).to_owned();
        // Do not expand a type inside itself: recursive schemas would loop forever.
        if !path.is_empty() && !ancestors.insert(path.clone()) {
            return;
        }

        let schema = self.resolve_schema_ref(schema);
        let required = schema.get("required").and_then(Value::as_array);
        let properties = schema.get("properties").and_then(Value::as_object);
        let mut names: Vec<&String> = properties.into_iter().flat_map(|all| all.keys()).collect();
        names.sort();

        for name in names {
            let field = &schema["properties"][name];
            let indent = " ".repeat(level * INDENT);
            *out += &format!("{indent}{name}\t<{}>", self.schema_type_name(field));
            if required.is_some_and(|all| all.iter().any(|item| item == name.as_str())) {
                *out += " -required-";
            }
            *out += &format_enum_summary(field, &indent);
            *out += "\n";

            if self.recursive {
                if level < self.max_depth {
                    self.write_field_list(field, level + 1, ancestors, out);
                }
                continue;
            }
            let description = match meta::text(field, &["description"]) {
                "" => "<no description>",
                description => description,
            };
            let width = COLUMNS - 2 - level * INDENT;
            *out += &indent_lines(&wrap_text(description, width), level * INDENT + 2);
            *out += "\n\n";
        }

        for inner in Self::subschemas(schema) {
            self.write_field_list(inner, level, ancestors, out);
        }
        ancestors.remove(&path);
    }
}

fn enum_values(schema: &Value) -> Vec<String> {
    let values = schema.get("enum").and_then(Value::as_array).into_iter().flatten();
    let shown = values.map(|value| match value.as_str() {
        Some("") => "\"\"".to_owned(),
        Some(text) => text.to_owned(),
        None => value.to_string(),
    });
    shown.collect()
}

fn format_enum_block(schema: &Value) -> String {
    match enum_values(schema) {
        values if values.is_empty() => String::new(),
        values => format!("ENUM:\n    {}", values.join("\n    ")),
    }
}

fn format_enum_summary(schema: &Value, indent: &str) -> String {
    let values = enum_values(schema);
    let more = if values.len() > ENUM_SHOWN { ", ...." } else { "" };
    match values.is_empty() {
        true => String::new(),
        false => {
            let shown = &values[..values.len().min(ENUM_SHOWN)];
            format!("\n{indent}enum: {}{more}", shown.join(", "))
        }
    }
}

/// Wraps lines at word boundaries. Words longer than a line are not split.
fn wrap_text(text: &str, columns: usize) -> String {
    let mut out = Vec::new();
    for line in text.split('\n') {
        let mut current = String::new();
        for arg in line.split_inclusive(' ') {
            let width = current.chars().count() + arg.trim_end().chars().count();
            if !current.is_empty() && width > columns {
                out.push(current.trim_end().to_owned());
                current.clear();
            }
            current += arg;
        }
        out.push(current.trim_end().to_owned());
    }
    out.join("\n")
}

fn indent_lines(text: &str, by: usize) -> String {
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
        let explainer = SchemaRenderer { document: &document, recursive: true, max_depth: 9 };
        let spec = json!({"$ref": "#/components/schemas/x.y.Spec"});
        let spec: &'static Value = Box::leak(Box::new(spec));
        let mut out = String::new();
        explainer.write_field_list(spec, 1, &mut HashSet::new(), &mut out);
        let expected = "  a\t<string> -required-\n  enum: \"\", b\n  many\t<[]Spec>\n  self\t<Spec>\n  \
                        texts\t<map[string]string>\n";
        assert_eq!(out, expected);
        assert!(
            explainer
                .find_field_schema(spec, "many")
                .and_then(|many| explainer.find_field_schema(many, "a"))
                .is_some()
        );
    }

    #[test]
    fn lines_break_between_words() {
        assert_eq!(wrap_text("aa bb cc\nd", 5), "aa bb\ncc\nd");
        assert_eq!(indent_lines("a\nb", 2), "  a\n  b");
    }
}
