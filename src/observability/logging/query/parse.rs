//! Parses queries. Text that is pasted from a log, such as a URL or `main()`, is searched for as it is.

use std::cmp::Ordering;

use super::error::QueryError;
use super::line::{MessageField, ValueTest};
use super::pattern::Pattern;
use super::{Condition, EntryCondition, Expression};
use crate::object::annotations::SERVICE_LABEL;
use crate::observability::logging::entry::Level;
use crate::stdx::budget::{Charge, MIB, Resource};

const QUERY_BYTES_MAX: usize = 4096;
const CONDITIONS_MAX: usize = 64;
const DEPTH_MAX: usize = 16;
/// The limit for all regular expressions of a query. It also bounds the time to compile them.
const REGEX_BYTES_MAX: usize = 8 * MIB;
/// The names that always mean a field of the stream. `json.NAME` selects a field of the message instead.
const STREAM_FIELDS: [&str; 8] =
    ["source", "node", "namespace", "pod", "container", "stream", "restart", "uid"];

type Parsed = Result<Expression<Condition>, QueryError>;

pub(super) fn parse(text: &str) -> Parsed {
    if text.len() > QUERY_BYTES_MAX {
        return Err(QueryError::TooLong { bytes_max: QUERY_BYTES_MAX });
    }
    if text.trim().is_empty() {
        return Ok(Expression::constant(true));
    }

    let regexes =
        Charge::standalone(Resource::Bytes("memory for regular expressions"), REGEX_BYTES_MAX);
    Parser { rest: text, depth: 0, conditions: 0, regexes }.alternatives(None)
}

struct Parser<'a> {
    rest: &'a str,
    /// The number of open parentheses.
    depth: usize,
    conditions: usize,
    regexes: Charge,
}

impl<'a> Parser<'a> {
    /// `field` is the name before the enclosing parentheses, as in `pod:(a OR b)`.
    fn alternatives(&mut self, field: Option<&str>) -> Parsed {
        let mut parts = vec![self.conjunction(field)?];
        while self.take_keyword("OR") {
            parts.push(self.conjunction(field)?);
        }
        Ok(Expression::combine(false, parts))
    }

    fn conjunction(&mut self, field: Option<&str>) -> Parsed {
        let mut parts = vec![self.negation(field)?];
        while !self.is_at_group_end() && self.after_keyword("OR").is_none() {
            self.take_keyword("AND");
            parts.push(self.negation(field)?);
        }
        Ok(Expression::combine(true, parts))
    }

    fn negation(&mut self, field: Option<&str>) -> Parsed {
        let mut is_negated = false;
        while self.take_keyword("NOT") {
            is_negated = !is_negated;
        }

        if self.is_at_group_end() || ["OR", "AND"].iter().any(|it| self.after_keyword(it).is_some())
        {
            return Err(match self.rest {
                "" => QueryError::MissingLastWord,
                rest => QueryError::MissingWord { before: rest.to_owned() },
            });
        }

        // `--flag` and a single dash are text.
        if let Some(rest) = self.rest.strip_prefix('-')
            && rest.starts_with(|next: char| next != '-' && !next.is_whitespace())
        {
            self.rest = rest;
            is_negated = !is_negated;
        }

        let own_field = if field.is_none() { self.take_field_name() } else { None };
        let field = field.or(own_field.as_deref());
        let operand =
            if self.rest.starts_with('(') { self.group(field) } else { self.condition(field) };
        operand.map(|operand| if is_negated { operand.negated() } else { operand })
    }

    fn group(&mut self, field: Option<&str>) -> Parsed {
        self.rest = &self.rest[1..];
        self.depth += 1;
        if self.depth > DEPTH_MAX {
            return Err(QueryError::TooDeep { depth_max: DEPTH_MAX });
        }

        let inner = self.alternatives(field)?;
        self.rest = self.rest.strip_prefix(')').ok_or(QueryError::UnclosedParenthesis)?;
        self.depth -= 1;
        Ok(inner)
    }

    fn condition(&mut self, field: Option<&str>) -> Parsed {
        self.conditions += 1;
        if self.conditions > CONDITIONS_MAX {
            return Err(QueryError::TooManyConditions { conditions_max: CONDITIONS_MAX });
        }

        let pattern = if self.rest.starts_with('"') {
            Pattern::phrase(&self.take_quoted()?)
        } else if let Some(source) = self.take_regex() {
            Pattern::regex(source, &mut self.regexes)?
        } else {
            let word = self.take_word();
            if let Some(name) = field.filter(|_| word.starts_with(['<', '>'])) {
                return field_condition(name, comparison(name, word)?);
            }
            Pattern::with_wildcards(word)
        };

        match field {
            Some(name) => field_condition(name, ValueTest::Pattern(pattern)),
            None => Ok(Expression::Leaf(Condition::Entry(EntryCondition::Text(pattern)))),
        }
    }

    fn is_at_group_end(&mut self) -> bool {
        self.rest = self.rest.trim_start();
        self.rest.is_empty() || (self.depth > 0 && self.rest.starts_with(')'))
    }

