//! Hands out the annotations of an Ingress one at a time, and collects the problems with them.

use std::collections::BTreeMap;
use std::time::Duration;

use super::error::AnnotationError;
use crate::stdx::encoding::duration;

pub(super) const PREFIX: &str = "nginx.ingress.kubernetes.io/";

/// The annotation with the CA certificates of `auth-url`, in PEM form. They replace those of the host.
pub(crate) const AUTH_URL_CA: &str = "clusterd.io/auth-url-ca";

/// Whether ingress-nginx applies an annotation to every Ingress of a host.
pub(crate) fn is_host_wide(key: &str) -> bool {
    let name = key.strip_prefix(PREFIX).unwrap_or_default();
    name == "server-snippet" || name.starts_with("auth-tls-")
}

/// The longest explanation in a warning, which may quote a long value.
const PROBLEM_CHARACTERS_MAX: usize = 300;

/// The annotations with ingress-nginx's prefix that have not been read yet.
pub(super) struct Reader<'a> {
    /// By name without the prefix. Values are trimmed.
    pub(super) unread: BTreeMap<&'a str, &'a str>,
    /// The value of [`AUTH_URL_CA`].
    pub(super) auth_url_ca: Option<&'a String>,
    pub(super) warnings: Vec<String>,
    /// Why the Ingress must refuse all requests.
    pub(super) denials: Vec<String>,
    /// Whether a denial concerns an annotation that ingress-nginx applies to the whole host.
    pub(super) closes_host: bool,
    /// Whether the Ingress is written for Traefik.
    pub(super) is_for_traefik: bool,
}

impl<'a> Reader<'a> {
    pub(super) fn new(annotations: Option<&'a BTreeMap<String, String>>) -> Self {
        let entries = annotations.into_iter().flatten();
        let unread =
            entries.filter_map(|(key, value)| Some((key.strip_prefix(PREFIX)?, value.trim())));
        Self {
            unread: unread.collect(),
            auth_url_ca: annotations.and_then(|all| all.get(AUTH_URL_CA)),
            warnings: Vec::new(),
            denials: Vec::new(),
            closes_host: false,
            is_for_traefik: false,
        }
    }

    /// An empty value counts as a missing annotation.
    pub(super) fn text(&mut self, name: &str) -> Option<&'a str> {
        self.unread.remove(name).filter(|value| !value.is_empty())
    }

    /// An invalid value is ignored with a warning.
    pub(super) fn parse<T, E: Into<AnnotationError>>(
        &mut self,
        name: &str,
        parse: impl FnOnce(&'a str) -> Result<T, E>,
    ) -> Option<T> {
        let parsed = parse(self.text(name)?).map_err(E::into);
        parsed.inspect_err(|problem| self.warn(name, &problem.to_string())).ok()
    }

    /// An invalid or empty value makes the Ingress refuse all requests.
    pub(super) fn parse_or_deny<T, E: Into<AnnotationError>>(
        &mut self,
        name: &str,
        parse: impl FnOnce(&'a str) -> Result<T, E>,
    ) -> Option<T> {
        let value = self.unread.remove(name)?;
        let parsed = if value.is_empty() {
            Err(AnnotationError::Empty)
        } else {
            parse(value).map_err(E::into)
        };
        parsed.inspect_err(|problem| self.deny(name, &problem.to_string())).ok()
    }

    /// Whether the annotation is present and true.
    pub(super) fn flag(&mut self, name: &str) -> bool {
        self.parse(name, parse_bool).unwrap_or(false)
    }

    pub(super) fn warn(&mut self, name: &str, problem: &str) {
        self.warnings.push(format_warning(&format!("{PREFIX}{name}"), problem));
    }

    /// Reports that one entry of a list is ignored.
    pub(super) fn warn_entry(&mut self, name: &str, problem: &str) {
        if self.warnings.len() >= super::WARNINGS_MAX {
            return;
        }

        self.warnings.push(format!(
            "An entry of the annotation {PREFIX}{name} is ignored: {problem:.PROBLEM_CHARACTERS_MAX$}"
        ));
    }

    pub(super) fn deny(&mut self, name: &str, problem: &str) {
        let key = format!("{PREFIX}{name}");
        let mut denial = format_denial(&key, problem);
        if is_host_wide(&key) {
            self.closes_host = true;
            denial.push_str(". That includes this namespace's other routes for the same hosts");
        }
        self.denials.push(denial);
    }
}

pub(super) fn format_warning(key: &str, problem: &str) -> String {
    format!("The annotation {key} is ignored: {problem:.PROBLEM_CHARACTERS_MAX$}")
}

pub(super) fn format_denial(key: &str, problem: &str) -> String {
    format!(
        "Requests are refused with 503 because the annotation {key} may restrict access and cannot be applied: {problem:.PROBLEM_CHARACTERS_MAX$}"
    )
}

/// Accepts what Go's `strconv.ParseBool` accepts.
pub(super) fn parse_bool(text: &str) -> Result<bool, AnnotationError> {
    match text {
        "1" | "t" | "T" | "true" | "True" | "TRUE" => Ok(true),
        "0" | "f" | "F" | "false" | "False" | "FALSE" => Ok(false),
        _ => Err(AnnotationError::malformed(text, "\"true\" or \"false\"")),
    }
}

pub(super) fn parse_number(text: &str) -> Result<u32, AnnotationError> {
    text.parse().map_err(|_| AnnotationError::InvalidNumber(text.to_owned()))
}

/// Parses a number of seconds, or a duration with a unit.
pub(in crate::ingress::filters) fn parse_timeout(text: &str) -> Result<Duration, AnnotationError> {
    const YEAR: Duration = Duration::from_secs(365 * 24 * 3600);
    let timeout = duration::parse_flag(text).ok().filter(|timeout| !timeout.is_zero());
    let timeout =
        timeout.ok_or_else(|| AnnotationError::malformed(text, "a positive number of seconds"))?;
    Ok(timeout.min(YEAR))
}

/// Parses a number of bytes with an optional suffix `k`, `m` or `g`, for powers of 1024.
pub(in crate::ingress::filters) fn parse_size(text: &str) -> Result<u64, AnnotationError> {
    let (number, unit) = duration::split_while(text, |character| character.is_ascii_digit());
    let exponent = ["", "k", "m", "g"].iter().position(|known| unit.eq_ignore_ascii_case(known));
    let exponent = exponent.or(unit.eq_ignore_ascii_case("b").then_some(0));
    let size = || number.parse::<u64>().ok()?.checked_mul(1 << (10 * exponent?));
    size().ok_or_else(|| AnnotationError::malformed(text, "a size like 512k or 8m"))
}

/// Finds `text` among `choices`, ignoring case.
pub(super) fn parse_choice<T: Copy>(
    text: &str,
    choices: &[(&'static str, T)],
) -> Result<T, AnnotationError> {
    let choice = choices.iter().find(|(name, _)| name.eq_ignore_ascii_case(text));
    choice.map(|(_, value)| *value).ok_or_else(|| AnnotationError::UnknownChoice {
        text: text.to_owned(),
        choices: choices.iter().map(|(name, _)| *name).collect(),
    })
}

/// The entries of a comma-separated list that are not empty.
pub(super) fn split_list(text: &str) -> impl Iterator<Item = &str> {
    text.split(',').map(str::trim).filter(|entry| !entry.is_empty())
}
