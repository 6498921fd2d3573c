//! Parses and evaluates label and field selectors.
//!
//! Query strings and `LabelSelector` objects share one type, so that lists, watches, controllers and
//! Services agree on what matches (apimachinery `labels/selector.go`, `fields/selector.go`).

use std::collections::BTreeSet;

use super::{Map, Value};

/// The reason that a selector in a query string is malformed.
#[derive(Debug, thiserror::Error)]
enum ParseError {
    #[error("unable to parse requirement: found {0:?}, expected: ')'")]
    UnclosedList(String),
    #[error("unable to parse requirement: found '{0}' expected: '('")]
    WordBeforeList(String),
    #[error("unable to parse requirement: found '{0}', expected: in, notin, =, ==, !=, gt, lt")]
    UnknownOperator(String),
    #[error(
        "unable to parse requirement: values[0]: Invalid value: {0:?}: for 'Gt', 'Lt' operators, \
         the value must be an integer"
    )]
    NotAnInteger(String),
    #[error(
        "key: Invalid value: {0:?}: name part must consist of alphanumeric characters, '-', '_' \
         or '.', and must start and end with an alphanumeric character (e.g. 'MyName',  or \
         'my.name',  or '123-abc', regex used for validation is \
         '([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9]')"
    )]
    InvalidKey(String),
    #[error(
        "values[0][{key}]: Invalid value: {value:?}: a valid label must be an empty string or \
         consist of alphanumeric characters, '-', '_' or '.', and must start and end with an \
         alphanumeric character (e.g. 'MyValue',  or 'my_value',  or '12345', regex used for \
         validation is '(([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9])?')"
    )]
    InvalidValue { key: String, value: String },
    #[error("invalid field selector: invalid escape sequence: \\{0}")]
    InvalidEscape(String),
    #[error("invalid field selector: unescaped character in value: 61")]
    UnescapedEquals,
}

/// The operator of a label selector requirement.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Operator {
    /// The label has one of the given values.
    In,
    /// The label is missing or has none of the given values.
    NotIn,
    /// The label is present.
    Exists,
    /// The label is absent.
    DoesNotExist,
    /// The label is an integer greater than the given one.
    GreaterThan,
    /// The label is an integer less than the given one.
    LessThan,
}

/// One condition on one label.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Requirement {
    /// The label's key.
    pub key: String,
    /// How the label is compared with `values`.
    pub operator: Operator,
    /// The operands; empty for `Exists` and `DoesNotExist`.
    pub values: BTreeSet<String>,
}

impl Requirement {
    /// Returns whether the labels, looked up through `get`, satisfy the requirement.
    pub fn matches<'a>(&self, get: impl Fn(&str) -> Option<&'a str>) -> bool {
        let value = get(&self.key);
        match self.operator {
            Operator::In => value.is_some_and(|value| self.values.contains(value)),
            Operator::NotIn => value.is_none_or(|value| !self.values.contains(value)),
            Operator::Exists => value.is_some(),
            Operator::DoesNotExist => value.is_none(),
            Operator::GreaterThan => {
                self.compare_as_integers(value, |actual, operand| actual > operand)
            }
            Operator::LessThan => {
                self.compare_as_integers(value, |actual, operand| actual < operand)
            }
        }
    }

    fn compare_as_integers(
        &self,
        value: Option<&str>,
        predicate: impl Fn(i64, i64) -> bool,
    ) -> bool {
        let operand = self.values.first().and_then(|text| text.parse().ok());
        let actual = value.and_then(|text| text.parse().ok());
        matches!((actual, operand), (Some(actual), Some(operand)) if predicate(actual, operand))
    }
}

/// A label selector: a conjunction of requirements. An empty selector matches everything.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Selector {
    /// The requirements, which must all be satisfied.
    pub requirements: Vec<Requirement>,
    /// Whether the selector matches no object (a `nil` LabelSelector).
    pub nothing: bool,
}

impl Selector {
    /// Returns a selector that matches every object.
    pub fn everything() -> Self {
        Self::default()
    }

    /// Returns a selector that matches no object.
    pub(crate) fn nothing() -> Self {
        Self { requirements: Vec::new(), nothing: true }
    }

    /// Returns whether the selector matches every object.
    pub(crate) fn is_everything(&self) -> bool {
        !self.nothing && self.requirements.is_empty()
    }