    fn after_keyword(&self, keyword: &str) -> Option<&'a str> {
        let rest = self.rest.trim_start().strip_prefix(keyword)?;
        let is_separator = |next: char| next.is_whitespace() || "()".contains(next);
        rest.chars().next().is_none_or(is_separator).then_some(rest)
    }

    fn take_keyword(&mut self, keyword: &str) -> bool {
        self.after_keyword(keyword).map(|rest| self.rest = rest).is_some()
    }

    /// Takes `NAME:` if a value follows. `http://host`, `std::io` and `error:` have no field name.
    fn take_field_name(&mut self) -> Option<String> {
        if self.rest.starts_with("json.\"") {
            return self.take_quoted_member_name();
        }

        let (name, value) = self.rest.split_once(':')?;
        let is_name = name.starts_with(|first: char| first.is_alphabetic() || "_@".contains(first))
            && name.chars().all(|one| one.is_alphanumeric() || "_@.-/".contains(one));
        let has_value =
            value.starts_with(|first: char| !first.is_whitespace() && !":)\\".contains(first));
        (is_name && has_value && !value.starts_with("//")).then(|| {
            self.rest = value;
            name.to_owned()
        })
    }

    /// Takes `json."NAME":`, which names a JSON member with any characters, such as a space.
    fn take_quoted_member_name(&mut self) -> Option<String> {
        let start = self.rest;
        self.rest = &start["json.".len()..];
        let name = self.take_quoted().ok();

        let value = self.rest.strip_prefix(':');
        let value = value.filter(|value| value.starts_with(|first: char| !first.is_whitespace()));
        let (Some(name), Some(value)) = (name, value) else {
            self.rest = start;
            return None;
        };

        self.rest = value;
        Some(format!("json.{name}"))
    }

    fn take_quoted(&mut self) -> Result<String, QueryError> {
        let mut text = String::new();
        let mut characters = self.rest[1..].chars();
        while let Some(character) = characters.next() {
            match character {
                '"' => {
                    self.rest = characters.as_str();
                    return Ok(text);
                }
                '\\' if characters.as_str().starts_with(['"', '\\']) => {
                    text.extend(characters.next())
                }
                _ => text.push(character),
            }
        }
        Err(QueryError::UnclosedQuote)
    }

    /// Takes `/SOURCE/`. A path such as `/api/users` is not a regular expression.
    fn take_regex(&mut self) -> Option<&'a str> {
        let inner = self.rest.strip_prefix('/')?;
        let mut is_escaped = false;
        let end = inner.find(|one: char| {
            let is_end = one == '/' && !is_escaped;
            is_escaped = one == '\\' && !is_escaped;
            is_end
        })?;

        let source = &inner[..end];
        let rest = &inner[end + 1..];
        let is_last = rest.chars().next().is_none_or(|next| next.is_whitespace() || next == ')');
        (is_last && !source.is_empty()).then(|| {
            self.rest = rest;
            source
        })
    }

    /// Takes the text up to a space, or up to the parenthesis that closes a group.
    fn take_word(&mut self) -> &'a str {
        let mut open = 0;
        let is_in_group = self.depth > 0;
        let end = self.rest.find(|one: char| {
            open += i32::from(one == '(') - i32::from(one == ')');
            one.is_whitespace() || (is_in_group && open < 0)
        });

        let (word, rest) = self.rest.split_at(end.unwrap_or(self.rest.len()));
        self.rest = rest;
        word
    }
}

fn comparison(name: &str, word: &str) -> Result<ValueTest, QueryError> {
    let order = if word.starts_with('<') { Ordering::Less } else { Ordering::Greater };
    let or_equal = word[1..].starts_with('=');
    match word[1 + usize::from(or_equal)..].parse() {
        Ok(bound) => Ok(ValueTest::Compare { order, or_equal, bound }),
        Err(_) => Err(QueryError::NotANumber { name: name.to_owned(), word: word.to_owned() }),
    }
}

fn field_condition(name: &str, test: ValueTest) -> Parsed {
    let name = super::text::lower_case(name);
    let of_stream = |name: String| Expression::Leaf(Condition::Field(name, test.clone()));
    let of_message = |path: &str| {
        let field = MessageField { path: path.to_owned(), test: test.clone() };
        Expression::Leaf(Condition::Entry(EntryCondition::MessageField(field)))
    };

    if name == "level" {
        let level = match &test {
            ValueTest::Pattern(pattern) => pattern.literal().and_then(Level::parse),
            ValueTest::Compare { .. } => None,
        };
        let level = level.ok_or(QueryError::UnknownLevel)?;
        return Ok(Expression::Leaf(Condition::Entry(EntryCondition::Level(level))));
    }

    Ok(if let Some(path) = name.strip_prefix("json.").filter(|path| !path.is_empty()) {
        of_message(path)
    } else if STREAM_FIELDS.contains(&name.as_str()) || name.starts_with("label.") {
        of_stream(name)
    } else if name == "service" {
        let labels = [SERVICE_LABEL, &name].map(|key| of_stream(format!("label.{key}")));
        Expression::Any(labels.into_iter().chain([of_message(&name)]).collect())
    } else {
        Expression::Any(vec![
            of_stream(format!("label.{name}")),
            of_message(&name),
            of_stream(name),
        ])
    })
}
