//! Rewrites of a backend's redirects and cookies: `proxy-redirect-*` and `proxy-cookie-*`.

use http::header::{Entry, LOCATION, REFRESH, SET_COOKIE};
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue};

use super::RequestInfo;
use super::variables::Template;

/// What is longer is left as the backend sent it, because each replacement can be longer than its original.
const REWRITTEN_BYTES_MAX: usize = 128 * 1024;

/// Each pair is the text to find and its replacement.
#[derive(Debug)]
pub(crate) struct ResponseRewrite {
    pub(super) location: Option<(Template, Template)>,
    pub(super) cookie_domain: Option<(String, String)>,
    pub(super) cookie_path: Option<(String, String)>,
}

/// The prefix to replace in the redirects that answer one request.
pub(super) struct LocationRewrite {
    from: String,
    to: String,
}

impl LocationRewrite {
    fn apply(&self, url: &str) -> Option<String> {
        Some(format!("{}{}", self.to, url.strip_prefix(&self.from)?))
    }
}

impl ResponseRewrite {
    pub(super) fn location_rewrite(
        &self,
        request: &Parts,
        info: &RequestInfo<'_>,
    ) -> Option<LocationRewrite> {
        let (from, to) = self.location.as_ref()?;
        let from = from.expand(request, info, &[]).ok()?;
        let to = to.expand(request, info, &[]).ok()?;
        Some(LocationRewrite { from, to })
    }

    pub(super) fn apply(&self, location: Option<&LocationRewrite>, headers: &mut HeaderMap) {
        if let Some(location) = location {
            replace_values(headers, LOCATION, |url| location.apply(url));
            replace_values(headers, REFRESH, |refresh| {
                let (delay, url) = refresh.split_at(refresh.to_ascii_lowercase().find("url=")? + 4);
                Some(format!("{delay}{}", location.apply(url)?))
            });
        }

        if self.cookie_domain.is_some() || self.cookie_path.is_some() {
            replace_values(headers, SET_COOKIE, |cookie| {
                let mut parts = cookie.split(';');
                let mut rewritten = parts.next()?.to_owned();
                for attribute in parts {
                    rewritten.push(';');
                    rewritten += self.cookie_attribute(attribute).as_deref().unwrap_or(attribute);
                    if rewritten.len() > REWRITTEN_BYTES_MAX {
                        return None;
                    }
                }
                Some(rewritten)
            });
        }
    }

    /// The replacement of an attribute such as ` Path=/app`, if it has one.
    fn cookie_attribute(&self, attribute: &str) -> Option<String> {
        let (name, value) = attribute.split_once('=')?;
        if name.trim().eq_ignore_ascii_case("path") {
            let (from, to) = self.cookie_path.as_ref()?;
            return Some(format!("{name}={to}{}", value.trim().strip_prefix(from)?));
        }

        let (from, to) = self.cookie_domain.as_ref()?;
        let domain = value.trim().trim_start_matches('.');
        let matches = name.trim().eq_ignore_ascii_case("domain")
            && domain.eq_ignore_ascii_case(from.trim_start_matches('.'));
        matches.then(|| format!("{name}={to}"))
    }
}

fn replace_values(
    headers: &mut HeaderMap,
    name: HeaderName,
    replace: impl Fn(&str) -> Option<String>,
) {
    let Entry::Occupied(mut entry) = headers.entry(name) else { return };
    let mut total = 0;
    for value in entry.iter_mut() {
        let text = value.to_str().ok().and_then(&replace);
        total += text.as_ref().map_or(0, String::len);
        if total > REWRITTEN_BYTES_MAX {
            return;
        }

        if let Some(replacement) = text.and_then(|text| HeaderValue::try_from(text).ok()) {
            *value = replacement;
        }
    }
}
