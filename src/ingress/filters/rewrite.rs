//! Rewrites of a request's path and host: Gateway API's URLRewrite, and `rewrite-target`.

use http::header::HOST;
use http::request::Parts;
use http::uri::{Authority, PathAndQuery};
use http::{HeaderName, HeaderValue, StatusCode, Uri};
use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, utf8_percent_encode};

use super::error::FilterError;
use super::variables::{self, Template, TemplateError, TooLong};
use super::{RequestInfo, headers};
use crate::ingress::table::PathMatch;
use crate::stdx::encoding::percent;

/// The characters that cannot stand in a URL.
const INVALID_IN_URL: &AsciiSet = &CONTROLS.add(b' ').add(b'"').add(b'<').add(b'>').add(b'`');
const INVALID_IN_TARGET: &AsciiSet = &INVALID_IN_URL.add(b'#');
const INVALID_IN_PATH: &AsciiSet = &INVALID_IN_TARGET.add(b'?');

pub(super) fn encode_url(url: &str) -> String {
    utf8_percent_encode(url, INVALID_IN_URL).to_string()
}

/// Replaces a path, or the elements of it that a route matched.
#[derive(Clone, Debug)]
pub(crate) struct PathModifier {
    /// How many path elements to replace, or `None` for all.
    elements: Option<usize>,
    replacement: String,
}

impl PathModifier {
    pub(crate) fn full(path: &str) -> Self {
        Self { elements: None, replacement: utf8_percent_encode(path, INVALID_IN_PATH).to_string() }
    }

    /// `matched` is the route's path prefix.
    pub(crate) fn prefix(matched: &str, replacement: &str) -> Self {
        let elements = matched.split('/').filter(|element| !element.is_empty()).count();
        Self { elements: Some(elements), ..Self::full(replacement.trim_end_matches('/')) }
    }

    fn apply(&self, path: &str) -> String {
        let slash = self.elements.and_then(|count| path.match_indices('/').nth(count));
        let rest = slash.map_or("", |(index, _)| &path[index..]);
        with_leading_slash(format!("{}{rest}", self.replacement))
    }
}

/// The path and query of `uri` after an optional change of the path.
pub(super) fn modified_target(modifier: Option<&PathModifier>, uri: &Uri) -> String {
    match modifier {
        Some(modifier) => append_query(modifier.apply(uri.path()), uri),
        None => variables::path_and_query(uri).to_owned(),
    }
}

pub(super) fn with_leading_slash(path: String) -> String {
    if path.starts_with('/') { path } else { format!("/{path}") }
}

fn append_query(mut target: String, uri: &Uri) -> String {
    if let Some(query) = variables::query(uri) {
        target.push(if target.contains('?') { '&' } else { '?' });
        target += query;
    }
    target
}

/// Refuses a dot segment, which a capture can produce from a normalized path: `/app(.*)` to `/public/$1`
/// would turn `/app../secret` into `/public/../secret`.
pub(super) fn set_target(request: &mut Parts, target: &str) -> Result<(), StatusCode> {
    let target = utf8_percent_encode(target, INVALID_IN_TARGET).to_string();
    let target = PathAndQuery::try_from(target).map_err(|_| StatusCode::BAD_REQUEST)?;

    let decoded = percent::decode(target.path());
    // Some servers also take `..;` and `..\` for a dot segment.
    let is_dot_segment = |segment: &str| matches!(segment.split(';').next(), Some("." | ".."));
    if decoded.split(['/', '\\']).any(is_dot_segment) {
        return Err(StatusCode::BAD_REQUEST);
    }

    request.uri = Uri::from(target);
    Ok(())
}

/// Removes `prefix` from the start of the request's path, in upper or lower case.
///
/// A route may also match another spelling, such as `/tool%2Fx/admin`. That is refused, because what would be
/// left of it is not the path whose access control the request has passed.
pub(super) fn strip_path(request: &mut Parts, prefix: &str) -> Result<(), StatusCode> {
    match request.uri.path().split_at_checked(prefix.len()) {
        Some((start, rest))
            if start.eq_ignore_ascii_case(prefix) && (rest.is_empty() || rest.starts_with('/')) =>
        {
            let target = append_query(with_leading_slash(rest.to_owned()), &request.uri);
            set_target(request, &target)
        }
        _ => Err(StatusCode::BAD_REQUEST),
    }
}

pub(super) fn check_hostname(hostname: &str) -> Result<(), FilterError> {
    match Authority::try_from(hostname) {
        Ok(authority) if authority.host() == hostname => Ok(()),
        _ => Err(FilterError::InvalidHostname(hostname.to_owned())),
    }
}

