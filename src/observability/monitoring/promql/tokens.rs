//! Splits a query into tokens with positions, which `promql-parser` does not report.

use std::fmt;

use super::duration::parse_duration;
use super::{Error, Result};

const QUERY_BYTES_MAX: usize = 64 << 10;
/// Maximum depth of the syntax tree, which is processed recursively.
const DEPTH_MAX: usize = 160;

/// Longer symbols come first.
const SYMBOLS: [&str; 26] = [
    "==", "!=", "=~", "!~", "<=", ">=", "</", ">/", "+", "-", "*", "/", "%", "^", "<", ">", "=",
    "@", ",", ":", "(", ")", "{", "}", "[", "]",
];
const OPERATORS: [&str; 16] = [
    "==", "!=", "<=", ">=", "+", "-", "*", "/", "%", "^", "<", ">", "and", "or", "unless", "atan2",
];
/// The keywords of binary operators that a list of labels may follow.
const MATCHING_KEYWORDS: [&str; 4] = ["on", "ignoring", "group_left", "group_right"];
const OTHER_KEYWORDS: [&str; 4] = ["by", "without", "bool", "offset"];

/// A line and a column in the query, both from 1.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Position {
    line: u32,
    column: u32,
}

impl fmt::Display for Position {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}:{}", self.line, self.column)
    }
}

impl Position {
    pub(super) fn error(self, message: impl fmt::Display) -> Error {
        Error::Invalid(format!("{self}: parse error: {message}"))
    }

