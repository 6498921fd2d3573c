//! CEL URL functions, which parse URLs like Go's `ParseRequestURI`.
//!
//! The `url` crate follows the WHATWG standard instead: it rejects `/path`, drops default ports and
//! rewrites hosts, which would change the results of CEL rules.

use std::collections::BTreeMap;

use percent_encoding::{percent_decode_str, percent_encode_byte};

use super::super::types::DYN;
use super::super::value::Key;
use super::{Cost, Function, Meter, Result, UNIT, Val, failed, function, no_overload};

const PART: &str = ".URL > string";

pub(super) const FUNCTIONS: &[Function] = &[
    function("url", "string > URL", Cost::Scan, |a, _| match Url::parse(a[0].text()?) {
        Ok(url) => Ok(Val::Url(url.into())),
        Err(cause) => {
            Err(failed(format!("URL parse error during conversion from string: {cause}")))
        }
    }),
    function("isURL", "string > bool", UNIT, |a, meter| {
        meter.bytes(a[0].weight())?;
        Ok(Url::parse(a[0].text()?).is_ok().into())
    }),
    function("getScheme", PART, UNIT, |a, _| url_component(&a[0], |url| &url.scheme)),
    function("getHost", PART, UNIT, |a, _| url_component(&a[0], |url| &url.host)),
    function("getHostname", PART, UNIT, |a, _| {
        url_component(&a[0], |url| split_port(&url.host).0.trim_matches(['[', ']']))
    }),
    function("getPort", PART, UNIT, |a, _| url_component(&a[0], |url| split_port(&url.host).1)),
    function("getEscapedPath", PART, UNIT, |a, _| url_component(&a[0], |url| &url.path)),
    function("getQuery", ".URL > {string:[string]}", UNIT, query),
];

#[derive(Debug, PartialEq)]
pub(crate) struct Url {
    scheme: String,
    host: String,
    path: String,
    query: String,
    /// Everything after the scheme, for equality.
    rest: String,
}

impl Url {
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        Self::read(text).map_err(|cause| format!("parse {text:?}: {cause}"))
    }

    fn read(text: &str) -> Result<Self, &'static str> {
        if text.is_empty() {
            return Err("empty url");
        }
        if text.contains(|character: char| character.is_ascii_control()) {
            return Err("net/url: invalid control character in URL");
        }
        let is_scheme =
            |it: &str| it.starts_with(|c: char| c.is_ascii_alphabetic()) && consists_of(it, "+-.");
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

fn check_authority(user: &str, host: &str) -> Result<(), &'static str> {
    let (name, port) = split_port(host);
    if !consists_of(user, "-._:~!$&'()*+,;=%@") {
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

fn consists_of(text: &str, punctuation: &str) -> bool {
    text.chars().all(|it| it.is_ascii_alphanumeric() || punctuation.contains(it))
}

fn escapes_are_valid(text: &str) -> bool {
    text.split('%')
        .skip(1)
        .all(|after| after.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2)
}

fn escaped_path(path: &str) -> String {
    if consists_of(path, "-_.~$&+,/:;=@!'()*[]%") {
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
    let Val::Url(url) = value else { return Err(no_overload()) };
    Ok(Val::string(read(url)))
}

fn query<'a>(args: &[Val<'a>], meter: &mut Meter) -> Result<Val<'a>> {
    let Val::Url(url) = &args[0] else { return Err(no_overload()) };
    meter.values(url.query.len())?;
    let decode =
        |text: &str| Val::string(percent_decode_str(&text.replace('+', " ")).decode_utf8_lossy());
    let mut values: BTreeMap<Key, Vec<Val>> = BTreeMap::new();
    for pair in url.query.split('&') {
        if !pair.is_empty() && !pair.contains(';') && escapes_are_valid(pair) {
            let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
            values.entry(Key(decode(key))).or_default().push(decode(value));
        }
    }
    let entries = values.into_iter().map(|(key, values)| Ok((key, Val::list(values)?)));
    Val::map(entries.collect::<Result<_>>()?, &DYN)
}
