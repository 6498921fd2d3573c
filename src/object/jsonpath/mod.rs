//! The Kubernetes dialect of JSONPath: templates of text and paths, `{range …}{end}`, filters and slices.
//!
//! `-o jsonpath`, custom columns and CRD printer columns use this template syntax, which general JSONPath
//! libraries reject or interpret differently.

mod error;

use std::cell::{Cell, OnceCell};

use self::error::{EvalError, ParseError};
use super::Value;

/// Maximum nesting depth of `{range}` blocks.
const RANGE_DEPTH_MAX: usize = 32;
/// An evaluation may visit this many values, plus [`VISITS_PER_VALUE`] for each value in the document.
/// Unions, ranges and `..` multiply results, so a short path could otherwise exhaust memory.
const VISITS_MIN: usize = 10_000;
const VISITS_PER_VALUE: usize = 32;

/// Limits the number of values that one JSONPath evaluation visits.
struct VisitBudget<'v> {
    root: &'v Value,
    spent: Cell<usize>,
    /// The visit limit for this document, computed only if an evaluation exceeds [`VISITS_MIN`].
    limit: OnceCell<usize>,
}

impl<'v> VisitBudget<'v> {
    fn new(root: &'v Value) -> Self {
        Self { root, spent: Cell::new(0), limit: OnceCell::new() }
    }

    fn spend(&self, visits: usize) -> Result<(), EvalError> {
        let spent = self.spent.get() + visits;
        self.spent.set(spent);

        let limit = || VISITS_MIN + VISITS_PER_VALUE * count_json_values(self.root);
        if spent > VISITS_MIN && spent > *self.limit.get_or_init(limit) {
            return Err(EvalError::TooManyVisits);
        }
        Ok(())
    }
}

fn count_json_values(value: &Value) -> usize {
    1 + children(value).into_iter().map(count_json_values).sum::<usize>()
}

/// A parsed JSONPath template: literal text, paths in braces, and `{range}` blocks.
#[derive(Clone, Debug, PartialEq)]
pub struct Template {
    parts: Vec<TemplatePart>,
}

#[derive(Clone, Debug, PartialEq)]
enum TemplatePart {
    Text(String),
    Path(Vec<PathStep>),
    /// A `{range}` block, whose body is rendered once for each value that its path selects.
    Range(Vec<PathStep>, Vec<TemplatePart>),
}

#[derive(Clone, Debug, PartialEq)]
enum PathStep {
    Field(String),
    All,
    /// Recursive descent (`..`).
    Recursive,
    /// `[start:end:step]`; the end is exclusive.
    Slice(Option<i64>, Option<i64>, Option<i64>),
    Index(i64),
    Union(Vec<Vec<PathStep>>),
    Filter(Vec<PathStep>, Option<(FilterOperator, Vec<PathStep>)>),
    Literal(Value),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FilterOperator {
    Equal,
    NotEqual,
    Less,
    LessOrEqual,
    Greater,
    GreaterOrEqual,
}

/// Parses a single path in any of the forms that kubectl accepts: `x.y`, `.x.y` or `{.x.y}`.
pub fn relaxed(text: &str) -> Result<Template, String> {
    let bare = text.strip_prefix('{').and_then(|rest| rest.strip_suffix('}')).unwrap_or(text);
    if bare.is_empty() || bare.contains(['{', '}']) {
        return Err(ParseError::NotAPath.to_string());
    }

    let dot = if bare.starts_with(['.', '[', '$']) { "" } else { "." };
    Template::parse(&format!("{{{dot}{bare}}}"))
}

impl Template {
    /// Parses a template such as `{.metadata.name}`.
    pub fn parse(text: &str) -> Result<Self, String> {
        let mut parser = Parser { text, at: 0 };
        let parts = parser.parse_template_parts(0).map_err(|error| error.to_string())?;
        Ok(Self { parts })
    }

