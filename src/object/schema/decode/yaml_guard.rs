//! Checks the limits of a YAML text in one linear pass, before the parser sees it.
//!
//! libyaml takes quadratic time in the depth of flow collections, and serde_yaml buffers all events of
//! a document before a visitor can refuse any. Brackets count only outside scalars and comments, so
//! this follows libyaml's tokenizer exactly on valid input. Syntax errors are left to the parser.

use std::borrow::Cow;
use std::collections::HashMap;
use std::ops::Range;

use crate::stdx::limits::BODY_DEPTH_MAX;

/// Maximum total size of a document's `%` directives. The parser copies a `%TAG` prefix into each use.
const DIRECTIVE_BYTES_MAX: usize = 256;

/// A limit that a YAML text exceeds, with the position of the token that exceeds it.
#[derive(Debug, thiserror::Error)]
#[error("{limit} at line {line} column {column}")]
pub(crate) struct LimitExceeded {
    limit: Limit,
    line: usize,
    column: usize,
}

#[derive(Debug, thiserror::Error)]
enum Limit {
    #[error("exceeded max depth of {BODY_DEPTH_MAX}")]
    Depth,
    #[error("more than {0} tokens (send a document this large as JSON)")]
    Tokens(usize),
    #[error("more than {DIRECTIVE_BYTES_MAX} bytes of % directives")]
    Directives,
}

/// Rejects input that is nested too deeply or has more than `tokens_max` tokens.
pub(crate) fn check_depth_and_token_limits(
    text: &[u8],
    tokens_max: usize,
) -> Result<(), LimitExceeded> {
    let mut scanner = Scanner { rest: text, key_allowed: true, ..Scanner::default() };
    let mut tokens = 0;

    while let Some(first) = scanner.skip_to_token() {
        let line = scanner.line + 1;
        let column = scanner.column + 1;
        scanner.scan_token(first);
        tokens += 1;

        let limit = if scanner.flow_depth + scanner.indents.len() > BODY_DEPTH_MAX {
            Limit::Depth
        } else if tokens > tokens_max {
            Limit::Tokens(tokens_max)
        } else if scanner.directive_bytes > DIRECTIVE_BYTES_MAX {
            Limit::Directives
        } else {
            continue;
        };
        return Err(LimitExceeded { limit, line, column });
    }
    Ok(())
}

/// Renames all anchors to unique names if any name is defined twice. This works around serde_yaml 0.9,
/// which resolves an alias of a redefined anchor to the node of the next anchor in the text.
pub(crate) fn rename_duplicate_anchors(text: &[u8]) -> Cow<'_, [u8]> {
    if !(text.contains(&b'&') && text.contains(&b'*')) {
        return Cow::Borrowed(text);
    }

    let mut scanner = Scanner { rest: text, key_allowed: true, ..Scanner::default() };
    let mut numbers: HashMap<&[u8], usize> = HashMap::new();
    let mut renamed: Vec<u8> = Vec::new();
    let mut copied = 0;
    let mut anchors = 0;

    while let Some(first) = scanner.skip_to_token() {
        let start = text.len() - scanner.rest.len() + 1;
        scanner.scan_token(first);
        let end = text.len() - scanner.rest.len();
        if !matches!(first, b'&' | b'*') || start == end {
            continue;
        }

        let name = &text[start..end];
        if first == b'&' {
            anchors += 1;
            numbers.insert(name, anchors);
        }

        // Anchors are renamed to 1, 2, …, so an undefined alias becomes `*0` and stays an error.
        let number = numbers.get(name).copied().unwrap_or(0);
        renamed.extend_from_slice(&text[copied..start]);
        renamed.extend_from_slice(number.to_string().as_bytes());
        copied = end;
    }

    if anchors == numbers.len() {
        return Cow::Borrowed(text);
    }
    renamed.extend_from_slice(&text[copied..]);
    Cow::Owned(renamed)
}

/// A scalar, a tag, an anchor or an indicator of a YAML text.
pub(super) struct Token {
    /// The token's bytes, without the white space after it.
    pub(super) range: Range<usize>,
    pub(super) line: usize,
}

/// Returns the tokens of a text, in order.
pub(super) fn tokens(text: &[u8]) -> impl Iterator<Item = Token> {
    let mut scanner = Scanner { rest: text, key_allowed: true, ..Scanner::default() };

    std::iter::from_fn(move || {
        let first = scanner.skip_to_token()?;
        let start = text.len() - scanner.rest.len();
        let line = scanner.line + 1;

        scanner.scan_token(first);
        let length = text[start..text.len() - scanner.rest.len()].trim_ascii_end().len();
        Some(Token { range: start..start + length, line })
    })
}

