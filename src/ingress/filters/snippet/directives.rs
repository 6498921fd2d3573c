//! Translates the directives of a snippet. One that is not known here makes the whole snippet unusable.

use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::{HeaderName, StatusCode};

use super::syntax::{self, Directive, SyntaxError};
use super::{AddressRule, Block, Location, ResponseHeader, Snippet, Step};
use crate::ingress::filters::access::AddressRanges;
use crate::ingress::filters::annotations::{is_absolute_url, parse_size, parse_timeout};
use crate::ingress::filters::error::FilterError;
use crate::ingress::filters::headers::{EditKind, modifiable_name};
use crate::ingress::filters::rewrite::Target;
use crate::ingress::filters::settings::RouteSettings;
use crate::ingress::filters::variables::{Template, TemplateError};
use crate::ingress::table::PathMatch;
use crate::ingress::table::budget::MEMORY;
use crate::stdx::budget::{Charge, KIB};
use crate::stdx::regex::Error as RegexError;

/// What an Ingress is charged for each regular expression of a snippet, and so the limit of one.
const EXPRESSION_BYTES: usize = 128 * KIB;
const EXPRESSIONS_MAX: usize = 32;

/// Directives with the argument that describes what the proxy always does.
const ALWAYS_IN_EFFECT: &[(&str, &str)] = &[
    ("gzip", "off"),
    ("log_not_found", "off"),
    ("proxy_buffering", "off"),
    ("proxy_cache", "off"),
    ("proxy_http_version", "1.1"),
    ("proxy_max_temp_file_size", "0"),
    ("proxy_redirect", "off"),
    ("proxy_request_buffering", "off"),
    ("server_tokens", "off"),
];

/// The start of the names of directives without which no more requests are admitted.
const TUNING_ONLY: &[&str] = &[
    "chunked_transfer_encoding",
    "client_body_buffer_size",
    "client_header_buffer_size",
    "gzip",
    "keepalive_",
    "large_client_header_buffers",
    "proxy_buffer",
    "proxy_busy_buffers_size",
    "proxy_cache_bypass",
    "proxy_max_temp_file_size",
    "proxy_request_buffering",
    "server_tokens",
];

/// Why a snippet cannot be used. The messages quote no header's value, which may be a token.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SnippetError {
    #[error(transparent)]
    Syntax(#[from] SyntaxError),
    #[error("the directive {name:?} {problem}")]
    Directive { name: String, problem: Problem },
}

