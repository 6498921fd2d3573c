//! CEL URL functions, which parse URLs like Go's `ParseRequestURI`.
//!
//! The `url` crate follows the WHATWG standard instead: it rejects `/path`, drops default ports and
//! rewrites hosts, which would change the results of CEL rules.

use std::collections::BTreeMap;

use percent_encoding::{percent_decode_str, percent_encode_byte};

use super::{
    CostMeter, Function, FunctionCostModel, Result, UNIT, Val, define_strict_function,
    evaluation_error, no_such_overload_error,
};
use crate::object::cel::types::DYN;
use crate::object::cel::value::MapKey;

const PART: &str = ".URL > string";

pub(super) const FUNCTIONS: &[Function] = &[
    define_strict_function(
        "url",
        "string > URL",
        FunctionCostModel::Scan,
        |a, _| match Url::parse(a[0].try_as_str()?) {
            Ok(url) => Ok(Val::Url(url.into())),
            Err(cause) => Err(evaluation_error(format!(
                "URL parse error during conversion from string: {cause}"
            ))),
        },
    ),
    define_strict_function("isURL", "string > bool", UNIT, |a, meter| {
        meter.charge_bytes(a[0].length_or_one())?;
        Ok(Url::parse(a[0].try_as_str()?).is_ok().into())
    }),
    define_strict_function("getScheme", PART, UNIT, |a, _| url_component(&a[0], |url| &url.scheme)),
    define_strict_function("getHost", PART, UNIT, |a, _| url_component(&a[0], |url| &url.host)),
    define_strict_function("getHostname", PART, UNIT, |a, _| {
        url_component(&a[0], |url| split_port(&url.host).0.trim_matches(['[', ']']))
    }),
    define_strict_function("getPort", PART, UNIT, |a, _| {
        url_component(&a[0], |url| split_port(&url.host).1)
    }),
    define_strict_function("getEscapedPath", PART, UNIT, |a, _| {
        url_component(&a[0], |url| &url.path)
    }),
    define_strict_function("getQuery", ".URL > {string:[string]}", UNIT, query_parameters),
];

#[derive(Debug, PartialEq)]
pub(crate) struct Url {
    scheme: String,
    host: String,
    path: String,
    query: String,
    /// The URL's text after the scheme, kept for comparing URLs for equality.
    rest: String,
}

/// A text that is not a URL, in the words of Go's `url.Error`.
#[derive(Debug, thiserror::Error)]
#[error("parse {text:?}: {cause}")]
pub(super) struct InvalidUrl<'a> {
    text: &'a str,
    cause: &'static str,
}

impl Url {
    pub(super) fn parse(text: &str) -> Result<Self, InvalidUrl<'_>> {
        Self::parse_url(text).map_err(|cause| InvalidUrl { text, cause })
    }

    fn parse_url(text: &str) -> Result<Self, &'static str> {
        if text.is_empty() {
            return Err("empty url");
        }
        if text.contains(|character: char| character.is_ascii_control()) {
            return Err("net/url: invalid control character in URL");
        }

        let (scheme, rest) =
            text.split_once(':').filter(|it| is_scheme(it.0)).unwrap_or(("", text));
        let (target, query) = rest.split_once('?').unwrap_or((rest, ""));
        let (authority, path) = match target.strip_prefix("//") {
            Some(after) => after.split_at(after.find('/').unwrap_or(after.len())),
            None if target.starts_with('/') || text == "*" => ("", target),
            None if scheme.is_empty() => return Err("invalid URI for request"),
            None => ("", ""),
        };
        let (user, host) = authority.rsplit_once('@').unwrap_or(("", authority));

        if !scheme.is_empty() {
            check_authority(user, host)?;
        }
        if !escapes_are_valid(path) || !escapes_are_valid(authority) {
            return Err("invalid URL escape");
        }

        let (path, query) = match path.split_once('#') {
            Some((path, _)) => (path, ""),
            None => (path, query.split('#').next().unwrap_or("")),
        };
        Ok(Self {
            scheme: scheme.to_ascii_lowercase(),
            host: percent_decode_str(host).decode_utf8_lossy().into_owned(),
            path: escaped_path(path),
            query: query.to_owned(),
            rest: rest.to_owned(),
        })
    }
}

fn is_scheme(text: &str) -> bool {
    text.starts_with(|c: char| c.is_ascii_alphabetic()) && is_alphanumeric_or_allowed(text, "+-.")
}

fn check_authority(user: &str, host: &str) -> Result<(), &'static str> {
    let (name, port) = split_port(host);
    if !is_alphanumeric_or_allowed(user, "-._:~!$&'()*+,;=%@") {
        Err("net/url: invalid userinfo")
    } else if name.starts_with('[') && !name.ends_with(']') {
        Err("missing ']' in host")
    } else if !port.bytes().all(|byte| byte.is_ascii_digit()) {
        Err("invalid port after host")
    } else if name.contains([' ', '#', '\\', '^', '`', '{', '|', '}']) {
        Err("invalid character in host name")
    } else {
        Ok(())
    }
}

fn is_alphanumeric_or_allowed(text: &str, punctuation: &str) -> bool {
    text.chars().all(|it| it.is_ascii_alphanumeric() || punctuation.contains(it))
}

fn escapes_are_valid(text: &str) -> bool {
    text.split('%')
        .skip(1)
        .all(|after| after.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2)
}

fn escaped_path(path: &str) -> String {
    if is_alphanumeric_or_allowed(path, "-_.~$&+,/:;=@!'()*[]%") {
        return path.to_owned();
    }

    let mut escaped = String::new();
    for byte in percent_decode_str(path) {
        if byte.is_ascii_alphanumeric() || b"-_.~$&+,/:;=@".contains(&byte) {
            escaped.push(byte.into());
        } else {
            escaped.push_str(percent_encode_byte(byte));
        }
    }
    escaped
}

fn split_port(host: &str) -> (&str, &str) {
    host.rsplit_once(':').filter(|(_, port)| !port.contains(']')).unwrap_or((host, ""))
}

fn url_component<'a>(value: &Val, read: fn(&Url) -> &str) -> Result<Val<'a>> {
    let Val::Url(url) = value else { return Err(no_such_overload_error()) };
    Ok(Val::string(read(url)))
}

fn query_parameters<'a>(args: &[Val<'a>], meter: &mut CostMeter) -> Result<Val<'a>> {
    let Val::Url(url) = &args[0] else { return Err(no_such_overload_error()) };
    meter.charge_value_allocation(url.query.len())?;

    let decode =
        |text: &str| Val::string(percent_decode_str(&text.replace('+', " ")).decode_utf8_lossy());
    let mut values: BTreeMap<MapKey, Vec<Val>> = BTreeMap::new();
    for pair in url.query.split('&') {
        if !pair.is_empty() && !pair.contains(';') && escapes_are_valid(pair) {
            let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
            values.entry(MapKey(decode(key))).or_default().push(decode(value));
        }
    }

    let entries = values.into_iter().map(|(key, values)| Ok((key, Val::list(values)?)));
    Val::map(entries.collect::<Result<_>>()?, &DYN)
}
