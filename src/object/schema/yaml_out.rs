//! Writes YAML in kubectl's style.
//!
//! serde_yaml quotes strings by YAML 1.2 rules. YAML 1.1 parsers such as kubectl's would read an unquoted
//! `yes`, `0644` or timestamp as another type.

use crate::object::Value;

/// A parser does not look further than 1,024 characters for the colon after a key.
const IMPLICIT_KEY_BYTES_MAX: usize = 1000;

/// The strings of several lines that are written as literal blocks. The others get quotes and escapes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Blocks {
    /// Not those with tabs, or with a space at the end of a line.
    AsKubectl,
    /// All that a block preserves, so that a person can edit a file that is indented with tabs.
    WherePossible,
}

/// Serializes one document. List items have the same indentation as their key.
pub(super) fn to_yaml_document(value: &Value, blocks: Blocks) -> String {
    let mut out = String::new();
    match value {
        Value::Object(map) if !map.is_empty() => write_block_collection(value, 0, blocks, &mut out),
        Value::Array(items) if !items.is_empty() => {
            write_block_collection(value, 0, blocks, &mut out)
        }
        scalar => {
            write_inline_value(scalar, 0, blocks, &mut out);
            out.push('\n');
        }
    }
    out
}

/// Writes a non-empty map or list. The caller has already indented the first line.
fn write_block_collection(value: &Value, indent: usize, blocks: Blocks, out: &mut String) {
    let mut first = true;
    let mut begin = |out: &mut String| {
        if !std::mem::take(&mut first) {
            out.extend(std::iter::repeat_n(' ', indent));
        }
    };

    match value {
        Value::Object(map) => {
            for (name, value) in map {
                begin(out);
                write_key(name, indent, out);
                out.push(':');

                match value {
                    Value::Object(map) if !map.is_empty() => {
                        write_nested_block(value, indent + 2, blocks, out)
                    }
                    Value::Array(items) if !items.is_empty() => {
                        write_nested_block(value, indent, blocks, out)
                    }
                    scalar => {
                        out.push(' ');
                        write_inline_value(scalar, indent + 2, blocks, out);
                        out.push('\n');
                    }
                }
            }
        }
        Value::Array(items) => {
            for item in items {
                begin(out);
                out.push_str("- ");
                match item {
                    Value::Object(map) if !map.is_empty() => {
                        write_block_collection(item, indent + 2, blocks, out)
                    }
                    Value::Array(items) if !items.is_empty() => {
                        write_block_collection(item, indent + 2, blocks, out)
                    }
                    scalar => {
                        write_inline_value(scalar, indent + 2, blocks, out);
                        out.push('\n');
                    }
                }
            }
        }
        _ => {}
    }
}

fn write_key(name: &str, indent: usize, out: &mut String) {
    // An escape has at most six bytes, so a short key need not be quoted to be measured.
    if name.len() > IMPLICIT_KEY_BYTES_MAX / 6 && double_quote(name).len() > IMPLICIT_KEY_BYTES_MAX
    {
        out.push_str(&format!("? {}\n{}", double_quote(name), " ".repeat(indent)));
    } else if name.contains('\n') {
        out.push_str(&double_quote(name));
    } else {
        write_string_scalar(name, 0, Blocks::AsKubectl, out);
    }
}

fn write_nested_block(value: &Value, indent: usize, blocks: Blocks, out: &mut String) {
    out.push('\n');
    out.extend(std::iter::repeat_n(' ', indent));
    write_block_collection(value, indent, blocks, out);
}

fn write_inline_value(value: &Value, indent: usize, blocks: Blocks, out: &mut String) {
    match value {
        Value::Object(_) => out.push_str("{}"),
        Value::Array(_) => out.push_str("[]"),
        Value::String(value) => write_string_scalar(value, indent, blocks, out),
        other => out.push_str(&other.to_string()),
    }
}

/// Returns a double-quoted scalar with unprintable characters escaped.
fn double_quote(value: &str) -> String {
    let json = Value::from(value).to_string();
    let mut out = String::with_capacity(json.len());
    for character in json.chars() {
        match is_unprintable(character) {
            true => out.push_str(&format!("\\u{:04x}", character as u32)),
            false => out.push(character),
        }
    }
    out
}

/// Matches control characters, Unicode line separators, the byte order mark and non-characters.
fn is_unprintable(character: char) -> bool {
    character.is_control()
        || matches!(character, '\u{2028}' | '\u{2029}' | '\u{feff}' | '\u{fffe}' | '\u{ffff}')
}

fn write_string_scalar(value: &str, indent: usize, blocks: Blocks, out: &mut String) {
    if value.contains('\n') && fits_literal_block(value, blocks) {
        return write_literal_block(value, indent, out);
    }

    let special = value.chars().any(is_unprintable);
    if special || value.is_empty() || parses_as_non_string(value) {
        out.push_str(&double_quote(value));
    } else if needs_quotes(value) {
        out.push('\'');
        out.push_str(&value.replace('\'', "''"));
        out.push('\'');
    } else {
        out.push_str(value);
    }
}

