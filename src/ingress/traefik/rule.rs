//! Parses the rule of a route, such as ``Host(`a`) && (Path(`/b`) || !Method(`GET`))``, into alternatives.

use std::collections::BTreeSet;

const TEXT_BYTES_MAX: usize = 16 * 1024;
const DEPTH_MAX: usize = 16;
/// The limit on the matchers of all alternatives together.
const MATCHERS_MAX: usize = 1024;

/// In version 2 of Traefik, these take several values, of which one must match.
const LIST_MATCHERS: [&str; 7] =
    ["ClientIP", "Host", "HostHeader", "HostRegexp", "Method", "Path", "PathPrefix"];
const OTHER_MATCHERS: [&str; 5] = ["Header", "HeaderRegexp", "PathRegexp", "Query", "QueryRegexp"];
/// Version 3 has other names for these.
const OLD_MATCHERS: [&str; 3] = ["Headers", "HeadersRegexp", "HostHeader"];
/// A rule that cannot be read stands for all hosts if it names more than this.
const NAMED_HOSTS_MAX: usize = 100;

#[derive(Debug, thiserror::Error)]
pub(super) enum RuleError {
    #[error("it is too long, or has too many alternatives")]
    TooLarge,
    #[error("a value with a backslash must be in backticks")]
    Escape,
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

pub(super) struct Rule<'a> {
    pub(super) alternatives: Alternatives<'a>,
    /// Whether version 3 of Traefik rejects the rule: for a list, an empty value, or a matcher's name.
    pub(super) is_outdated: bool,
}

/// Returns a short rule for all that some rules may match, as far as their hosts tell without parsing.
pub(super) fn widen<'a>(rules: impl Iterator<Item = &'a str>) -> String {
    let mut hosts = BTreeSet::new();
    let mut is_for_any_host = false;
    for rule in rules {
        let lists = rule.split("Host(").skip(1).filter_map(|rest| rest.split(')').next());
        let names = lists.flat_map(|list| list.split(['`', '"']).skip(1).step_by(2));
        hosts.extend(names.map(|name| format!("Host(`{name}`)")));
        is_for_any_host |= !rule.contains("Host(") || rule.contains("HostRegexp(");
    }

    is_for_any_host |= hosts.len() > NAMED_HOSTS_MAX;
    let named = Vec::from_iter(hosts).join(" || ");
    if is_for_any_host || parse(&named).is_err() { "PathPrefix(`/`)".to_owned() } else { named }
}

pub(super) fn parse(text: &str) -> Result<Rule<'_>, RuleError> {
    if text.len() > TEXT_BYTES_MAX {
        return Err(RuleError::TooLarge);
    }

    let mut parser = Parser { length: text.len(), rest: text, depth: 0, is_outdated: false };
    let alternatives = parser.any_of(false)?;
    if !parser.rest.trim().is_empty() {
        return Err(parser.expected("&& or ||"));
    }
    Ok(Rule { alternatives, is_outdated: parser.is_outdated })
}

/// Negations move down to the matchers, so below one, `&&` and `||` change places.
struct Parser<'a> {
    length: usize,
    rest: &'a str,
    depth: usize,
    is_outdated: bool,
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

        let name = usual_spelling(name);
        self.is_outdated |= OLD_MATCHERS.contains(&name);

        self.require("(")?;
        let mut matcher = Matcher { is_negated, name, first: self.string()?, second: None };
        let mut alternatives = vec![vec![matcher.clone()]];
        while self.take(",") && !self.rest.trim_start().starts_with(')') {
            if LIST_MATCHERS.contains(&name) {
                self.is_outdated = true;
                matcher.first = self.string()?;
                alternatives = join(alternatives, vec![vec![matcher.clone()]], is_negated)?;
            } else {
                matcher.second = Some(self.string()?);
                alternatives = vec![vec![matcher]];
                self.take(",");
                break;
            }
        }

        self.require(")")?;
        Ok(alternatives)
    }

    fn string(&mut self) -> Result<&'a str, RuleError> {
        let quote = ["`", "\""].into_iter().find(|quote| self.take(quote));
        let parts = quote.and_then(|quote| self.rest.split_once(quote));
        let (text, rest) = parts.ok_or_else(|| self.expected("a value in backticks"))?;

        // Between double quotes, Go would read a backslash as an escape.
        if quote != Some("`") && text.contains('\\') {
            return Err(RuleError::Escape);
        }

        self.is_outdated |= text.is_empty();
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

/// Traefik also takes the name of a matcher in lower case, in upper case, and with one capital.
fn usual_spelling(name: &str) -> &str {
    let is_allowed = !name.contains(char::is_lowercase) || !name[1..].contains(char::is_uppercase);
    let mut known = LIST_MATCHERS.into_iter().chain(OTHER_MATCHERS).chain(OLD_MATCHERS);
    known.find(|known| is_allowed && known.eq_ignore_ascii_case(name)).unwrap_or(name)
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

    // Copying would take quadratic time for a long row of `&&`.
    if let [only] = &right[..] {
        left.iter_mut().for_each(|matchers| matchers.extend_from_slice(only));
        return Ok(left);
    }

    let mut pairs = Vec::new();
    for first in &left {
        pairs.extend(right.iter().map(|second| [&first[..], &second[..]].concat()));
    }
    Ok(pairs)
}
