//! Changes to request and response headers, and reading of cookies.

use http::header::{CONNECTION, CONTENT_LENGTH, COOKIE, TRANSFER_ENCODING, UPGRADE};
use http::{HeaderMap, HeaderName, HeaderValue};

use super::error::FilterError;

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
            headers.insert(name, value.clone());
        }
        for (name, value) in &self.add {
            headers.append(name, value.clone());
        }
    }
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
