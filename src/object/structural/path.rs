//! Field paths in validation errors, and the JSON paths that a CRD uses to refer to a field.

use std::fmt;

use crate::object::Value;

/// The field path of a value, as a linked list on the stack. It is formatted only when an error needs it.
pub(super) enum Path<'a> {
    Root,
    Field(&'a Path<'a>, &'a str),
    Key(&'a Path<'a>, &'a str),
    Index(&'a Path<'a>, usize),
}

/// The field path that upstream reports for a validation error about the whole object.
pub(crate) const ROOT_FIELD: &str = "<nil>";

impl Path<'_> {
    /// Formats the path for the `field` of a validation error.
    pub(super) fn to_field_path(&self) -> String {
        if matches!(self, Self::Root) { ROOT_FIELD.to_owned() } else { self.to_string() }
    }
}

impl fmt::Display for Path<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Root => Ok(()),
            Self::Field(Self::Root, name) => out.write_str(name),
            Self::Field(parent, name) => write!(out, "{parent}.{name}"),
            Self::Key(parent, key) => write!(out, "{parent}[{key}]"),
            Self::Index(parent, index) => write!(out, "{parent}[{index}]"),
        }
    }
}

/// Resolves a JSON path such as `.spec.labels['a.b']` in a CRD schema. Returns the field path for
/// validation errors, and the field's schema.
pub(crate) fn resolve_in_schema<'a>(
    mut path: &str,
    mut schema: &'a Value,
) -> Result<(String, &'a Value), &'static str> {
    let mut shown = String::new();
    while !path.is_empty() {
        let name;
        (name, path) = next_segment(path)?;
        if let Some(property) = schema["properties"].get(&name) {
            if !shown.is_empty() {
                shown.push('.');
            }
            shown.push_str(&name);
            schema = property;
        } else if schema["additionalProperties"].is_object() {
            shown.extend(["[", name.as_str(), "]"]);
            schema = &schema["additionalProperties"];
        } else {
            return Err("does not refer to a valid field");
        }
    }
    Ok((shown, schema))
}

fn next_segment(path: &str) -> Result<(String, &str), &'static str> {
    if let Some(rest) = path.strip_prefix('.') {
        let (name, rest) = rest.split_at(rest.find(['.', '[', ']']).unwrap_or(rest.len()));
        return if name.is_empty() {
            Err("expected a field name")
        } else {
            Ok((name.into(), rest))
        };
    }

    let mut characters = path.strip_prefix("['").ok_or("expected [ or .")?.chars();
    let mut name = String::new();
    loop {
        match characters.next().ok_or("unexpected end of JSON path")? {
            '\\' => name.extend(characters.next()),
            '\'' => return Ok((name, characters.as_str().strip_prefix(']').ok_or("expected ]")?)),
            other => name.push(other),
        }
    }
}