    /// Builds an equality selector from key-value pairs, as in a Service or ReplicationController.
    pub(crate) fn from_pairs<K: AsRef<str>, V: AsRef<str>>(
        pairs: impl IntoIterator<Item = (K, V)>,
    ) -> Self {
        let requirements = pairs
            .into_iter()
            .map(|(key, value)| Requirement {
                key: key.as_ref().to_owned(),
                operator: Operator::In,
                values: BTreeSet::from([value.as_ref().to_owned()]),
            })
            .collect();
        Self { requirements, nothing: false }
    }

    /// Converts a `metav1.LabelSelector`. Null matches nothing, and an empty selector matches everything.
    pub(crate) fn from_label_selector(selector: &Value) -> Result<Self, String> {
        if selector.is_null() {
            return Ok(Self::nothing());
        }

        let mut result = Self::everything();
        if let Some(labels) = selector.get("matchLabels").and_then(Value::as_object) {
            let pairs = labels.iter().filter_map(|(key, value)| Some((key, value.as_str()?)));
            result = Self::from_pairs(pairs);
        }

        let expressions = selector.get("matchExpressions").and_then(Value::as_array);
        for expression in expressions.into_iter().flatten() {
            let key = expression.get("key").and_then(Value::as_str).unwrap_or("");
            let values: BTreeSet<String> = expression
                .get("values")
                .and_then(Value::as_array)
                .into_iter()
                .flatten()
                .filter_map(|value| value.as_str().map(str::to_owned))
                .collect();
            let operator = match expression.get("operator").and_then(Value::as_str).unwrap_or("") {
                "In" => Operator::In,
                "NotIn" => Operator::NotIn,
                "Exists" => Operator::Exists,
                "DoesNotExist" => Operator::DoesNotExist,
                other => return Err(format!("{other:?} is not a valid label selector operator")),
            };
            result.requirements.push(Requirement { key: key.to_owned(), operator, values });
        }
        Ok(result)
    }

    /// Parses a `labelSelector` query: `a=b,c!=d,e in (f,g),!h,i,j>1`.
    pub fn parse(text: &str) -> Result<Self, String> {
        let mut requirements = Vec::new();
        for part in split_outside_parentheses(text) {
            let part = part.trim();
            if part.is_empty() {
                if text.trim().is_empty() {
                    continue;
                }
                return Err("found ',', expected: identifier".to_owned());
            }
            requirements.push(parse_requirement(part).map_err(|error| error.to_string())?);
        }

        requirements.sort_by(|a: &Requirement, b| a.key.cmp(&b.key));
        Ok(Self { requirements, nothing: false })
    }

    /// Returns whether the selector matches an object's labels, which `get` looks up by key.
    pub(crate) fn matches_by<'a>(&self, get: impl Fn(&str) -> Option<&'a str>) -> bool {
        !self.nothing && self.requirements.iter().all(|term| term.matches(&get))
    }

    /// Whether the selector matches a `metadata.labels` map.
    pub fn matches(&self, labels: Option<&Map>) -> bool {
        self.matches_by(|key| labels?.get(key)?.as_str())
    }

    /// Whether the selector matches the labels of a typed object.
    pub(crate) fn matches_labels(
        &self,
        labels: Option<&std::collections::BTreeMap<String, String>>,
    ) -> bool {
        self.matches_by(|key| labels?.get(key).map(String::as_str))
    }
}

impl std::fmt::Display for Selector {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        for (at, term) in self.requirements.iter().enumerate() {
            if at > 0 {
                out.write_str(",")?;
            }

            let key = &term.key;
            let values = term.values.iter().map(String::as_str).collect::<Vec<_>>().join(",");
            match term.operator {
                Operator::In if term.values.len() == 1 => write!(out, "{key}={values}")?,
                Operator::In => write!(out, "{key} in ({values})")?,
                Operator::NotIn if term.values.len() == 1 => write!(out, "{key}!={values}")?,
                Operator::NotIn => write!(out, "{key} notin ({values})")?,
                Operator::Exists => write!(out, "{key}")?,
                Operator::DoesNotExist => write!(out, "!{key}")?,
                Operator::GreaterThan => write!(out, "{key}>{values}")?,
                Operator::LessThan => write!(out, "{key}<{values}")?,
            }
        }
        Ok(())
    }
}

