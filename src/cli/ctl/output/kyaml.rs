//! `-o kyaml`: YAML with brackets and quoted strings, whose meaning does not depend on indentation.

use crate::object::Value;
use crate::object::schema::encode;

pub(in crate::cli::ctl) fn document(value: &Value) -> String {
    let mut out = "---\n".to_owned();
    write_value(value, 0, &mut out);
    out + "\n"
}

fn start_line(level: usize, out: &mut String) {
    out.push('\n');
    out.extend(std::iter::repeat_n("  ", level));
}

fn write_value(value: &Value, level: usize, out: &mut String) {
    match value {
        Value::Object(map) if !map.is_empty() => {
            out.push('{');
            for (key, value) in map {
                start_line(level + 1, out);
                out.push_str(&format!("{}: ", format_key(key)));
                write_value(value, level + 1, out);
                out.push(',');
            }
            start_line(level, out);
            out.push('}');
        }
        Value::Array(items) => write_list(items, level, out),
        Value::String(text) if text.contains('\n') => write_lines(text, level + 1, out),
        Value::String(text) => out.push_str(&format!("\"{}\"", escape(text))),
        other => out.push_str(&other.to_string()),
    }
}

fn write_list(items: &[Value], level: usize, out: &mut String) {
    out.push('[');

    if items.iter().all(|item| item.is_object() || item.is_array()) {
        for (index, item) in items.iter().enumerate() {
            out.push_str(if index > 0 { ", " } else { "" });
            write_value(item, level, out);
        }
    } else {
        for item in items {
            start_line(level + 1, out);
            write_value(item, level + 1, out);
            out.push(',');
        }
        start_line(level, out);
    }

    out.push(']');
}

/// Writes a string of several lines in double quotes. Each line ends with a backslash, which makes a YAML
/// parser ignore the line break and the next line's indentation.
fn write_lines(text: &str, level: usize, out: &mut String) {
    out.push_str("\"\\");
    for line in text.split_inclusive('\n') {
        start_line(level, out);
        out.push(if line.starts_with([' ', '\t']) { '\\' } else { ' ' });
        out.push_str(&escape(line));
        out.push('\\');
    }

    start_line(level, out);
    out.push('"');
}

fn format_key(key: &str) -> String {
    const INNER: [char; 3] = ['-', '.', '/'];
    let is_word = key.trim_matches(INNER) == key
        && key.chars().all(|it| it.is_alphanumeric() || it == '_' || INNER.contains(&it));

    // The YAML encoder knows which words would be read as numbers or booleans.
    if is_word && encode::yaml(&Value::from(key)).trim_end() == key {
        return key.to_owned();
    }
    format!("\"{}\"", escape(key))
}

fn escape(text: &str) -> String {
    let mut out = String::new();
    for character in text.chars() {
        let is_unprintable = character.is_control()
            || matches!(character, '\u{2028}' | '\u{2029}' | '\u{feff}' | '\u{fffe}' | '\u{ffff}');

        match character {
            '"' | '\\' | '\n' | '\r' => out.extend(character.escape_default()),
            _ if character == '\t' || !is_unprintable => out.push(character),
            _ => out.push_str(&format!("\\u{:04x}", u32::from(character))),
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::object::schema::decode;

    #[test]
    fn the_layout_is_that_of_kubectl() {
        let text = document(&json!({"a": [{"no": "b"}, {}]}));
        assert_eq!(text, "---\n{\n  a: [{\n    \"no\": \"b\",\n  }, {}],\n}\n");
    }

    #[test]
    fn a_yaml_reader_gets_the_same_value() {
        let value =
            json!({"": [1, null, [], "on"], "1e3": "a \n  b\n\n\tc\r\n", "a: b": "\"\\\u{1b}"});
        assert_eq!(decode::yaml_documents(document(&value).as_bytes()).unwrap(), [value]);
    }
}