    /// Renders the template for `root`. Missing fields print nothing.
    pub fn print(&self, root: &Value) -> Result<String, String> {
        let mut out = String::new();
        render_template_parts(&self.parts, root, &mut out, &VisitBudget::new(root))
            .map_err(|error| error.to_string())?;
        Ok(out)
    }

    /// Returns all values that the template's paths select.
    pub fn find<'v>(&'v self, root: &'v Value) -> Result<Vec<&'v Value>, String> {
        let mut found = Vec::new();
        let budget = VisitBudget::new(root);
        for part in &self.parts {
            if let TemplatePart::Path(steps) | TemplatePart::Range(steps, _) = part {
                let values = evaluate_path_steps(steps, vec![root], &budget);
                found.extend(values.map_err(|error| error.to_string())?);
            }
        }
        Ok(found)
    }
}

fn render_template_parts(
    parts: &[TemplatePart],
    at: &Value,
    out: &mut String,
    budget: &VisitBudget,
) -> Result<(), EvalError> {
    for part in parts {
        match part {
            TemplatePart::Text(text) => out.push_str(text),
            TemplatePart::Path(steps) => {
                let found = evaluate_path_steps(steps, vec![at], budget)?.into_iter().map(to_text);
                out.push_str(&found.collect::<Vec<_>>().join(" "));
            }
            TemplatePart::Range(steps, inner) => {
                for item in evaluate_path_steps(steps, vec![at], budget)? {
                    render_template_parts(inner, item, out, budget)?;
                }
            }
        }
    }
    Ok(())
}

/// Formats a value for output: strings without quotes, everything else as JSON.
pub fn to_text(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

fn children(value: &Value) -> Vec<&Value> {
    match value {
        Value::Array(list) => list.iter().collect(),
        Value::Object(map) => map.values().collect(),
        _ => Vec::new(),
    }
}

fn collect_descendants<'v>(value: &'v Value, found: &mut Vec<&'v Value>) {
    let nested = children(value);
    if !nested.is_empty() {
        found.push(value);
        nested.into_iter().for_each(|item| collect_descendants(item, found));
    }
}

fn evaluate_path_steps<'v>(
    steps: &'v [PathStep],
    from: Vec<&'v Value>,
    budget: &VisitBudget,
) -> Result<Vec<&'v Value>, EvalError> {
    let mut current = from;
    for step in steps {
        for value in &current {
            budget.spend(match step {
                PathStep::Recursive => count_json_values(value),
                PathStep::All | PathStep::Slice(..) | PathStep::Filter(..) => {
                    1 + children(value).len()
                }
                _ => 1,
            })?;
        }

        let mut next = Vec::new();
        match step {
            PathStep::Field(name) => {
                next.extend(current.iter().filter_map(|value| value.get(name)))
            }
            PathStep::All => next.extend(current.iter().flat_map(|value| children(value))),
            PathStep::Recursive => {
                current.iter().for_each(|value| collect_descendants(value, &mut next))
            }
            PathStep::Literal(value) => next.push(value),
            PathStep::Union(alternatives) => {
                for alternative in alternatives {
                    next.extend(evaluate_path_steps(alternative, current.clone(), budget)?);
                }
            }
            PathStep::Index(_) | PathStep::Slice(..) => {
                for value in current.iter().filter(|value| !value.is_null()) {
                    next.extend(select_array_slice(step, require_array(value)?)?);
                }
            }
            PathStep::Filter(left, right) => {
                for value in current.iter().filter(|value| !value.is_null()) {
                    for item in require_array(value)? {
                        if matches_filter(item, left, right.as_ref(), budget)? {
                            next.push(item);
                        }
                    }
                }
            }
        }
        current = next;
    }
    Ok(current)
}

fn require_array(value: &Value) -> Result<&[Value], EvalError> {
    let list = value.as_array().map(Vec::as_slice);
    list.ok_or_else(|| EvalError::NotAnArray(to_text(value)))
}

