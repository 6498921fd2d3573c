//! A JSON parser that preserves field order and duplicate keys.
//!
//! serde_json does not fit here. Strict decoding reports duplicates by path in document order, numbers
//! stay text until their type is known, error messages must match Go's, and parsing must not recurse.

use std::borrow::Cow;

use crate::stdx::limits::BODY_DEPTH_MAX;

/// Maximum number of values in a request body. A parsed one takes up to 250 bytes.
const BODY_VALUES_MAX: usize = 400_000;

/// A parsed JSON value, before schema checks.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Node<'a> {
    Null,
    Bool(bool),
    /// A number, kept as its original text.
    Number(Cow<'a, str>),
    String(Cow<'a, str>),
    /// A YAML 1.2 string that YAML 1.1 may read as a number or boolean.
    Plain(Cow<'a, str>),
    Array(Vec<Node<'a>>),
    Object(Vec<(Cow<'a, str>, Node<'a>)>),
}

enum OpenContainer<'a> {
    Array(Vec<Node<'a>>),
    Object(Vec<(Cow<'a, str>, Node<'a>)>, Cow<'a, str>),
}

/// The reason that a text is not JSON. The texts are those of Go's decoder.
#[derive(Debug, PartialEq, thiserror::Error)]
pub(super) enum Error {
    #[error("unexpected end of JSON input")]
    UnexpectedEnd,
    #[error("invalid character '{}' {context}", escape(*.byte))]
    InvalidCharacter { byte: u8, context: &'static str },
    #[error("invalid character '{}' in literal {literal} (expecting '{expected}')", escape(*.byte))]
    InvalidLiteral { byte: u8, literal: &'static str, expected: char },
    #[error("more than {0} values")]
    TooManyValues(usize),
}

/// Parses exactly one JSON value. Trailing data is an error.
pub(super) fn parse_json(text: &[u8]) -> Result<Node<'_>, Error> {
    parse_all(Scanner { text, offset: 0, depth_max: BODY_DEPTH_MAX, values_max: BODY_VALUES_MAX })
}

/// Like [`parse_json`], with a custom nesting limit and no limit on the number of values.
pub(super) fn json_with_max_depth(text: &[u8], depth_max: usize) -> Result<Node<'_>, Error> {
    parse_all(Scanner { text, offset: 0, depth_max, values_max: usize::MAX })
}

fn parse_all(mut scanner: Scanner<'_>) -> Result<Node<'_>, Error> {
    let node = scanner.parse_value()?;
    match scanner.peek() {
        None => Ok(node),
        Some(byte) => Err(invalid_character_error(byte, "after top-level value")),
    }
}

fn invalid_character_error(byte: u8, context: &'static str) -> Error {
    Error::InvalidCharacter { byte, context }
}

/// Writes a byte as Go does between single quotes.
fn escape(byte: u8) -> String {
    match byte {
        b'\'' => "\\'".to_owned(),
        b'"' => "\"".to_owned(),
        b'\n' => "\\n".to_owned(),
        b'\r' => "\\r".to_owned(),
        b'\t' => "\\t".to_owned(),
        b'\\' => "\\\\".to_owned(),
        0..0x20 | 0x7f..0xa0 => format!("\\x{byte:02x}"),
        byte => char::from(byte).to_string(),
    }
}

struct Scanner<'a> {
    text: &'a [u8],
    offset: usize,
    depth_max: usize,
    values_max: usize,
}

impl<'a> Scanner<'a> {
    /// Skips white space and returns the next byte without consuming it.
    fn peek(&mut self) -> Option<u8> {
        while matches!(self.text.get(self.offset), Some(b' ' | b'\t' | b'\r' | b'\n')) {
            self.offset += 1;
        }
        self.text.get(self.offset).copied()
    }

    fn parse_value(&mut self) -> Result<Node<'a>, Error> {
        let mut stack: Vec<OpenContainer<'a>> = Vec::new();
        let mut values = 0;
        'value: loop {
            values += 1;
            if values > self.values_max {
                return Err(Error::TooManyValues(self.values_max));
            }

            let mut done = match self.peek().ok_or(Error::UnexpectedEnd)? {
                open @ (b'{' | b'[') => {
                    self.offset += 1;
                    if stack.len() >= self.depth_max {
                        return Err(invalid_character_error(open, "exceeded max depth"));
                    }
                    match self.open_container(open)? {
                        Ok(empty) => empty,
                        Err(frame) => {
                            stack.push(frame);
                            continue 'value;
                        }
                    }
                }
                byte => self.parse_scalar(byte)?,
            };

            // Add the finished value to its container, and close each container that ends here.
            loop {
                match stack.pop() {
                    None => return Ok(done),
                    Some(OpenContainer::Array(mut items)) => {
                        items.push(done);
                        match self.peek().ok_or(Error::UnexpectedEnd)? {
                            b',' => {
                                self.offset += 1;
                                stack.push(OpenContainer::Array(items));
                                continue 'value;
                            }
                            b']' => done = Node::Array(items),
                            byte => {
                                return Err(invalid_character_error(byte, "after array element"));
                            }
                        }
                    }
                    Some(OpenContainer::Object(mut fields, key)) => {
                        fields.push((key, done));
                        match self.peek().ok_or(Error::UnexpectedEnd)? {
                            b',' => {
                                self.offset += 1;
                                let key = self.parse_object_key()?;
                                stack.push(OpenContainer::Object(fields, key));
                                continue 'value;
                            }
                            b'}' => done = Node::Object(fields),
                            byte => {
                                return Err(invalid_character_error(
                                    byte,
                                    "after object key:value pair",
                                ));
                            }
                        }
                    }
                }
                self.offset += 1;
            }
        }
    }

    /// Starts parsing an array or object after its opening bracket. Returns the finished value if it is
    /// empty, and otherwise the parser state for its first item.
    fn open_container(&mut self, open: u8) -> Result<Result<Node<'a>, OpenContainer<'a>>, Error> {
        match (open, self.peek().ok_or(Error::UnexpectedEnd)?) {
            (b'{', b'}') => {
                self.offset += 1;
                Ok(Ok(Node::Object(Vec::new())))
            }
            (b'{', _) => Ok(Err(OpenContainer::Object(Vec::new(), self.parse_object_key()?))),
            (_, b']') => {
                self.offset += 1;
                Ok(Ok(Node::Array(Vec::new())))
            }
            _ => Ok(Err(OpenContainer::Array(Vec::new()))),
        }
    }

    fn parse_object_key(&mut self) -> Result<Cow<'a, str>, Error> {
        match self.peek().ok_or(Error::UnexpectedEnd)? {
            b'"' => {}
            byte => {
                return Err(invalid_character_error(
                    byte,
                    "looking for beginning of object key string",
                ));
            }
        }

        let key = self.parse_string()?;
        match self.peek().ok_or(Error::UnexpectedEnd)? {
            b':' => self.offset += 1,
            byte => return Err(invalid_character_error(byte, "after object key")),
        }

        Ok(key)
    }

    fn parse_scalar(&mut self, first: u8) -> Result<Node<'a>, Error> {
        match first {
            b'"' => self.parse_string().map(Node::String),
            b't' => self.parse_literal("true", Node::Bool(true)),
            b'f' => self.parse_literal("false", Node::Bool(false)),
            b'n' => self.parse_literal("null", Node::Null),
            b'-' | b'0'..=b'9' => self.parse_number(),
            byte => Err(invalid_character_error(byte, "looking for beginning of value")),
        }
    }

    fn parse_literal(&mut self, literal: &'static str, node: Node<'a>) -> Result<Node<'a>, Error> {
        for expected in literal.bytes() {
            let byte = *self.text.get(self.offset).ok_or(Error::UnexpectedEnd)?;
            if byte != expected {
                return Err(Error::InvalidLiteral {
                    byte,
                    literal,
                    expected: char::from(expected),
                });
            }
            self.offset += 1;
        }
        Ok(node)
    }

    fn consume_digits(&mut self, context: &'static str) -> Result<(), Error> {
        let start = self.offset;
        while self.text.get(self.offset).is_some_and(u8::is_ascii_digit) {
            self.offset += 1;
        }
        match self.text.get(self.offset) {
            _ if self.offset > start => Ok(()),
            None => Err(Error::UnexpectedEnd),
            Some(byte) => Err(invalid_character_error(*byte, context)),
        }
    }

    fn parse_number(&mut self) -> Result<Node<'a>, Error> {
        let start = self.offset;
        if self.text[self.offset] == b'-' {
            self.offset += 1;
        }

        if self.text.get(self.offset) == Some(&b'0') {
            self.offset += 1;
        } else {
            self.consume_digits("in numeric literal")?;
        }

        if self.text.get(self.offset) == Some(&b'.') {
            self.offset += 1;
            self.consume_digits("after decimal point in numeric literal")?;
        }

        if matches!(self.text.get(self.offset), Some(b'e' | b'E')) {
            self.offset += 1;
            if matches!(self.text.get(self.offset), Some(b'+' | b'-')) {
                self.offset += 1;
            }
            self.consume_digits("in exponent of numeric literal")?;
        }

        Ok(Node::Number(String::from_utf8_lossy(&self.text[start..self.offset])))
    }

    /// Parses the string at the current position. Invalid UTF-8 becomes U+FFFD, as in Go.
    fn parse_string(&mut self) -> Result<Cow<'a, str>, Error> {
        self.offset += 1;
        let mut start = self.offset;
        // Only a string with an escape needs a buffer. Any other is borrowed from the input.
        let mut out: Option<String> = None;
        loop {
            match *self.text.get(self.offset).ok_or(Error::UnexpectedEnd)? {
                b'"' => break,
                b'\\' => {
                    let text = out.get_or_insert_default();
                    text.push_str(&String::from_utf8_lossy(&self.text[start..self.offset]));
                    self.offset += 1;
                    let character = self.parse_escape()?;
                    text.push(character);
                    start = self.offset;
                }
                byte @ 0..0x20 => return Err(invalid_character_error(byte, "in string literal")),
                _ => self.offset += 1,
            }
        }

        let tail = String::from_utf8_lossy(&self.text[start..self.offset]);
        self.offset += 1;
        Ok(match out {
            None => tail,
            Some(text) => Cow::Owned(text + &tail),
        })
    }

    fn parse_escape(&mut self) -> Result<char, Error> {
        let byte = *self.text.get(self.offset).ok_or(Error::UnexpectedEnd)?;
        self.offset += 1;

        Ok(match byte {
            b'"' | b'\\' | b'/' => char::from(byte),
            b'b' => '\u{8}',
            b'f' => '\u{c}',
            b'n' => '\n',
            b'r' => '\r',
            b't' => '\t',
            b'u' => {
                let high = self.parse_hex_escape()?;
                let pair = (0xd800..0xdc00).contains(&high)
                    && self.text.get(self.offset..self.offset + 2) == Some(b"\\u");
                if pair {
                    let back = self.offset;
                    self.offset += 2;
                    let low = self.parse_hex_escape()?;
                    if (0xdc00..0xe000).contains(&low) {
                        let code = 0x10000 + ((high - 0xd800) << 10) + (low - 0xdc00);
                        return Ok(char::from_u32(code).unwrap_or(char::REPLACEMENT_CHARACTER));
                    }
                    // The second escape is no low surrogate, so it is a character of its own.
                    self.offset = back;
                }
                char::from_u32(high).unwrap_or(char::REPLACEMENT_CHARACTER)
            }
            byte => return Err(invalid_character_error(byte, "in string escape code")),
        })
    }

    fn parse_hex_escape(&mut self) -> Result<u32, Error> {
        let mut code = 0;
        for _ in 0..4 {
            let byte = *self.text.get(self.offset).ok_or(Error::UnexpectedEnd)?;
            let digit = char::from(byte).to_digit(16).ok_or_else(|| {
                invalid_character_error(byte, "in \\u hexadecimal character escape")
            })?;
            code = code * 16 + digit;
            self.offset += 1;
        }
        Ok(code)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn field_order_duplicates_and_number_text_are_preserved() {
        let node =
            parse_json(br#" {"b": [1.50, -0, true], "a": "\u00e9\ud83d\ude00\n", "b": null} "#);
        let Ok(Node::Object(fields)) = node else { panic!("{node:?}") };
        let names: Vec<_> = fields.iter().map(|(name, _)| name.as_ref()).collect();
        assert_eq!(names, ["b", "a", "b"]);
        let numbers = [Node::Number("1.50".into()), Node::Number("-0".into()), Node::Bool(true)];
        assert_eq!(fields[0].1, Node::Array(numbers.to_vec()));
        assert_eq!(fields[1].1, Node::String("é😀\n".into()));
        assert_eq!(
            parse_json(b"[[], {}]"),
            Ok(Node::Array(vec![Node::Array(vec![]), Node::Object(vec![])]))
        );
    }

    #[test]
    fn error_messages_match_go() {
        for (text, error) in [
            ("", "unexpected end of JSON input"),
            ("{", "unexpected end of JSON input"),
            ("{a", "invalid character 'a' looking for beginning of object key string"),
            ("{\"a\" 1", "invalid character '1' after object key"),
            ("{\"a\":1 2", "invalid character '2' after object key:value pair"),
            ("[1 2", "invalid character '2' after array element"),
            ("[1,]", "invalid character ']' looking for beginning of value"),
            ("tru\"", "invalid character '\"' in literal true (expecting 'e')"),
            ("-x", "invalid character 'x' in numeric literal"),
            ("1.x", "invalid character 'x' after decimal point in numeric literal"),
            ("01", "invalid character '1' after top-level value"),
            ("\"\n\"", "invalid character '\\n' in string literal"),
            ("\"\\x\"", "invalid character 'x' in string escape code"),
        ] {
            assert_eq!(parse_json(text.as_bytes()).unwrap_err().to_string(), error, "{text}");
        }
        let deep = "[".repeat(100_000);
        assert_eq!(
            parse_json(deep.as_bytes()).unwrap_err().to_string(),
            "invalid character '[' exceeded max depth"
        );
    }
}