fn fits_literal_block(value: &str, blocks: Blocks) -> bool {
    let has_hidden_space = value.contains('\t') || value.contains(" \n");

    !value.starts_with([' ', '\n', '\t'])
        && value.chars().all(|c| !is_unprintable(c) || matches!(c, '\n' | '\t'))
        && (blocks == Blocks::WherePossible || !has_hidden_space)
}

fn write_literal_block(value: &str, indent: usize, out: &mut String) {
    let body = value.strip_suffix('\n');
    out.push_str(match body {
        None => "|-",
        Some(body) if body.ends_with('\n') => "|+",
        Some(_) => "|",
    });

    for line in body.unwrap_or(value).split('\n') {
        out.push('\n');
        if !line.is_empty() {
            out.extend(std::iter::repeat_n(' ', indent.max(2)));
            out.push_str(line);
        }
    }
}

/// Returns whether a plain scalar would be parsed as YAML syntax.
fn needs_quotes(value: &str) -> bool {
    const INDICATORS: &str = "?:,[]{}#&*!|>'\"%@`=";
    value.starts_with(|first: char| INDICATORS.contains(first))
        || value == "-"
        || value.starts_with("- ")
        || value.starts_with("-\t")
        || value.starts_with("---")
        || value.starts_with([' ', '\t'])
        || value.ends_with([' ', '\t', ':'])
        || value.contains(": ")
        || value.contains(":\t")
        || value.contains(" #")
        || value.contains("\t#")
        || value.starts_with("...")
}

/// Returns whether YAML 1.1 or 1.2 would read the string as a number, boolean, null, timestamp or merge
/// key.
fn parses_as_non_string(value: &str) -> bool {
    const WORDS: [&str; 14] = [
        "null", "~", "true", "false", "yes", "no", "on", "off", "y", "n", "<<", ".inf", "-.inf",
        ".nan",
    ];
    if WORDS.iter().any(|word| value.eq_ignore_ascii_case(word)) {
        return true;
    }

    // YAML 1.1 ignores each underscore of a number but a leading one.
    let rest = value.trim_start_matches(['+', '-', '_']);
    if value.starts_with('_')
        || !rest.starts_with(|first: char| first.is_ascii_digit() || first == '.')
    {
        return false;
    }

    let plain = rest.replace('_', "");
    let has_radix = plain.len() > 2
        && plain.starts_with('0')
        && plain[1..].starts_with(['x', 'X', 'o', 'O', 'b', 'B'])
        && plain[2..].bytes().all(|byte| byte.is_ascii_hexdigit());
    let sexagesimal = plain.contains(':')
        && plain.bytes().all(|byte| byte.is_ascii_digit() || matches!(byte, b':' | b'.'));
    let bytes = value.as_bytes();
    let date = bytes.len() >= 8 && bytes[..4].iter().all(u8::is_ascii_digit) && bytes[4] == b'-';

    plain.eq_ignore_ascii_case(".inf")
        || plain.parse::<f64>().is_ok()
        || has_radix
        || sexagesimal
        || date
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::object::schema::decode::yaml_documents;
    use serde_json::json;

    #[test]
    fn output_matches_kubectl() {
        let value = json!({"apiVersion": "v1", "data": {"a": "one\ntwo\n", "b": "x: y", "c": "yes",
                "d": "", "e": "0644", "f": "10Gi", "g": "it's", "h": "--flag=1", "i": "a\n\n\nb"},
            "items": [], "list": [{"args": ["-c", "sleep 1"], "n": 1}, [[1], {}]],
            "time": "2026-01-01T00:00:00Z", "zero": null});
        let text = "\
apiVersion: v1
data:
  a: |
    one
    two
  b: 'x: y'
  c: \"yes\"
  d: \"\"
  e: \"0644\"
  f: 10Gi
  g: it's
  h: --flag=1
  i: |-
    a


    b
items: []
list:
- args:
  - -c
  - sleep 1
  \"n\": 1
- - - 1
  - {}
time: \"2026-01-01T00:00:00Z\"
zero: null
";
        assert_eq!(to_yaml_document(&value, Blocks::AsKubectl), text);
    }

    proptest::proptest! {
        #[test]
        fn any_string_round_trips(
            any: String,
            special in "[-+0-9a-fxobynesNU.:_ #'\"\\[\\]{}&*!|>%@`=,~?\n\t<]{0,12}",
        ) {
            // serde_yaml does not distinguish a quoted `<<` from a merge key.
            for text in [any, special].into_iter().filter(|text| text != "<<") {
                let value = json!({text.as_str(): [text.as_str(), [text.as_str()]], "k": text});
                let written = to_yaml_document(&value, Blocks::AsKubectl);
                let read = yaml_documents(written.as_bytes());
                proptest::prop_assert_eq!(read, Ok(vec![value]), "{}", written);
            }
        }
    }
}
