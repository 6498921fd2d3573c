//! Changes to request and response headers, and reading of cookies.
//!
//! A `HeaderMap` panics when it outgrows its table, which 6,554 names with colliding hashes can cause. So
//! every header whose name comes from an object is added by [`append`], which stops well before that.

use http::header::{CONNECTION, CONTENT_LENGTH, COOKIE, HOST, TRANSFER_ENCODING, UPGRADE};
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};

use super::RequestInfo;
use super::error::FilterError;
use super::variables::{Template, TooLong};

/// The limit of all headers that one filter sets, after their variables are replaced.
const EXPANDED_BYTES_MAX: usize = 128 * 1024;
/// The limits on their bytes let a client send fewer than 1,000 headers, and a backend fewer than 2,000.
const HEADERS_MAX: usize = 4096;

/// Adds a header unless the message is full. [`is_over_limit`] then keeps the request from its backend.
pub(super) fn append(headers: &mut HeaderMap, name: &HeaderName, value: HeaderValue) {
    if headers.len() < HEADERS_MAX {
        headers.append(name, value);
    }
}

/// An existing header keeps its place.
fn set(headers: &mut HeaderMap, name: &HeaderName, value: HeaderValue) {
    if headers.contains_key(name) {
        headers.insert(name, value);
    } else {
        append(headers, name, value);
    }
}

/// Whether the request may have lost a header, or its response could lose one.
pub(super) fn is_over_limit(request: &HeaderMap, response_edits: &[ResponseEdit]) -> bool {
    request.len().max(response_edits.len()) > HEADERS_MAX / 2
}

/// Removes, replaces and adds headers, in this order.
#[derive(Clone, Debug)]
pub(crate) struct HeaderModifier {
    set: Vec<(HeaderName, HeaderValue)>,
    add: Vec<(HeaderName, HeaderValue)>,
    remove: Vec<HeaderName>,
}

impl HeaderModifier {
    /// Of several entries with the same name in `set` or in `add`, only the first counts.
    pub(crate) fn new(
        set: &[(&str, &str)],
        add: &[(&str, &str)],
        remove: &[&str],
    ) -> Result<Self, FilterError> {
        let remove = remove.iter().copied().map(modifiable_name).collect::<Result<_, _>>()?;
        Ok(Self { set: parse_entries(set)?, add: parse_entries(add)?, remove })
    }

    pub(super) fn apply(&self, headers: &mut HeaderMap) {
        for name in &self.remove {
            headers.remove(name);
        }
        for (name, value) in &self.set {
            set(headers, name, value.clone());
        }
        for (name, value) in &self.add {
            append(headers, name, value.clone());
        }
    }
}

/// A change to the response that was prepared when its request passed.
#[derive(Clone, Debug)]
pub(super) struct ResponseEdit {
    pub(super) name: HeaderName,
    /// Without one, nothing is added.
    pub(super) value: Option<HeaderValue>,
    pub(super) kind: EditKind,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum EditKind {
    /// Removes the backend's header, before the other edits.
    Hide,
    Set,
    Add,
    /// Adds the header for the statuses of nginx's `add_header`.
    AddUnlessError,
}

pub(super) fn edit_response(edits: &[ResponseEdit], status: StatusCode, headers: &mut HeaderMap) {
    for edit in edits.iter().filter(|edit| edit.kind == EditKind::Hide) {
        headers.remove(&edit.name);
    }

    for ResponseEdit { name, value, kind } in edits {
        if *kind == EditKind::Set {
            headers.remove(name);
        }
        if let Some(value) = value
            && (*kind != EditKind::AddUnlessError || is_plain_success(status))
        {
            append(headers, name, value.clone());
        }
    }
}

/// Whether nginx's `add_header` applies to a response without `always`.
pub(super) fn is_plain_success(status: StatusCode) -> bool {
    matches!(status.as_u16(), 200 | 201 | 204 | 206 | 301..=304 | 307 | 308)
}

/// Replaces the variables of several headers. No value sees the change that another makes.
pub(super) fn expand_all(
    templates: &[(HeaderName, Template)],
    request: &Parts,
    info: &RequestInfo<'_>,
    captures: &[&str],
) -> Result<Vec<(HeaderName, HeaderValue)>, StatusCode> {
    let mut values = Vec::new();
    let mut bytes = 0;
    for (name, template) in templates {
        let value = template.expand(request, info, captures)?;
        bytes += value.len();
        if bytes > EXPANDED_BYTES_MAX {
            return Err(TooLong.into());
        }

        let value = HeaderValue::try_from(value).map_err(|_| StatusCode::BAD_REQUEST)?;
        values.push((name.clone(), value));
    }

    Ok(values)
}

/// Sets headers of a request. An empty value removes its header, unless that is Host.
pub(super) fn replace_all(
    values: impl IntoIterator<Item = (HeaderName, HeaderValue)>,
    headers: &mut HeaderMap,
) {
    for (name, value) in values {
        if !value.is_empty() {
            set(headers, &name, value);
        } else if name != HOST {
            headers.remove(name);
        }
    }
}

/// Removes the headers with these names. Many backends do not tell `_` from `-` in a name.
pub(super) fn remove_aliases(names: &[HeaderName], headers: &mut HeaderMap) {
    let aliases =
        headers.keys().filter(|key| names.iter().any(|it| with_dashes(it).eq(with_dashes(key))));
    for alias in aliases.cloned().collect::<Vec<_>>() {
        headers.remove(alias);
    }
}

fn with_dashes(name: &HeaderName) -> impl Iterator<Item = u8> {
    name.as_str().bytes().map(|byte| if byte == b'_' { b'-' } else { byte })
}

fn parse_entries(entries: &[(&str, &str)]) -> Result<Vec<(HeaderName, HeaderValue)>, FilterError> {
    let mut parsed: Vec<(HeaderName, HeaderValue)> = Vec::new();
    for (name, value) in entries {
        let name = modifiable_name(name)?;
        let Ok(value) = HeaderValue::from_str(value) else {
            return Err(FilterError::InvalidHeaderValue(name));
        };
        if parsed.iter().all(|(earlier, _)| *earlier != name) {
            parsed.push((name, value));
        }
    }
    Ok(parsed)
}

pub(super) fn parse_name(name: &str) -> Result<HeaderName, FilterError> {
    HeaderName::try_from(name).map_err(|_| FilterError::InvalidHeaderName(name.to_owned()))
}

/// Parses a header name, and refuses the headers that frame a message.
pub(super) fn modifiable_name(name: &str) -> Result<HeaderName, FilterError> {
    let name = parse_name(name)?;
    if [CONNECTION, CONTENT_LENGTH, TRANSFER_ENCODING, UPGRADE].contains(&name) {
        return Err(FilterError::FramingHeader(name));
    }
    Ok(name)
}

/// The value of the request's first cookie with this name.
pub(super) fn find_cookie<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    // Split as bytes, because another cookie in the same header may not be text.
    let lines = headers.get_all(COOKIE).into_iter();
    let mut cookies = lines.flat_map(|line| line.as_bytes().split(|byte| *byte == b';'));
    cookies.find_map(|cookie| {
        let (key, value) = std::str::from_utf8(cookie).ok()?.split_once('=')?;
        (key.trim() == name).then_some(value.trim())
    })
}
