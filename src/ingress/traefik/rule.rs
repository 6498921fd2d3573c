//! Parses the rule of a route, such as ``Host(`a`) && (Path(`/b`) || !Method(`GET`))``, into alternatives.

const TEXT_BYTES_MAX: usize = 16 * 1024;
const DEPTH_MAX: usize = 16;
/// The limit on the matchers of all alternatives together.
const MATCHERS_MAX: usize = 1024;

/// In version 2 of Traefik, these take several values, of which one must match.
const LIST_MATCHERS: [&str; 6] =
    ["Host", "HostHeader", "HostRegexp", "Method", "Path", "PathPrefix"];

#[derive(Debug, thiserror::Error)]
pub(super) enum RuleError {
    #[error("it is too long, or has too many alternatives")]
    TooLarge,
    #[error("{expected} is expected at byte {offset}")]
    Syntax { expected: &'static str, offset: usize },
}

#[derive(Clone, Debug, PartialEq)]
pub(super) struct Matcher<'a> {
    pub(super) is_negated: bool,
    pub(super) name: &'a str,
    /// No matcher of Traefik has more than two.
    pub(super) first: &'a str,
    pub(super) second: Option<&'a str>,
}

/// A rule holds if all matchers of one alternative do.
pub(super) type Alternatives<'a> = Vec<Vec<Matcher<'a>>>;

pub(super) fn parse(text: &str) -> Result<Alternatives<'_>, RuleError> {
    if text.len() > TEXT_BYTES_MAX {
        return Err(RuleError::TooLarge);
    }

    let mut parser = Parser { length: text.len(), rest: text, depth: 0 };
    let alternatives = parser.any_of(false)?;
    if !parser.rest.trim().is_empty() {
        return Err(parser.expected("&& or ||"));
    }
    Ok(alternatives)
}

/// Negations move down to the matchers, so below one, `&&` and `||` change places.
struct Parser<'a> {
    length: usize,
    rest: &'a str,
    depth: usize,
}

impl<'a> Parser<'a> {
    fn any_of(&mut self, is_negated: bool) -> Result<Alternatives<'a>, RuleError> {
        let mut left = self.all_of(is_negated)?;
        while self.take("||") {
            left = join(left, self.all_of(is_negated)?, is_negated)?;
        }
        Ok(left)
    }

    fn all_of(&mut self, is_negated: bool) -> Result<Alternatives<'a>, RuleError> {
        let mut left = self.operand(is_negated)?;
        while self.take("&&") {
            left = join(left, self.operand(is_negated)?, !is_negated)?;
        }
        Ok(left)
    }

    fn operand(&mut self, mut is_negated: bool) -> Result<Alternatives<'a>, RuleError> {
        while self.take("!") {
            is_negated = !is_negated;
        }
        if !self.take("(") {
            return self.matcher(is_negated);
        }

        self.depth += 1;
        if self.depth > DEPTH_MAX {
            return Err(RuleError::TooLarge);
        }
        let inner = self.any_of(is_negated)?;
        self.depth -= 1;

        self.require(")")?;
        Ok(inner)
    }

    fn matcher(&mut self, is_negated: bool) -> Result<Alternatives<'a>, RuleError> {
        let end = self.rest.find(|it: char| !it.is_ascii_alphabetic()).unwrap_or(self.rest.len());
        let (name, rest) = self.rest.split_at(end);
        if name.is_empty() {
            return Err(self.expected("a matcher such as Host"));
        }
        self.rest = rest;

        self.require("(")?;
        let mut matcher = Matcher { is_negated, name, first: self.string()?, second: None };
        let mut alternatives = vec![vec![matcher.clone()]];
        while self.take(",") {
            if LIST_MATCHERS.contains(&name) || name == "ClientIP" {
                matcher.first = self.string()?;
                alternatives = join(alternatives, vec![vec![matcher.clone()]], is_negated)?;
            } else {
                matcher.second = Some(self.string()?);
                alternatives = vec![vec![matcher]];
                break;
            }
        }

        self.require(")")?;
        Ok(alternatives)
    }

    fn string(&mut self) -> Result<&'a str, RuleError> {
        let quote = ["`", "\""].into_iter().find(|quote| self.take(quote));
        let parts = quote.and_then(|quote| self.rest.split_once(quote));

        // Between double quotes, Go would read a backslash as an escape.
        let parts = parts.filter(|(text, _)| quote == Some("`") || !text.contains('\\'));
        let (text, rest) = parts.ok_or_else(|| self.expected("a value in backticks"))?;
        self.rest = rest;
        Ok(text)
    }

    fn take(&mut self, token: &str) -> bool {
        self.rest = self.rest.trim_start();
        let Some(rest) = self.rest.strip_prefix(token) else { return false };
        self.rest = rest;
        true
    }

    fn require(&mut self, token: &'static str) -> Result<(), RuleError> {
        if self.take(token) { Ok(()) } else { Err(self.expected(token)) }
    }

    fn expected(&self, expected: &'static str) -> RuleError {
        RuleError::Syntax { expected, offset: self.length - self.rest.len() }
    }
}

fn count_matchers(alternatives: &Alternatives<'_>) -> usize {
    alternatives.iter().map(Vec::len).sum()
}

fn join<'a>(
    mut left: Alternatives<'a>,
    right: Alternatives<'a>,
    needs_both: bool,
) -> Result<Alternatives<'a>, RuleError> {
    let matchers = match needs_both {
        true => count_matchers(&left) * right.len() + count_matchers(&right) * left.len(),
        false => count_matchers(&left) + count_matchers(&right),
    };
    if matchers > MATCHERS_MAX {
        return Err(RuleError::TooLarge);
    }

    if !needs_both {
        left.extend(right);
        return Ok(left);
    }

    let mut pairs = Vec::new();
    for first in &left {
        pairs.extend(right.iter().map(|second| [&first[..], &second[..]].concat()));
    }
    Ok(pairs)
}