/// What is wrong with one directive.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Problem {
    #[error("is not supported here")]
    Unknown,
    #[error("is not supported with these arguments")]
    Arguments,
    #[error("exceeds the limit of {EXPRESSIONS_MAX} regular expressions")]
    TooManyExpressions,
    #[error("has an unsupported regular expression: {0}")]
    Regex(#[from] RegexError),
    #[error("is invalid: {0}")]
    Filter(#[from] FilterError),
    #[error("has an unsupported value: {0}")]
    Template(#[from] TemplateError),
}

/// Where ingress-nginx would put a snippet.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Context {
    Server,
    /// The locations of an Ingress's paths.
    Configuration,
    /// The location of the request to `auth-url`.
    Auth,
}

/// What a snippet asks for.
#[derive(Debug, Default)]
pub(crate) struct ParsedSnippet {
    pub(crate) filter: Snippet,
    /// From `proxy_set_header`. An empty value removes the header.
    pub(crate) request_headers: Vec<(HeaderName, Template)>,
    /// The names of the directives that only tune nginx.
    pub(crate) ignored: Vec<String>,
    expressions: usize,
}

/// Estimates the memory of a snippet's regular expressions, without parsing it.
pub(crate) fn expression_cost(text: &str) -> usize {
    let count = text.matches("rewrite").count() + text.matches('~').count();
    count.min(EXPRESSIONS_MAX) * EXPRESSION_BYTES
}

/// Directives that stand for one of the `settings` change it.
pub(crate) fn parse_snippet(
    text: &str,
    context: Context,
    settings: &mut RouteSettings,
) -> Result<ParsedSnippet, SnippetError> {
    let mut parsed = ParsedSnippet::default();
    let mut top = Block::default();

    for directive in syntax::parse(text)? {
        match &directive.block {
            Some(inner) if directive.name == "location" && context != Context::Auth => {
                parsed.add_location(&directive, inner)?;
            }
            Some(_) => return Err(refuse(&directive, Problem::Unknown)),
            None => {
                let added = parsed.add_at_top(&directive, context, &mut top, settings);
                added.map_err(|problem| refuse(&directive, problem))?;
            }
        }
    }

    settings.skip_access_log |= top.skips_access_log;
    parsed.filter.top = top;
    Ok(parsed)
}

fn refuse(directive: &Directive, problem: Problem) -> SnippetError {
    SnippetError::Directive { name: directive.name.clone(), problem }
}

fn arguments(directive: &Directive) -> Vec<&str> {
    directive.arguments.iter().map(String::as_str).collect()
}

impl ParsedSnippet {
    fn add_at_top(
        &mut self,
        directive: &Directive,
        context: Context,
        top: &mut Block,
        settings: &mut RouteSettings,
    ) -> Result<(), Problem> {
        match (directive.name.as_str(), &arguments(directive)[..]) {
            ("proxy_set_header", [name, value]) => self.add_request_header(name, value)?,
            ("proxy_set_header", _) => return Err(Problem::Arguments),
            ("proxy_pass_request_body", ["off"]) if context == Context::Auth => {}
            _ if context == Context::Auth => self.skip_if_harmless(directive)?,
            ("client_max_body_size", [size]) => {
                let size = parse_size(size).map_err(|_| Problem::Arguments)?;
                settings.body_bytes_max = (size > 0).then_some(size);
            }
            (
                name @ ("proxy_connect_timeout" | "proxy_send_timeout" | "proxy_read_timeout"),
                [text],
            ) => {
                let setting = match name {
                    "proxy_connect_timeout" => &mut settings.connect_timeout,
                    "proxy_send_timeout" => &mut settings.send_timeout,
                    _ => &mut settings.read_timeout,
                };
                *setting = Some(parse_timeout(text).map_err(|_| Problem::Arguments)?);
            }
            _ => self.add_to_block(directive, top)?,
        }

        Ok(())
    }

    fn add_request_header(&mut self, name: &str, value: &str) -> Result<(), Problem> {
        // The proxy passes WebSockets on, and frames each message, by itself.
        let name = name.to_ascii_lowercase();
        if matches!((name.as_str(), value), ("upgrade" | "connection", _) | ("content-length", ""))
        {
            return Ok(());
        }

        self.request_headers.push((modifiable_name(&name)?, Template::parse(value)?));
        Ok(())
    }

    fn add_location(&mut self, head: &Directive, inner: &[Directive]) -> Result<(), SnippetError> {
        let words = arguments(head);
        let path = self.location_path(&words).map_err(|problem| refuse(head, problem))?;

        let mut block = Block::default();
        for directive in inner {
            let added = self.add_to_block(directive, &mut block);
            added.map_err(|problem| refuse(directive, problem))?;
        }

        let excludes_expressions = words.first() == Some(&"^~");
        self.filter.locations.push(Location { path, excludes_expressions, block });
        Ok(())
    }

    fn location_path(&mut self, words: &[&str]) -> Result<PathMatch, Problem> {
        match words {
            ["=", path] => Ok(PathMatch::exact(path)),
            ["~", pattern] => self.compile(pattern, false),
            ["~*", pattern] => self.compile(pattern, true),
            ["^~", path] | [path] if path.starts_with('/') => Ok(PathMatch::string_prefix(path)),
            _ => Err(Problem::Arguments),
        }
    }

    fn add_to_block(&mut self, directive: &Directive, block: &mut Block) -> Result<(), Problem> {
        if directive.block.is_some() {
            return Err(Problem::Unknown);
        }

        let words = arguments(directive);
        match directive.name.as_str() {
            "rewrite" => block.steps.push(self.parse_rewrite(&words)?),
            "return" => block.steps.push(parse_return(&words)?),
            name @ ("allow" | "deny") => {
                let ranges = match words[..] {
                    ["all"] => None,
                    [range] => Some(AddressRanges::parse(range)?),
                    _ => return Err(Problem::Arguments),
                };
                block.address_rules.push(AddressRule { allows: name == "allow", ranges });
            }
            "add_header" => block.response_headers.push(parse_added_header(&words)?),
            "more_set_headers" => {
                for line in words {
                    let (name, value) = line.split_once(':').unwrap_or((line, ""));
                    block.response_headers.push(replaced_header(name, value, EditKind::Set)?);
                }
            }
            name @ ("more_clear_headers" | "proxy_hide_header") => {
                let kind = if name == "proxy_hide_header" { EditKind::Hide } else { EditKind::Set };
                for header in words {
                    block.response_headers.push(replaced_header(header, "", kind)?);
                }
            }
            "access_log" if words == ["off"] => block.skips_access_log = true,
            _ => self.skip_if_harmless(directive)?,
        }

        Ok(())
    }

    fn skip_if_harmless(&mut self, directive: &Directive) -> Result<(), Problem> {
        let name = directive.name.as_str();
        if let [argument] = arguments(directive)[..]
            && ALWAYS_IN_EFFECT.contains(&(name, argument))
        {
            return Ok(());
        }

        if !TUNING_ONLY.iter().any(|start| name.starts_with(start)) {
            return Err(Problem::Unknown);
        }
        self.ignored.push(name.to_owned());
        Ok(())
    }

    fn parse_rewrite(&mut self, words: &[&str]) -> Result<Step, Problem> {
        let [pattern, target, flag @ ..] = words else { return Err(Problem::Arguments) };
        let pattern = self.compile(pattern, false)?;

        let status = match flag {
            ["permanent"] => StatusCode::MOVED_PERMANENTLY,
            ["redirect"] => StatusCode::FOUND,
            [] | ["last" | "break"] if is_absolute_url(target) => StatusCode::FOUND,
            [] | ["last" | "break"] => {
                let target = Target::parse_rewrite(target)?;
                return Ok(Step::Rewrite { pattern, target, is_last: !flag.is_empty() });
            }
            _ => return Err(Problem::Arguments),
        };

        let url = Target::parse_rewrite(&absolute_url(target))?;
        Ok(Step::Redirect { pattern: Some(pattern), url, status })
    }

    fn compile(&mut self, pattern: &str, ignores_case: bool) -> Result<PathMatch, Problem> {
        self.expressions += 1;
        if self.expressions > EXPRESSIONS_MAX {
            return Err(Problem::TooManyExpressions);
        }

        let mut charge = Charge::standalone(MEMORY, EXPRESSION_BYTES);
        let path = PathMatch::unanchored_regex(pattern, ignores_case, &mut charge)?;
        self.filter.regex_size += path.regex().map_or(0, |regex| regex.size());
        Ok(path)
    }
}

/// A redirect to a mere path could leave the host, if a group made it start with two slashes.
fn absolute_url(target: &str) -> String {
    if target.starts_with('/') {
        format!("$scheme://$http_host{target}")
    } else {
        target.to_owned()
    }
}

fn parse_return(words: &[&str]) -> Result<Step, Problem> {
    let (code, text) = match *words {
        [url] if is_absolute_url(url) => ("302", Some(url)),
        // nginx closes the connection instead of answering.
        ["444"] => ("403", None),
        [code] => (code, None),
        [code, text] => (code, Some(text)),
        _ => return Err(Problem::Arguments),
    };
    let status: StatusCode = code.parse().map_err(|_| Problem::Arguments)?;

    match (status.as_u16(), text) {
        (301..=303 | 307 | 308, Some(url)) => {
            let url = Target::parse_without_query(&absolute_url(url))?;
            Ok(Step::Redirect { pattern: None, url, status })
        }
        (204, _) => Ok(Step::Respond { status, text: Some(Bytes::new()) }),
        (200..=299 | 400..=599, _) if !text.is_some_and(|text| text.contains('$')) => {
            Ok(Step::Respond { status, text: text.map(|text| Bytes::from(text.to_owned())) })
        }
        _ => Err(Problem::Arguments),
    }
}

fn parse_added_header(words: &[&str]) -> Result<ResponseHeader, Problem> {
    let (name, value, kind) = match *words {
        [name, value] => (name, value, EditKind::AddUnlessError),
        [name, value, "always"] => (name, value, EditKind::Add),
        _ => return Err(Problem::Arguments),
    };

    // The text of a `return` has a type already.
    let name = modifiable_name(name)?;
    let kind = if name == CONTENT_TYPE { EditKind::Set } else { kind };
    Ok(ResponseHeader { name, value: parse_folded(value)?, kind })
}

fn replaced_header(name: &str, value: &str, kind: EditKind) -> Result<ResponseHeader, Problem> {
    // Options such as `-s 404`, and wildcards, would be valid header names.
    if name.starts_with('-') || name.contains('*') {
        return Err(Problem::Arguments);
    }

    let name = modifiable_name(name.trim().trim_end_matches(':'))?;
    Ok(ResponseHeader { name, value: parse_folded(value)?, kind })
}

/// Long values such as a Content-Security-Policy are often written on several lines.
fn parse_folded(value: &str) -> Result<Template, TemplateError> {
    let lines: Vec<&str> = value.lines().map(str::trim).collect();
    Template::parse(lines.join(" ").trim())
}