#[derive(Default)]
struct Scanner<'a> {
    rest: &'a [u8],
    line: usize,
    /// The current column, in characters rather than bytes.
    column: usize,
    flow_depth: usize,
    /// The indentation column of each open YAML block mapping or sequence.
    indents: Vec<usize>,
    /// Whether a YAML implicit key (a mapping key without `?`) may start at the next token.
    key_allowed: bool,
    /// The line and column of a possible implicit key, which a following `:` would confirm.
    key: Option<(usize, usize)>,
    directive_bytes: usize,
}

/// The length of the line break that `text` starts with, or 0.
fn line_break_length(text: &[u8]) -> usize {
    match text {
        [b'\r', b'\n', ..] | [0xc2, 0x85, ..] => 2,
        [b'\r' | b'\n', ..] => 1,
        [0xe2, 0x80, 0xa8 | 0xa9, ..] => 3,
        _ => 0,
    }
}

/// Whether `text` is empty or starts with white space.
fn is_blank(text: &[u8]) -> bool {
    matches!(text, [] | [b' ' | b'\t', ..]) || line_break_length(text) > 0
}

impl Scanner<'_> {
    /// Consumes one byte or one line break.
    fn advance(&mut self) {
        match (line_break_length(self.rest), self.rest) {
            (_, []) => {}
            (0, [byte, rest @ ..]) => {
                self.column += usize::from(byte & 0xc0 != 0x80);
                self.rest = rest;
            }
            (length, rest) => {
                self.rest = &rest[length..];
                self.line += 1;
                self.column = 0;
            }
        }
    }

    /// Consumes input until `stop` returns true for the remaining input. `stop` is never called with an
    /// empty slice.
    fn skip_until(&mut self, stop: impl Fn(&[u8]) -> bool) {
        while !self.rest.is_empty() && !stop(self.rest) {
            self.advance();
        }
    }

    fn skip_to_line_end(&mut self) {
        self.skip_until(|rest| line_break_length(rest) > 0);
    }

    fn skip_to_token(&mut self) -> Option<u8> {
        loop {
            match self.rest {
                [0xef, 0xbb, 0xbf, rest @ ..] if self.column == 0 => {
                    self.rest = rest;
                    self.column = 1;
                }
                [b' ' | b'\t', ..] => self.advance(),
                [b'#', ..] => self.skip_to_line_end(),
                rest if line_break_length(rest) > 0 => {
                    self.advance();
                    self.key_allowed = true;
                }
                rest => return rest.first().copied(),
            }
        }
    }

    fn at_document_marker(&self) -> bool {
        self.column == 0
            && (self.rest.starts_with(b"---") || self.rest.starts_with(b"..."))
            && is_blank(&self.rest[3..])
    }

    /// Returns the minimum indentation of content in the innermost YAML block mapping or sequence.
    fn min_column_in_block(&self) -> usize {
        self.indents.last().map_or(0, |indent| indent + 1)
    }

    fn scan_token(&mut self, first: u8) {
        let in_flow = self.flow_depth > 0;
        while !in_flow && self.indents.last().is_some_and(|indent| *indent > self.column) {
            self.indents.pop();
        }

        if self.at_document_marker() {
            self.indents.clear();
            self.rest = &self.rest[3..];
            self.column = 3;
            self.key_allowed = false;
            self.directive_bytes = 0;
            return;
        }

        match first {
            b'%' if self.column == 0 => {
                let before = self.rest.len();
                self.skip_to_line_end();
                self.directive_bytes += before - self.rest.len();
            }
            b']' | b'}' => {
                self.flow_depth = self.flow_depth.saturating_sub(1);
                self.key_allowed = false;
                self.advance();
            }
            b',' => self.advance(),
            b'?' | b':' if in_flow => self.advance(),
            b'-' | b'?' | b':' if is_blank(&self.rest[1..]) => self.scan_block_indicator(first),
            b'|' | b'>' if !in_flow => self.scan_block_scalar(),
            _ => self.scan_node_token(first),
        }
    }

    fn scan_block_indicator(&mut self, indicator: u8) {
        if self.flow_depth == 0 {
            let key = self.key.take().filter(|(line, _)| indicator == b':' && *line == self.line);
            let column = key.map_or(self.column, |(_, column)| column);
            if column >= self.min_column_in_block() {
                self.indents.push(column);
            }
            self.key_allowed = key.is_none();
        }
        self.advance();
    }

    /// Scans a YAML token that can start an implicit key (a mapping key without `?`).
    fn scan_node_token(&mut self, first: u8) {
        if std::mem::take(&mut self.key_allowed) && self.flow_depth == 0 {
            self.key = Some((self.line, self.column));
        }

        self.advance();
        match first {
            b'[' | b'{' => self.flow_depth += 1,
            b'*' | b'&' => self.skip_until(|rest| {
                !(rest[0].is_ascii_alphanumeric() || matches!(rest[0], b'_' | b'-'))
            }),
            b'!' => {
                if self.rest.starts_with(b"<") {
                    self.skip_until(|rest| rest[0] == b'>');
                }
                self.skip_until(|rest| is_blank(rest) || rest[0] == b',');
            }
            b'"' | b'\'' => self.scan_quoted_scalar(first),
            _ => self.scan_plain_scalar(),
        }
    }

    fn scan_quoted_scalar(&mut self, quote: u8) {
        while let Some(&byte) = self.rest.first() {
            let is_escape =
                matches!((quote, self.rest), (b'"', [b'\\', ..]) | (b'\'', [b'\'', b'\'', ..]));
            self.advance();
            if is_escape {
                self.advance();
            } else if byte == quote {
                return;
            }
        }
    }

    fn scan_plain_scalar(&mut self) {
        let in_flow = self.flow_depth > 0;
        let ends = |rest: &[u8]| match rest {
            [] => true,
            [b':', after @ ..] => is_blank(after),
            [b',' | b'[' | b']' | b'{' | b'}', ..] => in_flow,
            _ => false,
        };

        loop {
            self.skip_until(|rest| is_blank(rest) || ends(rest));
            let line = self.line;
            self.skip_until(|rest| !is_blank(rest));
            self.key_allowed = self.line > line;

            let dedented = !in_flow && self.column < self.min_column_in_block();
            let comment = self.rest.starts_with(b"#");
            if ends(self.rest) || dedented || comment || self.at_document_marker() {
                return;
            }
        }
    }

    fn scan_block_scalar(&mut self) {
        self.key = None;
        self.key_allowed = true;

        let mut indent = match self.rest {
            [_, digit @ b'1'..=b'9', ..] | [_, b'+' | b'-', digit @ b'1'..=b'9', ..] => {
                Some(self.indents.last().unwrap_or(&0) + usize::from(digit - b'0'))
            }
            _ => None,
        };

        // If the block scalar has no indentation indicator, detect its indentation from the first
        // non-empty line and the empty lines before it.
        let mut detected = self.min_column_in_block().max(1);
        while !self.rest.is_empty() {
            self.skip_to_line_end();
            self.advance();
            while self.rest.starts_with(b" ") && indent.is_none_or(|indent| self.column < indent) {
                self.advance();
            }

            detected = detected.max(self.column);
            if line_break_length(self.rest) == 0 && self.column != *indent.get_or_insert(detected) {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_alias_refers_to_the_latest_anchor_of_its_name() {
        let read = crate::object::schema::decode::yaml_documents;
        let documents = read(b"[&x a, *x, &x b, *x, &y c, '*x']").unwrap();
        assert_eq!(documents[0], serde_json::json!(["a", "a", "b", "b", "c", "*x"]));
        assert!(read(b"[&x a, &x b, *1]").is_err());
    }

    #[test]
    fn brackets_count_only_outside_scalars_and_comments() {
        let passes = |text: &str| {
            check_depth_and_token_limits(text.replace('@', &"[".repeat(200)).as_bytes(), 999)
                .is_ok()
        };
        for text in ["a: '@'", "a: \"\\\"@\"", "a: b@", "a: b\n @", "# @", "- a: |\n   @\n\n   @"] {
            assert!(passes(text), "{text}");
        }
        for text in ["a: @", "a: it's\nb: @", "a: '\\'\nb: @", "- a: |\n  b: @", "#\u{85}@"] {
            assert!(!passes(text), "{text}");
        }
    }

    #[test]
    fn each_limit_is_reported_with_its_position() {
        let error = |text: String| {
            check_depth_and_token_limits(text.as_bytes(), 200).unwrap_err().to_string()
        };
        let deep = format!("x: {}", "[".repeat(300_000));
        assert_eq!(error(deep), "exceeded max depth of 120 at line 1 column 123");
        assert_eq!(error("- ".repeat(999)), "exceeded max depth of 120 at line 1 column 241");
        assert!(error("- a\n".repeat(999)).ends_with("as JSON) at line 101 column 1"));
        assert!(error(format!("%TAG ! {}", "a".repeat(999))).contains("% directives"));
    }
}