/// Gateway API's URLRewrite filter.
#[derive(Clone, Debug)]
pub(crate) struct UrlRewrite {
    host: Option<HeaderValue>,
    path: Option<PathModifier>,
}

impl UrlRewrite {
    pub(crate) fn new(
        hostname: Option<&str>,
        path: Option<PathModifier>,
    ) -> Result<Self, FilterError> {
        hostname.map(check_hostname).transpose()?;
        Ok(Self { host: hostname.and_then(|hostname| hostname.parse().ok()), path })
    }

    pub(super) fn apply(&self, request: &mut Parts) -> Result<(), StatusCode> {
        if let Some(host) = &self.host {
            request.headers.insert(HOST, host.clone());
        }
        if self.path.is_some() {
            let target = modified_target(self.path.as_ref(), &request.uri);
            set_target(request, &target)?;
        }
        Ok(())
    }
}

/// A path or URL with variables, to which the request's query may be appended.
#[derive(Clone, Debug)]
pub(super) struct Target {
    template: Template,
    appends_query: bool,
}

impl Target {
    /// As the replacement of nginx's `rewrite`: the query is appended unless the text ends with `?`.
    pub(super) fn parse_rewrite(text: &str) -> Result<Self, TemplateError> {
        let template = Template::parse(text.strip_suffix('?').unwrap_or(text))?;
        Ok(Self { template, appends_query: !text.ends_with('?') })
    }

    pub(super) fn parse_without_query(text: &str) -> Result<Self, TemplateError> {
        Ok(Self { template: Template::parse(text)?, appends_query: false })
    }

    pub(super) fn expand(
        &self,
        request: &Parts,
        info: &RequestInfo<'_>,
        captures: &[&str],
    ) -> Result<String, TooLong> {
        let target = self.template.expand(request, info, captures)?;
        Ok(if self.appends_query { append_query(target, &request.uri) } else { target })
    }
}

/// The groups of a route's regular expression. As in routing, it is matched against the decoded path. The
/// groups are taken from the encoded path, so the backend gets the client's escapes, such as `%2F`.
pub(super) fn capture<'a>(matcher: &PathMatch, uri: &'a Uri) -> Vec<&'a str> {
    let Some(regex) = matcher.regex() else { return Vec::new() };

    let path = uri.path();
    let decoded = path.contains('%').then(|| decode_with_offsets(path));
    let offset = |index: usize| decoded.as_ref().map_or(index, |decoded| decoded.offsets[index]);

    let mut groups = regex.create_captures();
    regex.captures(decoded.as_ref().map_or(path, |decoded| decoded.text.as_str()), &mut groups);

    let texts = groups.iter().map(|group| path.get(offset(group?.start)..offset(group?.end)));
    texts.map(Option::unwrap_or_default).collect()
}

/// A decoded path with merged slashes.
pub(super) struct DecodedPath {
    pub(super) text: String,
    /// The offset in the encoded path of each byte, and of the end.
    pub(super) offsets: Vec<usize>,
}

pub(super) fn decode_with_offsets(path: &str) -> DecodedPath {
    let mut bytes = Vec::new();
    let mut offsets = Vec::new();
    let mut offset = 0;
    for byte in percent_decode_str(path) {
        if byte != b'/' || bytes.last() != Some(&b'/') {
            bytes.push(byte);
            offsets.push(offset);
        }

        let is_escape = matches!(path.as_bytes()[offset..], [b'%', high, low, ..]
            if high.is_ascii_hexdigit() && low.is_ascii_hexdigit());
        offset += if is_escape { 3 } else { 1 };
    }
    offsets.push(path.len());

    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        text += chunk.valid();
        text.extend(chunk.invalid().iter().map(|_| '?'));
    }
    DecodedPath { text, offsets }
}

/// Sets the path and headers from values with variables.
#[derive(Debug)]
pub(crate) struct TemplateRewrite {
    pub(super) path: PathMatch,
    pub(super) target: Option<Target>,
    pub(super) headers: Vec<(HeaderName, Template)>,
}

impl TemplateRewrite {
    pub(super) fn apply(
        &self,
        request: &mut Parts,
        info: &RequestInfo<'_>,
    ) -> Result<(), StatusCode> {
        let uri = request.uri.clone();
        let captures = capture(&self.path, &uri);
        let captures = &captures[..];

        let target = self.target.as_ref().map(|target| target.expand(request, info, captures));
        let target = target.transpose()?;

        let values = headers::expand_all(&self.headers, request, info, captures)?;
        headers::replace_all(values, &mut request.headers);

        target.map_or(Ok(()), |target| set_target(request, &with_leading_slash(target)))
    }
}
