//! Rewrites a query into the subset of PromQL that `promql-parser` reads as Prometheus does.
//!
//! The parser has no duration arithmetic, mishandles durations that are zero or very long, and compiles
//! regular expressions in Rust's dialect. So each duration and each matcher's operator and value is replaced
//! by its index in a table. Numbers and strings are written in their simplest form.

use promql_parser::util::escape_string;

use super::duration::{DurationExpr, expect};
use super::tokens::{Kind, Token};
use super::{Error, Result};
use crate::observability::monitoring::compiler::Compiler;
use crate::observability::monitoring::storage::{METRIC_NAME, MatchOp, Matcher};

/// Maximum number of matchers with a regular expression, each of which every node applies to its series.
const REGEXES_MAX: usize = 128;

#[derive(Default)]
pub(super) struct Normalized {
    pub(super) text: String,
    /// A duration of `n` seconds in `text` stands for `durations[n]`.
    pub(super) durations: Vec<DurationExpr>,
    /// A matcher with the value `"n"` in `text` stands for `matchers[n]`.
    pub(super) matchers: Vec<Matcher>,
}

pub(super) fn normalize(mut tokens: &[Token<'_>], compiler: &mut Compiler) -> Result<Normalized> {
    let mut out = Normalized::default();
    let mut follows_operand = false;

    while let [token, rest @ ..] = tokens {
        tokens = rest;
        let mut ends_operand = token.ends_operand();
        match token.kind {
            Kind::Number(value) => out.push(&format!("{value:?}")),
            Kind::Quoted => out.push(&quote(&token.unquote()?)),
            _ if token.is("{") => {
                out.push_matchers(&mut tokens, compiler)?;
                ends_operand = true;
            }
            _ if token.is("[") => {
                out.push_range(&mut tokens)?;
                ends_operand = true;
            }
            _ if token.is("offset") && follows_operand => {
                out.push("offset");
                out.push_duration(DurationExpr::parse_signed(&mut tokens)?);
                ends_operand = true;
            }
            _ if token.is_any(&["anchored", "smoothed"]) && follows_operand => {
                let name = token.text;
                return Err(token.position.error(format!("the {name} modifier is not supported")));
            }
            _ if token.is_any(&["</", ">/"]) => {
                let message = "trimming native histograms is not supported";
                return Err(token.position.error(message));
            }
            _ => out.push(token.text),
        }

        follows_operand = ends_operand;
    }
    Ok(out)
}

fn quote(text: &str) -> String {
    format!("\"{}\"", escape_string(text))
}

impl Normalized {
    fn push(&mut self, text: &str) {
        self.text.push_str(text);
        self.text.push(' ');
    }

    fn push_duration(&mut self, duration: DurationExpr) {
        self.push(&self.durations.len().to_string());
        self.durations.push(duration);
    }

    /// Rewrites what follows `[`, including the `]`.
    fn push_range(&mut self, tokens: &mut &[Token<'_>]) -> Result<()> {
        self.push("[");
        self.push_duration(DurationExpr::parse(tokens)?);
        if expect(tokens, ":").is_ok() {
            self.push(":");
            if !tokens[0].is("]") {
                self.push_duration(DurationExpr::parse(tokens)?);
            }
        }
        self.push("]");
        expect(tokens, "]")
    }

    /// Rewrites what follows `{`, including the `}`.
    fn push_matchers(&mut self, tokens: &mut &[Token<'_>], compiler: &mut Compiler) -> Result<()> {
        self.push("{");
        while !tokens[0].is("}") {
            let position = tokens[0].position;
            let matcher = parse_matcher(tokens, compiler)?;
            self.push(&format!("matcher=\"{}\",", self.matchers.len()));

            let is_regex = |own: &Matcher| matches!(own.op(), MatchOp::Regex | MatchOp::NotRegex);
            if is_regex(&matcher)
                && self.matchers.iter().filter(|other| is_regex(other)).count() == REGEXES_MAX
            {
                let message = format!("the query has more than {REGEXES_MAX} regular expressions");
                return Err(position.error(message));
            }

            self.matchers.push(matcher);
            if !tokens[0].is("}") {
                expect(tokens, ",")?;
            }
        }

        self.push("}");
        expect(tokens, "}")
    }
}

/// Parses a matcher. The braces are balanced, so a word or a string is never among the last two tokens.
fn parse_matcher(tokens: &mut &[Token<'_>], compiler: &mut Compiler) -> Result<Matcher> {
    let first = tokens[0];
    let name = match first.kind {
        Kind::Quoted => first.unquote()?,
        Kind::Word if !first.text.contains(':') => first.text.to_owned(),
        _ => return Err(first.unexpected()),
    };

    let op = match tokens[1].text {
        "=" => MatchOp::Equal,
        "!=" => MatchOp::NotEqual,
        "=~" => MatchOp::Regex,
        "!~" => MatchOp::NotRegex,
        "," | "}" if first.kind == Kind::Quoted => {
            *tokens = &tokens[1..];
            return Ok(Matcher::equal(METRIC_NAME, &name));
        }
        found => {
            let message = format!("expected =, !=, =~ or !~ after the label, found {found:?}");
            return Err(tokens[1].position.error(message));
        }
    };

    let value = tokens[2];
    if value.kind != Kind::Quoted {
        let message = format!("expected a label value in quotes, found {:?}", value.text);
        return Err(value.position.error(message));
    }

    *tokens = &tokens[3..];
    Matcher::new(&name, op, &value.unquote()?, compiler)
        .map_err(|error| Error::of_regex(error, value.position))
}