fn select_array_slice<'v>(step: &PathStep, list: &'v [Value]) -> Result<Vec<&'v Value>, EvalError> {
    let length = i64::try_from(list.len()).unwrap_or(i64::MAX);
    let resolve_index = |at: i64| if at < 0 { at + length } else { at };
    let (from, to, by) = match step {
        PathStep::Index(at) => (
            resolve_index(*at),
            resolve_index(*at).checked_add(1).ok_or(EvalError::IndexTooLarge)?,
            1,
        ),
        PathStep::Slice(from, to, by) => {
            (resolve_index(from.unwrap_or(0)), resolve_index(to.unwrap_or(length)), by.unwrap_or(1))
        }
        _ => return Ok(Vec::new()),
    };
    if from == to {
        return Ok(Vec::new());
    }

    if !(0..length).contains(&from) {
        return Err(EvalError::OutOfBounds { index: from, length });
    }
    if !(0..=length).contains(&to) {
        return Err(EvalError::OutOfBounds { index: to.saturating_sub(1), length });
    }
    if from > to {
        return Err(EvalError::ReversedSlice { from, to });
    }

    let by = usize::try_from(by).ok().filter(|by| *by > 0).ok_or(EvalError::StepNotPositive)?;
    let to_usize = |at: i64| usize::try_from(at).unwrap_or(0);
    Ok(list[to_usize(from)..to_usize(to)].iter().step_by(by).collect())
}

fn matches_filter(
    item: &Value,
    left: &[PathStep],
    right: Option<&(FilterOperator, Vec<PathStep>)>,
    budget: &VisitBudget,
) -> Result<bool, EvalError> {
    let lefts = evaluate_path_steps(left, vec![item], budget)?;
    let Some((operator, right)) = right else { return Ok(!lefts.is_empty()) };

    let rights = evaluate_path_steps(right, vec![item], budget)?;
    match (lefts.as_slice(), rights.as_slice()) {
        ([], _) | (_, []) => Ok(false),
        ([left], [right]) => compare(*operator, left, right),
        _ => Err(EvalError::SeveralOperands),
    }
}

fn compare(operator: FilterOperator, left: &Value, right: &Value) -> Result<bool, EvalError> {
    use std::cmp::Ordering;

    let order = match (left, right) {
        (Value::String(left), Value::String(right)) => Some(left.cmp(right)),
        (Value::Number(left), Value::Number(right)) => {
            left.as_f64().zip(right.as_f64()).and_then(|(left, right)| left.partial_cmp(&right))
        }
        (Value::Bool(left), Value::Bool(right)) => Some(left.cmp(right)),
        _ => None,
    };
    let order = order.ok_or(EvalError::IncompatibleTypes)?;

    Ok(match operator {
        FilterOperator::Equal => order == Ordering::Equal,
        FilterOperator::NotEqual => order != Ordering::Equal,
        FilterOperator::Less => order == Ordering::Less,
        FilterOperator::LessOrEqual => order != Ordering::Greater,
        FilterOperator::Greater => order == Ordering::Greater,
        FilterOperator::GreaterOrEqual => order != Ordering::Less,
    })
}

struct Parser<'t> {
    text: &'t str,
    at: usize,
}

/// Returns whether an unescaped `character` terminates a field name.
fn ends_name(character: char) -> bool {
    matches!(character, ' ' | '\t' | '\r' | '\n' | '.' | ',' | '[' | ']' | '$' | '@' | '{' | '}')
}

