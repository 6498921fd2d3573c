//! Splits the text of a snippet into nginx's directives and blocks.

use std::iter::Peekable;
use std::str::Chars;

const TEXT_BYTES_MAX: usize = 64 * 1024;
const DIRECTIVES_MAX: usize = 500;
const DEPTH_MAX: usize = 4;

/// Why a text is not a list of directives.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SyntaxError {
    #[error("it exceeds {TEXT_BYTES_MAX} bytes, {DIRECTIVES_MAX} directives or {DEPTH_MAX} levels")]
    TooLarge,
    #[error("a quote is not closed")]
    OpenQuote,
    #[error("its braces do not match")]
    Braces,
    #[error("the directive {0:?} does not end with a semicolon")]
    Unterminated(String),
}

/// A name with its arguments, and the block that follows them instead of a semicolon.
#[derive(Debug)]
pub(super) struct Directive {
    pub(super) name: String,
    pub(super) arguments: Vec<String>,
    pub(super) block: Option<Vec<Directive>>,
}

enum Token {
    Word(String),
    Semicolon,
    Open,
    Close,
}

pub(super) fn parse(text: &str) -> Result<Vec<Directive>, SyntaxError> {
    if text.len() > TEXT_BYTES_MAX {
        return Err(SyntaxError::TooLarge);
    }

    let characters = text.trim_start_matches('\u{feff}').chars().peekable();
    Parser { characters, directives: 0 }.block(0)
}

struct Parser<'a> {
    characters: Peekable<Chars<'a>>,
    directives: usize,
}

impl Parser<'_> {
    fn block(&mut self, depth: usize) -> Result<Vec<Directive>, SyntaxError> {
        let mut directives = Vec::new();
        loop {
            match self.token()? {
                Some(Token::Word(name)) => directives.push(self.directive(name, depth)?),
                Some(Token::Semicolon) => {}
                Some(Token::Close) if depth > 0 => return Ok(directives),
                None if depth == 0 => return Ok(directives),
                _ => return Err(SyntaxError::Braces),
            }
        }
    }

    fn directive(&mut self, name: String, depth: usize) -> Result<Directive, SyntaxError> {
        self.directives += 1;
        if self.directives > DIRECTIVES_MAX || depth > DEPTH_MAX {
            return Err(SyntaxError::TooLarge);
        }

        let mut arguments = Vec::new();
        let block = loop {
            match self.token()? {
                Some(Token::Word(word)) => arguments.push(word),
                Some(Token::Semicolon) => break None,
                Some(Token::Open) => break Some(self.block(depth + 1)?),
                Some(Token::Close) | None => return Err(SyntaxError::Unterminated(name)),
            }
        };

        Ok(Directive { name, arguments, block })
    }

    fn token(&mut self) -> Result<Option<Token>, SyntaxError> {
        while let Some(first) = self.characters.next() {
            let token = match first {
                '#' => {
                    while self.characters.next_if(|next| *next != '\n').is_some() {}
                    continue;
                }
                _ if first.is_whitespace() => continue,
                ';' => Token::Semicolon,
                '{' => Token::Open,
                '}' => Token::Close,
                '"' | '\'' => Token::Word(self.quoted_word(first)?),
                _ => Token::Word(self.bare_word(first)),
            };
            return Ok(Some(token));
        }

        Ok(None)
    }

    fn quoted_word(&mut self, quote: char) -> Result<String, SyntaxError> {
        let mut word = String::new();
        loop {
            match self.characters.next().ok_or(SyntaxError::OpenQuote)? {
                character if character == quote => return Ok(word),
                character => self.push_unescaped(character, &mut word),
            }
        }
    }

    fn bare_word(&mut self, first: char) -> String {
        let mut word = String::new();
        self.push_unescaped(first, &mut word);

        // The brace of `${name}` opens no block.
        while let Some(character) = self.characters.next_if(|next| {
            !next.is_whitespace() && *next != ';' && (*next != '{' || word.ends_with('$'))
        }) {
            self.push_unescaped(character, &mut word);
        }
        word
    }

    /// Other escapes than these keep their backslash, which regular expressions rely on.
    fn push_unescaped(&mut self, character: char, word: &mut String) {
        match self.characters.next_if(|_| character == '\\') {
            None => word.push(character),
            Some('n') => word.push('\n'),
            Some('r') => word.push('\r'),
            Some('t') => word.push('\t'),
            Some(escaped @ ('"' | '\'' | '\\')) => word.push(escaped),
            Some(other) => word.extend(['\\', other]),
        }
    }
}