fn split_outside_parentheses(text: &str) -> Vec<&str> {
    let mut parts = Vec::new();
    let mut depth = 0_usize;
    let mut start = 0;
    for (at, character) in text.char_indices() {
        match character {
            '(' => depth += 1,
            ')' => depth = depth.saturating_sub(1),
            ',' if depth == 0 => {
                parts.push(&text[start..at]);
                start = at + 1;
            }
            _ => {}
        }
    }
    parts.push(&text[start..]);
    parts
}

fn parse_requirement(part: &str) -> Result<Requirement, ParseError> {
    if let Some(key) = part.strip_prefix('!') {
        return checked_requirement(key, Operator::DoesNotExist, BTreeSet::new());
    }

    if let Some((head, list)) = part.split_once('(') {
        let list =
            list.strip_suffix(')').ok_or_else(|| ParseError::UnclosedList(part.to_owned()))?;
        let values = list.split(',').map(|value| value.trim().to_owned()).collect();

        let mut words = head.split_whitespace();
        let key = words.next().unwrap_or("");
        let operator = words.next().unwrap_or("");
        if let Some(extra) = words.next() {
            return Err(ParseError::WordBeforeList(extra.to_owned()));
        }
        return match operator {
            "in" => checked_requirement(key, Operator::In, values),
            "notin" => checked_requirement(key, Operator::NotIn, values),
            other => Err(ParseError::UnknownOperator(other.to_owned())),
        };
    }

    // The operators of two characters come first, because they contain `=`.
    for (symbol, operator) in [
        ("!=", Operator::NotIn),
        ("==", Operator::In),
        ("=", Operator::In),
        (">", Operator::GreaterThan),
        ("<", Operator::LessThan),
    ] {
        if let Some((key, value)) = part.split_once(symbol) {
            if matches!(symbol, ">" | "<") && value.trim().parse::<i64>().is_err() {
                return Err(ParseError::NotAnInteger(value.to_owned()));
            }
            return checked_requirement(key, operator, BTreeSet::from([value.trim().to_owned()]));
        }
    }

    if let Some(second) = part.split_whitespace().nth(1) {
        return Err(ParseError::UnknownOperator(second.to_owned()));
    }
    checked_requirement(part, Operator::Exists, BTreeSet::new())
}

/// Builds a requirement whose key and values are valid for a label.
fn checked_requirement(
    key: &str,
    operator: Operator,
    values: BTreeSet<String>,
) -> Result<Requirement, ParseError> {
    let key = key.trim().to_owned();
    if !is_qualified_name(&key) {
        return Err(ParseError::InvalidKey(key));
    }
    if let Some(value) = values.iter().find(|value| !is_label_value(value)) {
        return Err(ParseError::InvalidValue { key, value: value.clone() });
    }

    Ok(Requirement { key, operator, values })
}

fn name_part_is_valid(text: &str, max: usize) -> bool {
    let bytes = text.as_bytes();
    let edge = |byte: Option<&u8>| byte.is_some_and(u8::is_ascii_alphanumeric);
    text.len() <= max
        && edge(bytes.first())
        && edge(bytes.last())
        && bytes.iter().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(byte))
}

/// Returns whether `key` is a valid label key: `[prefix/]name`.
pub(crate) fn is_qualified_name(key: &str) -> bool {
    match key.split_once('/') {
        None => name_part_is_valid(key, 63),
        Some((prefix, name)) => is_dns_subdomain(prefix) && name_part_is_valid(name, 63),
    }
}

/// Returns whether `value` is a valid label value.
pub(crate) fn is_label_value(value: &str) -> bool {
    value.is_empty() || name_part_is_valid(value, 63)
}

/// Returns whether `text` is an RFC 1123 subdomain of at most 253 bytes.
pub(crate) fn is_dns_subdomain(text: &str) -> bool {
    text.len() <= 253 && text.split('.').all(is_dns_part)
}

/// Returns whether `text` is an RFC 1123 label of at most 63 bytes.
pub(crate) fn is_dns_label(text: &str) -> bool {
    text.len() <= 63 && is_dns_part(text)
}