impl<'t> Parser<'t> {
    fn rest(&self) -> &'t str {
        &self.text[self.at..]
    }

    fn consume_prefix(&mut self, text: &str) -> bool {
        let found = self.rest().starts_with(text);
        if found {
            self.at += text.len();
        }
        found
    }

    /// Consumes input up to and including `end`, and returns the text before it.
    fn consume_until(&mut self, end: char, what: &'static str) -> Result<&'t str, ParseError> {
        let rest = self.rest();
        let at = rest.find(end).ok_or(ParseError::Unterminated(what))?;
        self.at += at + end.len_utf8();
        Ok(&rest[..at])
    }

    /// Parses text and `{...}` expressions until the end of input or the `{end}` of a range.
    fn parse_template_parts(&mut self, depth: usize) -> Result<Vec<TemplatePart>, ParseError> {
        if depth > RANGE_DEPTH_MAX {
            return Err(ParseError::RangesTooDeep(RANGE_DEPTH_MAX));
        }

        let mut parts = Vec::new();
        loop {
            let text = self.rest();
            let open = text.find('{').unwrap_or(text.len());
            if open > 0 {
                parts.push(TemplatePart::Text(text[..open].to_owned()));
                self.at += open;
            }
            if !self.consume_prefix("{") {
                // Like kubectl, accept a range without `{end}`.
                return Ok(parts);
            }

            let word = self.rest().trim_start();
            let keyword = |name: &str| {
                word.strip_prefix(name).is_some_and(|rest| rest.starts_with(ends_name))
            };
            if keyword("end") {
                self.consume_until('}', "action")?;
                return match depth > 0 {
                    true => Ok(parts),
                    false => Err(ParseError::EndOutsideRange),
                };
            }

            if keyword("range") {
                self.at = self.text.len() - word.len() + "range".len();
                let steps = self.parse_path_steps()?;
                parts.push(TemplatePart::Range(steps, self.parse_template_parts(depth + 1)?));
            } else {
                parts.push(TemplatePart::Path(self.parse_path_steps()?));
            }
        }
    }

    /// Parses the path steps of a `{...}` expression up to its closing brace.
    fn parse_path_steps(&mut self) -> Result<Vec<PathStep>, ParseError> {
        let mut steps = Vec::new();
        loop {
            let Some(next) = self.rest().chars().next() else {
                return Err(ParseError::UnclosedAction);
            };
            match next {
                '}' => {
                    self.at += 1;
                    return Ok(steps);
                }
                ' ' | '@' | '$' => self.at += 1,
                '.' if self.consume_prefix("..") => {
                    steps.push(PathStep::Recursive);
                    if !self.rest().starts_with(ends_name) {
                        steps.push(self.parse_field_name());
                    }
                }
                '.' => {
                    self.at += 1;
                    // A lone `$.` or `.` selects the current value.
                    if !self.rest().starts_with(ends_name) {
                        steps.push(self.parse_field_name());
                    }
                }
                '[' if self.consume_prefix("[?(") => steps.push(self.parse_filter()?),
                '[' => {
                    self.at += 1;
                    let inside = self.consume_until(']', "array")?;
                    steps.push(parse_bracket_selector(inside)?);
                }
                '"' | '\'' => steps.push(PathStep::Literal(self.parse_quoted_string(next)?.into())),
                _ => steps.push(self.parse_literal()?),
            }
        }
    }

    /// Parses a field name. A backslash escapes the next character.
    fn parse_field_name(&mut self) -> PathStep {
        let mut name = String::new();
        let mut escaped = false;
        for character in self.rest().chars() {
            if !escaped && ends_name(character) {
                break;
            }
            self.at += character.len_utf8();
            escaped = !escaped && character == '\\';
            if !escaped {
                name.push(character);
            }
        }
        if name == "*" { PathStep::All } else { PathStep::Field(name) }
    }

    fn parse_quoted_string(&mut self, quote: char) -> Result<String, ParseError> {
        let mut text = String::new();
        let mut characters = self.rest().char_indices().skip(1);
        while let Some((at, character)) = characters.next() {
            match character {
                '\\' => match characters.next().map(|(_, next)| next) {
                    Some('n') => text.push('\n'),
                    Some('t') => text.push('\t'),
                    Some('r') => text.push('\r'),
                    Some(other) => text.push(other),
                    None => break,
                },
                _ if character == quote => {
                    self.at += at + 1;
                    return Ok(text);
                }
                other => text.push(other),
            }
        }
        Err(ParseError::Unterminated("quoted string"))
    }

    /// Parses a number or boolean literal.
    fn parse_literal(&mut self) -> Result<PathStep, ParseError> {
        let rest = self.rest();
        let number = rest.starts_with(|c: char| c.is_ascii_digit() || matches!(c, '+' | '-'));
        let ends = |c: char| if number { ends_name(c) && c != '.' } else { ends_name(c) };
        let end = rest.find(ends).unwrap_or(rest.len());
        self.at += end;
        let word = &rest[..end];

        let value = match word.trim_start_matches('+') {
            "true" => Value::Bool(true),
            "false" => Value::Bool(false),
            text if number => {
                let parsed = text.parse::<i64>().map(Value::from);
                let parsed = parsed.or_else(|_| text.parse::<f64>().map(Value::from));
                parsed.map_err(|_| ParseError::InvalidNumber(word.to_owned()))?
            }
            _ => return Err(ParseError::UnknownIdentifier(word.to_owned())),
        };
        Ok(PathStep::Literal(value))
    }

    /// Parses the rest of a filter, such as `@.a=="b")]`. Quoted strings may contain brackets.
    fn parse_filter(&mut self) -> Result<PathStep, ParseError> {
        let rest = self.rest();
        let mut quote = None;
        let mut escaped = false;
        let mut end = None;
        for (at, character) in rest.char_indices() {
            match (quote, character) {
                _ if escaped => escaped = false,
                (_, '\\') => escaped = true,
                (None, '"' | '\'') => quote = Some(character),
                (Some(open), _) if character == open => quote = None,
                (None, ')') => {
                    end = Some(at);
                    break;
                }
                _ => {}
            }
        }

        let end = end.ok_or(ParseError::Unterminated("filter"))?;
        self.at += end + 1;
        if !self.consume_prefix("]") {
            return Err(ParseError::UnclosedFilter);
        }

        let text = &rest[..end];
        let Some(at) = text.find(['=', '!', '<', '>']) else {
            return Ok(PathStep::Filter(parse_operand(text)?, None));
        };

        let length = text[at..].find(|c| !matches!(c, '=' | '!' | '<' | '>')).unwrap_or(0);
        let operator = match &text[at..at + length] {
            "==" => FilterOperator::Equal,
            "!=" => FilterOperator::NotEqual,
            "<" => FilterOperator::Less,
            "<=" => FilterOperator::LessOrEqual,
            ">" => FilterOperator::Greater,
            ">=" => FilterOperator::GreaterOrEqual,
            other => return Err(ParseError::UnknownOperator(other.to_owned())),
        };
        let right = parse_operand(&text[at + length..])?;
        Ok(PathStep::Filter(parse_operand(&text[..at])?, Some((operator, right))))
    }
}

