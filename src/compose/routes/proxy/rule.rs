//! Finds the host names and the path in the rule of a Traefik router. The ingress parses the whole rule.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use regex::Regex;
use serde::{Deserialize, Serialize};

use crate::compose::routes::parse_host_name;

/// A matcher with its quoted arguments, such as ``!Path(`/a`, `/b`)``.
static MATCHER: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(r#"(!?)\s*(\w+)\s*\(((?:\s*(?:`[^`]*`|"[^"]*")\s*,?)+)\s*\)"#).expect("it is valid")
});
static ARGUMENT: LazyLock<Regex> =
    LazyLock::new(|| Regex::new(r#"`([^`]*)`|"([^"]*)""#).expect("it is valid"));

/// An expression such as ``Host(`shop.example.com`) && PathPrefix(`/api`)``.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Rule {
    pub text: String,
    /// The names that `Host` matchers ask for.
    pub hosts: BTreeSet<String>,
    /// The first path that the rule asks for, if any.
    pub path: Option<String>,
    /// Whether the rule has matchers that only Traefik 2 knows.
    pub is_version_2: bool,
    /// Whether requests for other names than `hosts` can match.
    pub takes_other_hosts: bool,
    /// Why the ingress cannot serve the rule.
    pub fault: Option<String>,
}

impl Rule {
    pub(crate) fn parse(text: &str) -> Self {
        let mut rule = Self { text: text.trim().to_owned(), ..Self::default() };
        for matcher in MATCHER.captures_iter(text) {
            let arguments = ARGUMENT.captures_iter(&matcher[3]);
            let arguments = arguments.filter_map(|it| Some(it.get(1).or(it.get(2))?.as_str()));
            rule.add_matcher(&matcher[2], &Vec::from_iter(arguments), &matcher[1] == "!");
        }

        let operators = MATCHER.replace_all(text, "");
        if operators.contains(|letter: char| !letter.is_whitespace() && !"()!&|".contains(letter)) {
            rule.fault =
                Some("its rule is not a list of matchers such as Host(`example.com`)".into());
        }
        rule.takes_other_hosts |= rule.hosts.is_empty() || has_alternative_without_host(text);
        rule
    }

    fn add_matcher(&mut self, name: &str, arguments: &[&str], is_negated: bool) {
        let name = name.to_lowercase();
        let takes_one = !name.starts_with("header") && !name.starts_with("query");
        self.is_version_2 |= name.starts_with("headers")
            || name == "hostheader"
            || (takes_one && arguments.len() > 1)
            || (name == "query" && arguments.iter().any(|it| it.contains('=')));

        let has_placeholder = arguments.iter().any(|argument| has_placeholder(argument));
        if has_placeholder && ["hostregexp", "path", "pathprefix"].contains(&name.as_str()) {
            self.fault = Some(
                "its rule has a {placeholder} of Traefik 2; write it as in Traefik 3, with \
                 HostRegexp or PathRegexp"
                    .into(),
            );
        }

        match name.as_str() {
            _ if is_negated => {}
            "host" | "hostheader" => {
                for argument in arguments {
                    match parse_host_name(argument) {
                        Ok(host) => {
                            self.takes_other_hosts |= host.starts_with('*');
                            self.hosts.insert(host);
                        }
                        Err(_) if argument.parse::<std::net::IpAddr>().is_ok() => {
                            self.takes_other_hosts = true;
                        }
                        Err(error) => self.fault = Some(format!("in its rule, {error}")),
                    }
                }
            }
            "hostregexp" => self.takes_other_hosts = true,
            "path" | "pathprefix" if self.path.is_none() => {
                self.path = arguments.first().map(|&path| path.to_owned());
            }
            _ => {}
        }
    }

    /// Whether a request may match both rules. In case of doubt, the answer is yes.
    pub(super) fn may_overlap(&self, other: &Self) -> bool {
        self.takes_other_hosts || other.takes_other_hosts || !self.hosts.is_disjoint(&other.hosts)
    }
}

/// Recognizes `{name}` and `{name:pattern}`, but not a repetition such as `{1,3}`.
fn has_placeholder(argument: &str) -> bool {
    argument.split('{').skip(1).any(|rest| rest.starts_with(|letter: char| letter.is_alphabetic()))
}

/// Whether a rule has the form `A || B`, where one side names no host.
fn has_alternative_without_host(text: &str) -> bool {
    let outline = MATCHER.replace_all(text, |matcher: &regex::Captures| {
        let is_host = matcher[1].is_empty() && matcher[2].eq_ignore_ascii_case("host");
        if is_host { "H" } else { "" }
    });

    // A rule in parentheses is split as if it had none, unless a host stands outside them.
    let mut depth = 0_i32;
    let has_outer_host = outline.chars().any(|letter| {
        depth += i32::from(letter == '(') - i32::from(letter == ')');
        letter == 'H' && depth == 0
    });

    depth = 0;
    let mut alternatives = outline.split(|letter| {
        depth += i32::from(letter == '(') - i32::from(letter == ')');
        letter == '|' && (depth == 0 || !has_outer_host)
    });
    // Splitting at each bar leaves an empty part within every `||`.
    let mut position = 0;
    alternatives.any(|part| {
        position += 1;
        position % 2 == 1 && !part.contains('H')
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rule_is_limited_to_its_hosts_only_if_every_alternative_names_one() {
        for (text, takes_other_hosts) in [
            ("Host(`a.test`)", false),
            ("Host(`a.test`) && (PathPrefix(`/x`) || Path(`/y`))", false),
            ("(Host(`a.test`) || Host(`b.test`)) && PathPrefix(`/x`)", false),
            ("Host(`a.test`) && PathPrefix(`/x`) || Path(`/y`)", true),
            ("(Host(`a.test`) || Path(`/y`))", true),
            ("!Host(`a.test`)", true),
            ("Host(`*.a.test`)", true),
            ("HostRegexp(`^.+\\.test$`)", true),
        ] {
            let rule = Rule::parse(text);
            assert_eq!((rule.takes_other_hosts, rule.fault), (takes_other_hosts, None), "{text}");
        }
    }

    #[test]
    fn what_the_ingress_cannot_serve_is_a_fault() {
        for text in ["Host(``)", "Host('a.test')", "Host:a.test", "HostRegexp(`{sub:.+}.test`)"] {
            assert!(Rule::parse(text).fault.is_some(), "{text}");
        }

        let rule = Rule::parse("Host(`A.test`, `b.test`) && Path(`/x`)");
        assert!(rule.is_version_2 && rule.hosts.contains("a.test"));
        assert_eq!(rule.path.as_deref(), Some("/x"));
    }
}
