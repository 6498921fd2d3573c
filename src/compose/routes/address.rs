//! The address of a site: a host name, and optionally a path below it.

use std::fmt;
use std::str::FromStr;

use super::host_flag::{HostError, parse_host_name};

pub(crate) const ROOT: &str = "/";
const PATH_BYTES_MAX: usize = 200;

/// An entry of `hosts`, such as `shop.example.com` or `shop.example.com/api`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Address {
    pub host: String,
    /// It ends in a slash only if it is [`ROOT`].
    pub path: String,
}

impl Address {
    pub(crate) fn root_of(host: &str) -> Self {
        Self { host: host.to_owned(), path: ROOT.to_owned() }
    }
}

/// Returns a path without its trailing slash. It has only characters that no client or server would spell in
/// another way.
pub(super) fn parse_path(text: &str) -> Result<String, HostError> {
    let is_plain = |letter: char| letter.is_ascii_alphanumeric() || "-._~".contains(letter);
    let is_element =
        |element: &str| !matches!(element, "" | "." | "..") && element.chars().all(is_plain);

    match text.trim_end_matches('/').strip_prefix('/') {
        None if text == ROOT => Ok(ROOT.to_owned()),
        Some(rest) if text.len() <= PATH_BYTES_MAX && rest.split('/').all(is_element) => {
            Ok(format!("/{rest}"))
        }
        _ => Err(HostError::InvalidPath(text.to_owned())),
    }
}

impl FromStr for Address {
    type Err = HostError;

    fn from_str(text: &str) -> Result<Self, HostError> {
        let text = text.trim();
        if text.contains(':') {
            return Err(HostError::InvalidHost(text.to_owned()));
        }

        let (host, path) = text.find('/').map_or((text, ROOT), |slash| text.split_at(slash));
        Ok(Self { host: parse_host_name(host)?, path: parse_path(path)? })
    }
}

impl fmt::Display for Address {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}{}", self.host, self.path.trim_end_matches('/'))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_a_host_and_a_plain_path() {
        for (text, expected) in [("Shop.test/", "shop.test"), ("a.test/Api/v1/", "a.test/Api/v1")] {
            assert_eq!(text.parse::<Address>().unwrap().to_string(), expected);
        }
        for text in
            ["/api", "https://a.test", "a.test//b", "a.test/b/../c", "a.test/*", "a.test/%61"]
        {
            assert!(text.parse::<Address>().is_err(), "{text}");
        }
    }
}