/// Parses one side of a filter's comparison.
fn parse_operand(text: &str) -> Result<Vec<PathStep>, ParseError> {
    // The parser of path steps stops at a closing brace.
    let action = format!("{}}}", text.trim());
    Parser { text: &action, at: 0 }.parse_path_steps()
}

/// Parses the contents of square brackets: a wildcard, union, quoted name, index or slice.
fn parse_bracket_selector(text: &str) -> Result<PathStep, ParseError> {
    if text == "*" {
        return Ok(PathStep::All);
    }
    if text.contains(',') {
        let alternatives = text
            .split(',')
            .map(|alternative| Ok(vec![parse_bracket_selector(alternative.trim())?]));
        return Ok(PathStep::Union(alternatives.collect::<Result<_, ParseError>>()?));
    }

    let quoted = |quote| text.strip_prefix(quote).and_then(|rest| rest.strip_suffix(quote));
    if let Some(name) = quoted('\'').or_else(|| quoted('"')) {
        let field = PathStep::Field(name.replace('\\', ""));
        if !name.contains('.') || name.contains('\\') {
            return Ok(field);
        }

        // kubectl reads `['metadata.name']` as a path, while standard JSONPath reads one key.
        let path = name.split('.').map(|part| PathStep::Field(part.to_owned()));
        return Ok(PathStep::Union(vec![vec![field], path.collect()]));
    }

    let invalid = || ParseError::InvalidIndex(text.to_owned());
    let numbers = text.split(':').map(|part| match part {
        "" => Ok(None),
        number => number.parse::<i64>().map(Some).map_err(|_| invalid()),
    });
    match numbers.collect::<Result<Vec<_>, _>>()?.as_slice() {
        [index] => Ok(PathStep::Index(index.unwrap_or(0))),
        [from, to] => Ok(PathStep::Slice(*from, *to, None)),
        [from, to, by] => Ok(PathStep::Slice(*from, *to, *by)),
        _ => Err(invalid()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn render_test_template(template: &str) -> Result<String, String> {
        let list = json!({"kind": "List", "items": [
            {"name": "a", "n": 1, "labels": {"x.y/z": "v"}, "conditions": [
                {"type": "Ready", "status": "True"}, {"type": "Other", "status": "False"}]},
            {"name": "b", "n": 2, "conditions": [{"type": "Ready", "status": "False"}]}]});
        Template::parse(template)?.print(&list)
    }

    #[test]
    fn templates_print_like_kubectl() {
        for (template, expected) in [
            ("{.kind}", "List"),
            ("kind: {$.kind}!", "kind: List!"),
            ("{.items[*].name}", "a b"),
            ("{.items[0].name}{.items[-1:].name}", "ab"),
            ("{.items[-1].name}", "b"),
            ("{.items[*]['name', 'n']}", "a b 1 2"),
            ("{..name}", "a b"),
            ("{range .items[*]}{.name}{\"\\t\"}{.n}{\"\\n\"}{end}", "a\t1\nb\t2\n"),
            (
                "{range .items[*]}[{range .conditions[*]}{.type},{end}]{end}",
                "[Ready,Other,][Ready,]",
            ),
            ("{.items[0].labels.x\\.y/z}", "v"),
            ("{.items[0].labels['x\\.y/z']}", "v"),
            ("{.items[?(@.name==\"b\")].n}", "2"),
            ("{.items[?(@.n>1)].name}", "b"),
            ("{.items[?(@.labels)].name}", "a"),
            ("{.items[*].conditions[?(@.type==\"Ready\")].status}", "True False"),
            ("{.items[0].labels}", "{\"x.y/z\":\"v\"}"),
            ("{.nothing.there}", ""),
        ] {
            assert_eq!(render_test_template(template), Ok(expected.to_owned()), "{template}");
        }
    }

    #[test]
    fn invalid_templates_are_rejected() {
        for invalid in ["{.a", "{end}", "{.items[x]}", "{.items[5]}", "{foo}", "{.kind[0]}", "{'a}"]
        {
            assert!(render_test_template(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn templates_that_would_exhaust_stack_or_memory_are_rejected() {
        assert!(
            render_test_template(&"{range .a}".repeat(100_000))
                .unwrap_err()
                .contains("nest deeper")
        );
        let nested = (0..60).fold(json!(1), |inner, _| json!([inner]));
        for step in ["[0,0]", "..*"] {
            let path = relaxed(&step.repeat(30)).unwrap();
            assert!(path.find(&nested).unwrap_err().contains("too many values"));
        }
    }

    #[test]
    fn relaxed_paths_need_no_braces_or_leading_dot() {
        let object = json!({"metadata": {"name": "n"}});
        for text in ["metadata.name", ".metadata.name", "{.metadata.name}", "{metadata.name}"] {
            let template = relaxed(text).unwrap();
            assert_eq!(template.find(&object).unwrap(), [&json!("n")], "{text}");
        }
        assert!(relaxed("{.a}{.b}").is_err());
    }
}