    fn advance(&mut self, text: &str) {
        for byte in text.bytes() {
            *self = match byte {
                b'\n' => Self { line: self.line + 1, column: 1 },
                _ => Self { line: self.line, column: self.column + 1 },
            };
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Kind {
    Word,
    /// A number, or a duration in seconds.
    Number(f64),
    /// A string with its quotes.
    Quoted,
    Symbol,
    /// The last token of every query.
    End,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Token<'a> {
    pub(super) kind: Kind,
    pub(super) text: &'a str,
    pub(super) position: Position,
    /// Whether the token is between `{` and `}`, where no word is a keyword.
    pub(super) is_in_braces: bool,
}

impl Token<'_> {
    /// Compares with a symbol or a keyword. Keywords are not case-sensitive.
    pub(super) fn is(&self, text: &str) -> bool {
        self.text.eq_ignore_ascii_case(text)
    }

    pub(super) fn is_any(&self, texts: &[&str]) -> bool {
        texts.iter().any(|text| self.is(text))
    }

    fn is_operator(&self) -> bool {
        !self.is_in_braces && self.is_any(&OPERATORS)
    }

    /// Whether this is a literal, or a word that is not a keyword.
    fn is_operand(&self) -> bool {
        let is_keyword = [&OPERATORS[..], &MATCHING_KEYWORDS, &OTHER_KEYWORDS]
            .iter()
            .any(|keywords| self.is_any(keywords));
        !matches!(self.kind, Kind::Symbol | Kind::End) && (self.is_in_braces || !is_keyword)
    }

    pub(super) fn ends_operand(&self) -> bool {
        self.is_operand() || self.is_any(&[")", "]", "}"])
    }

    pub(super) fn unexpected(&self) -> Error {
        self.position.error(match self.kind {
            Kind::Word => format!("unexpected identifier {:?}", self.text),
            Kind::Number(_) => format!("unexpected number {:?}", self.text),
            Kind::Quoted => format!("unexpected string {}", self.text),
            Kind::Symbol => format!("unexpected {:?}", self.text),
            Kind::End => "unexpected end of input".to_owned(),
        })
    }

    /// Returns the value of a string.
    pub(super) fn unquote(&self) -> Result<String> {
        let invalid = || {
            self.position.error(format!(
                "invalid escape sequence or line break in {}: write a backslash as \\\\",
                self.text
            ))
        };

        // The crate panics on these.
        if escapes_non_ascii(self.text) {
            return Err(invalid());
        }
        promql_parser::util::unquote_string(self.text).map_err(|_| invalid())
    }
}

/// Whether a quoted string has an escape sequence such as `\é`. Between backticks, nothing is escaped.
fn escapes_non_ascii(quoted: &str) -> bool {
    if quoted.starts_with('`') {
        return false;
    }

    let mut bytes = quoted.bytes();
    while let Some(byte) = bytes.next() {
        if byte == b'\\' && bytes.next().is_some_and(|escaped| !escaped.is_ascii()) {
            return true;
        }
    }
    false
}

/// Returns the tokens of a query whose brackets are balanced and not nested too deeply.
pub(super) fn tokenize(query: &str) -> Result<Vec<Token<'_>>> {
    if query.len() > QUERY_BYTES_MAX {
        let limit = QUERY_BYTES_MAX >> 10;
        return Err(Error::Invalid(format!("the query is longer than {limit} KiB")));
    }

    let mut tokens = Vec::new();
    let mut rest = query;
    let mut position = Position { line: 1, column: 1 };
    let mut is_in_braces = false;
    let mut is_in_brackets = false;

    loop {
        let start = skip_space_and_comments(rest);
        position.advance(&rest[..rest.len() - start.len()]);

        let (kind, length) = scan(start, is_in_brackets).map_err(|error| position.error(error))?;
        let text;
        (text, rest) = start.split_at(length);
        tokens.push(Token { kind, text, position, is_in_braces });
        position.advance(text);

        match text {
            "{" | "}" => is_in_braces = text == "{",
            "[" | "]" => is_in_brackets = text == "[",
            "" => return check_nesting(&tokens).map(|()| tokens),
            _ => {}
        }
    }
}

fn skip_space_and_comments(mut text: &str) -> &str {
    loop {
        text = text.trim_ascii_start();
        if !text.starts_with('#') {
            return text;
        }
        text = &text[text.find(['\r', '\n']).unwrap_or(text.len())..];
    }
}

/// Why a text does not start with a token.
#[derive(Debug, thiserror::Error)]
enum ScanError {
    #[error("bad number or duration syntax: {0:?}")]
    BadNumber(String),
    #[error("unterminated quoted string")]
    UnterminatedString,
    #[error("unexpected character: {0:?}")]
    UnexpectedCharacter(char),
}

/// Returns the kind and the length of the first token.
fn scan(text: &str, is_in_brackets: bool) -> std::result::Result<(Kind, usize), ScanError> {
    let is_word =
        |byte: u8| byte.is_ascii_alphanumeric() || byte == b'_' || byte == b':' && !is_in_brackets;

    match *text.as_bytes() {
        [] => Ok((Kind::End, 0)),
        [b'0'..=b'9', ..] | [b'.', b'0'..=b'9', ..] => {
            let number = &text[..number_length(text)];
            let value =
                parse_number(number).ok_or_else(|| ScanError::BadNumber(number.to_owned()))?;
            Ok((Kind::Number(value), number.len()))
        }
        [quote @ (b'"' | b'\'' | b'`'), ..] => {
            let mut is_escaped = false;
            let end = text.bytes().skip(1).position(|byte| {
                let is_end = byte == quote && !is_escaped;
                is_escaped = byte == b'\\' && quote != b'`' && !is_escaped;
                is_end
            });
            Ok((Kind::Quoted, end.ok_or(ScanError::UnterminatedString)? + 2))
        }
        [first, ..] if is_word(first) => {
            Ok((Kind::Word, text.bytes().take_while(|byte| is_word(*byte)).count()))
        }
        _ => match SYMBOLS.iter().find(|symbol| text.starts_with(**symbol)) {
            Some(symbol) => Ok((Kind::Symbol, symbol.len())),
            None => Err(ScanError::UnexpectedCharacter(text.chars().next().unwrap_or(' '))),
        },
    }
}

fn number_length(text: &str) -> usize {
    let is_hexadecimal = text.starts_with("0x") || text.starts_with("0X");
    let mut previous = 0;
    let is_part = |byte: &u8| {
        let follows_exponent = matches!(previous, b'e' | b'E') && !is_hexadecimal;
        previous = *byte;
        byte.is_ascii_alphanumeric()
            || matches!(byte, b'.' | b'_')
            || matches!(byte, b'+' | b'-') && follows_exponent
    };
    text.bytes().take_while(is_part).count()
}

fn parse_number(text: &str) -> Option<f64> {
    if text.ends_with('_') || text.contains("__") {
        return None;
    }

    let digits = text.replace('_', "").to_ascii_lowercase();
    if let Some(hexadecimal) = digits.strip_prefix("0x") {
        return i64::from_str_radix(hexadecimal, 16).ok().map(|value| value as f64);
    }

    let octal = digits.strip_prefix('0').and_then(|rest| i64::from_str_radix(rest, 8).ok());
    (octal.map(|value| value as f64))
        .or_else(|| digits.parse().ok().filter(|value: &f64| value.is_finite()))
        .or_else(|| parse_duration(text).ok().map(|millis| millis as f64 / 1000.0))
}

/// What is between a pair of brackets. Each of its operators may add a level to the syntax tree.
#[derive(Default)]
struct Level {
    closing: &'static str,
    opened_at: Position,
    operators: usize,
    inner_depth: usize,
}

fn check_nesting(tokens: &[Token<'_>]) -> Result<()> {
    let mut outer = Vec::new();
    let mut level = Level::default();
    for token in tokens {
        match token.text {
            "(" | "[" | "{" => {
                let closing = match token.text {
                    "(" => ")",
                    "[" => "]",
                    _ => "}",
                };
                level.operators += usize::from(closing == "]");
                let inner = Level { closing, opened_at: token.position, ..Level::default() };
                outer.push(std::mem::replace(&mut level, inner));
            }
            ")" | "]" | "}" if token.text == level.closing => {
                let depth = level.operators + level.inner_depth + 1;
                level = outer.pop().unwrap_or_default();
                level.inner_depth = level.inner_depth.max(depth);
            }
            ")" | "]" | "}" => return Err(token.unexpected()),
            "" if !outer.is_empty() => {
                return Err(level.opened_at.error(format!("missing {:?}", level.closing)));
            }
            _ => level.operators += usize::from(token.is_operator()),
        }

        if level.operators + level.inner_depth > DEPTH_MAX {
            return Err(token.position.error(format!(
                "the query has more than {DEPTH_MAX} levels of operators and parentheses"
            )));
        }
    }
    Ok(())
}

/// Finds the first token that cannot follow its predecessor, in a query that failed to parse.
pub(super) fn find_syntax_error(tokens: &[Token<'_>]) -> Option<Error> {
    let mut expects_operand = true;
    let mut is_label_list = false;
    let mut previous: Option<&Token<'_>> = None;
    for token in tokens {
        let may_be_empty = previous.is_some_and(|previous| previous.is_any(&["(", ","]));
        let is_wrong = match token.kind {
            _ if token.is_in_braces => {
                token.is_operand() && previous.is_some_and(Token::is_operand)
            }
            Kind::End => expects_operand,
            _ if token.is_any(&["=", "=~", "!~"]) => true,
            _ if token.is(")") => expects_operand && !may_be_empty,
            _ if token.is_operator() || token.is_any(&[",", "["]) => {
                expects_operand && !token.is_any(&["+", "-"])
            }
            _ => token.is_operand() && !expects_operand,
        };

        if is_wrong {
            return Some(token.unexpected());
        }

        if token.is("(") {
            is_label_list = previous.is_some_and(|previous| previous.is_any(&MATCHING_KEYWORDS));
        }
        expects_operand = !token.ends_operand() || token.is(")") && is_label_list;
        is_label_list &= !token.is(")");
        previous = Some(token);
    }
    None
}

/// Where a function or aggregation and its arguments are.
#[derive(Clone, Debug, Default)]
pub(super) struct CallSite {
    pub(super) name: Position,
    arguments: Vec<Position>,
}

impl CallSite {
    /// Finds the first call of `name`, and advances `tokens` past that name.
    pub(super) fn find_next(tokens: &mut &[Token<'_>], name: &str) -> Self {
        let is_call =
            |pair: &[Token<'_>]| pair[0].is(name) && pair[1].is_any(&["(", "by", "without"]);
        let Some(index) = tokens.windows(2).position(is_call) else { return Self::default() };
        let mut site = Self { name: tokens[index].position, arguments: Vec::new() };
        *tokens = &tokens[index + 1..];

        let grouping = match tokens[0].is("(") {
            true => 0,
            false => tokens.iter().position(|token| token.is(")")).map_or(0, |end| end + 1),
        };
        let mut depth = 0;
        for pair in tokens[grouping..].windows(2) {
            depth +=
                i32::from(pair[0].is_any(&["(", "{"])) - i32::from(pair[0].is_any(&[")", "}"]));
            match depth {
                0 => break,
                1 if pair[0].is_any(&["(", ","]) => site.arguments.push(pair[1].position),
                _ => {}
            }
        }

        site
    }

    pub(super) fn argument(&self, index: usize) -> Position {
        self.arguments.get(index).copied().unwrap_or(self.name)
    }
}

#[cfg(test)]
mod tests {
    use crate::observability::monitoring::promql::parse;

    #[test]
    fn only_ascii_characters_can_be_escaped() {
        for query in [r#"up{a="\é"}"#, r"up{a='\\\é'}", r#"{"\é"}"#, r#""\é""#] {
            let error = parse(query).err().unwrap().to_string();
            assert!(error.contains("invalid escape sequence"), "{query}: {error}");
        }

        for query in [r#"up{a="\\é"}"#, r"up{a=`\é`}"] {
            assert!(parse(query).is_ok(), "{query}");
        }
    }
}