fn is_dns_part(label: &str) -> bool {
    let bytes = label.as_bytes();
    let alnum = |byte: &u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
    bytes.first().is_some_and(alnum)
        && bytes.last().is_some_and(alnum)
        && bytes.iter().all(|byte| alnum(byte) || *byte == b'-')
}

/// One requirement of a field selector.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FieldRequirement {
    /// The field path, such as "spec.nodeName".
    pub field: String,
    /// The value to compare with.
    pub value: String,
    /// Whether the operator is `!=`.
    pub negated: bool,
}

/// Parses a `fieldSelector` query: `a=b,c!=d`, with `\` escapes.
pub fn parse_fields(text: &str) -> Result<Vec<FieldRequirement>, String> {
    let mut requirements = Vec::new();
    for part in split_on_unescaped_commas(text) {
        if part.is_empty() {
            continue;
        }

        let found = ["!=", "==", "="]
            .iter()
            .filter_map(|symbol| part.find(symbol).map(|at| (at, *symbol)))
            .min_by_key(|(at, symbol)| (*at, usize::MAX - symbol.len()));
        let Some((at, symbol)) = found else {
            return Err(format!("invalid selector: '{text}'; can't understand '{part}'"));
        };

        requirements.push(FieldRequirement {
            field: part[..at].to_owned(),
            value: unescape(&part[at + symbol.len()..]).map_err(|error| error.to_string())?,
            negated: symbol == "!=",
        });
    }
    Ok(requirements)
}

fn split_on_unescaped_commas(text: &str) -> Vec<&str> {
    let mut parts = Vec::new();
    let mut start = 0;
    let mut escaped = false;
    for (at, character) in text.char_indices() {
        match character {
            _ if escaped => escaped = false,
            '\\' => escaped = true,
            ',' => {
                parts.push(&text[start..at]);
                start = at + 1;
            }
            _ => {}
        }
    }
    parts.push(&text[start..]);
    parts
}

fn unescape(text: &str) -> Result<String, ParseError> {
    let mut result = String::with_capacity(text.len());
    let mut characters = text.chars();
    while let Some(character) = characters.next() {
        match character {
            '\\' => match characters.next() {
                Some(escaped @ ('\\' | ',' | '=')) => result.push(escaped),
                other => return Err(ParseError::InvalidEscape(String::from_iter(other))),
            },
            '=' => return Err(ParseError::UnescapedEquals),
            other => result.push(other),
        }
    }
    Ok(result)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn matches(selector: &str, labels: Value) -> bool {
        Selector::parse(selector).unwrap().matches(labels.as_object())
    }

    #[test]
    fn selector_strings_match_like_upstream() {
        assert!(matches("a=b,c!=d", json!({"a": "b"})));
        assert!(!matches("a=b,c!=d", json!({"a": "b", "c": "d"})));
        assert!(matches("a in (x, y),!z", json!({"a": "y"})));
        assert!(!matches("a notin (x,y)", json!({"a": "y"})));
        assert!(matches("a notin (x,y)", json!({})));
        assert!(matches("n>3,n<5", json!({"n": "4"})));
        assert!(matches("", json!({})));
        assert!(matches("a=", json!({"a": ""})));
        for wrong in ["a b", "a in x", "a in (x", "a=b,,c=d", "-a=b", "a=b c", "a in b (c)", "a>b"]
        {
            assert!(Selector::parse(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn label_selectors_null_and_empty_differ() {
        let everything = Selector::from_label_selector(&json!({})).unwrap();
        assert!(everything.matches(None));
        let nothing = Selector::from_label_selector(&Value::Null).unwrap();
        assert!(!nothing.matches(None));
        let both = json!({"matchLabels": {"a": "b"},
            "matchExpressions": [{"key": "c", "operator": "Exists"}]});
        let both = Selector::from_label_selector(&both).unwrap();
        assert!(both.matches(json!({"a": "b", "c": ""}).as_object()));
        assert_eq!(both.to_string(), "a=b,c");
    }

    #[test]
    fn field_selectors() {
        let parsed = parse_fields("spec.nodeName=a,status.phase!=Running,x==y\\,z").unwrap();
        assert_eq!(parsed.len(), 3);
        assert!(parsed[1].negated);
        assert_eq!(parsed[2].value, "y,z");
        assert!(parse_fields("nonsense").is_err());
    }
}
