//! Validators for names, labels, ports and similar strings. Each returns upstream's error messages
//! (apimachinery `util/validation`), or none if the input is valid.
//!
//! They avoid regular expressions because they run for every label of every write. The expressions appear
//! only in the messages.

use std::net::{IpAddr, Ipv6Addr};

use crate::object::selector::{is_dns_label, is_dns_subdomain, is_label_value};

/// A string validator that returns its error messages.
pub(crate) type Format = fn(&str) -> Vec<String>;

const LABEL_MAX: usize = 63;
const SUBDOMAIN_MAX: usize = 253;

fn too_long_message(max: usize) -> String {
    format!("must be no more than {max} characters")
}

fn is_lowercase_alphanumeric(byte: u8) -> bool {
    byte.is_ascii_lowercase() || byte.is_ascii_digit()
}

/// Returns whether `part` is a valid RFC 1123 label, ignoring the length limit.
fn is_label_shape(part: &str) -> bool {
    let bytes = part.as_bytes();
    matches!((bytes.first(), bytes.last()), (Some(first), Some(last))
        if is_lowercase_alphanumeric(*first) && is_lowercase_alphanumeric(*last))
        && bytes.iter().all(|byte| is_lowercase_alphanumeric(*byte) || *byte == b'-')
}

fn is_subdomain_shape(text: &str) -> bool {
    text.split('.').all(is_label_shape)
}

/// Validates an RFC 1123 label.
pub(crate) fn validate_dns_label(text: &str) -> Vec<String> {
    if is_dns_label(text) {
        return Vec::new();
    }

    let mut errors = Vec::new();
    if text.len() > LABEL_MAX {
        errors.push(too_long_message(LABEL_MAX));
    }
    if !is_label_shape(text) {
        errors.push(if is_subdomain_shape(text) {
            "must not contain dots".to_owned()
        } else {
            "a lowercase RFC 1123 label must consist of lower case alphanumeric characters or \
             '-', and must start and end with an alphanumeric character (e.g. 'my-name',  or \
             '123-abc', regex used for validation is '[a-z0-9]([-a-z0-9]*[a-z0-9])?')"
                .to_owned()
        });
    }
    errors
}

/// Validates an RFC 1123 subdomain.
pub(crate) fn validate_dns_subdomain(text: &str) -> Vec<String> {
    subdomain_errors(text, "characters")
}

fn subdomain_errors(text: &str, unit: &str) -> Vec<String> {
    if is_dns_subdomain(text) {
        return Vec::new();
    }

    let mut errors = Vec::new();
    if text.len() > SUBDOMAIN_MAX {
        errors.push(format!("must be no more than {SUBDOMAIN_MAX} {unit}"));
    }
    if !is_subdomain_shape(text) {
        errors.push(
            "a lowercase RFC 1123 subdomain must consist of lower case alphanumeric characters, \
             '-' or '.', and must start and end with an alphanumeric character (e.g. \
             'example.com', regex used for validation is \
             '[a-z0-9]([-a-z0-9]*[a-z0-9])?(\\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*')"
                .to_owned(),
        );
    }
    errors
}

/// Validates a subdomain whose labels may contain underscores, as DNS search paths may.
pub(crate) fn dns_subdomain_with_underscore(text: &str) -> Vec<String> {
    let is_valid_part = |part: &str| {
        let part = part.strip_prefix('_').unwrap_or(part);
        is_label_shape(&part.replace('_', "-"))
    };

    let mut errors = Vec::new();
    if text.len() > SUBDOMAIN_MAX {
        errors.push(too_long_message(SUBDOMAIN_MAX));
    }
    if !text.split('.').all(is_valid_part) {
        errors.push(
            "a lowercase RFC 1123 subdomain must consist of lower case alphanumeric characters, \
             '_', '-' or '.', and must start and end with an alphanumeric character (e.g. \
             'example.com', regex used for validation is \
             '_?[a-z0-9]([-_a-z0-9]*[a-z0-9])?(\\._?[a-z0-9]([-_a-z0-9]*[a-z0-9])?)*')"
                .to_owned(),
        );
    }
    errors
}

/// Validates an RFC 1035 label, which must start with a letter.
pub(crate) fn dns_1035_label(text: &str) -> Vec<String> {
    let mut errors = Vec::new();
    if text.len() > LABEL_MAX {
        errors.push(too_long_message(LABEL_MAX));
    }
    if !is_label_shape(text) || !text.starts_with(|c: char| c.is_ascii_lowercase()) {
        errors.push(
            "a DNS-1035 label must consist of lower case alphanumeric characters or '-', start \
             with an alphabetic character, and end with an alphanumeric character (e.g. \
             'my-name',  or 'abc-123', regex used for validation is '[a-z]([-a-z0-9]*[a-z0-9])?')"
                .to_owned(),
        );
    }
    errors
}

/// Validates a wildcard subdomain such as `*.example.com`.
pub(crate) fn validate_wildcard_subdomain(text: &str) -> Vec<String> {
    let mut errors = Vec::new();
    if text.len() > SUBDOMAIN_MAX {
        errors.push(too_long_message(SUBDOMAIN_MAX));
    }
    if !text.strip_prefix("*.").is_some_and(is_subdomain_shape) {
        errors.push(
            "a wildcard DNS-1123 subdomain must start with '*.', followed by a valid DNS \
             subdomain, which must consist of lower case alphanumeric characters, '-' or '.' and \
             end with an alphanumeric character (e.g. '*.example.com', regex used for validation \
             is '\\*\\.[a-z0-9]([-a-z0-9]*[a-z0-9])?(\\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*')"
                .to_owned(),
        );
    }
    errors
}

const NAME_PART: &str = "must consist of alphanumeric characters, '-', '_' or '.', and must start \
                         and end with an alphanumeric character (e.g. 'MyName',  or 'my.name',  \
                         or '123-abc', regex used for validation is \
                         '([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9]')";

fn is_name_part(text: &str) -> bool {
    let bytes = text.as_bytes();
    let edge = |byte: Option<&u8>| byte.is_some_and(u8::is_ascii_alphanumeric);
    edge(bytes.first())
        && edge(bytes.last())
        && bytes.iter().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(byte))
}

/// Validates a qualified name such as a label key: `[prefix/]name`.
pub(crate) fn validate_qualified_name(text: &str) -> Vec<String> {
    let mut parts = text.split('/');
    let first = parts.next().unwrap_or("");
    let second = parts.next();
    if parts.next().is_some() {
        return vec![format!(
            "a valid label key {NAME_PART} with an optional DNS subdomain prefix and '/' (e.g. \
             'example.com/MyName')"
        )];
    }

    let mut errors = Vec::new();
    if second.is_some() {
        if first.is_empty() {
            errors.push("prefix part must be non-empty".to_owned());
        } else {
            let prefix = subdomain_errors(first, "bytes").into_iter();
            errors.extend(prefix.map(|message| format!("prefix part {message}")));
        }
    }

    let name = second.unwrap_or(first);
    if name.is_empty() {
        errors.push("name part must be non-empty".to_owned());
    } else if name.len() > LABEL_MAX {
        errors.push(format!("name part must be no more than {LABEL_MAX} bytes"));
    }
    if !is_name_part(name) {
        errors.push(format!("name part {NAME_PART}"));
    }
    errors
}

pub(crate) fn validate_label_value(text: &str) -> Vec<String> {
    if is_label_value(text) {
        return Vec::new();
    }

    let mut errors = Vec::new();
    if text.len() > LABEL_MAX {
        errors.push(format!("must be no more than {LABEL_MAX} bytes"));
    }
    if !is_name_part(text) {
        errors.push(
            "a valid label must be an empty string or consist of alphanumeric characters, '-', \
             '_' or '.', and must start and end with an alphanumeric character (e.g. 'MyValue',  \
             or 'my_value',  or '12345', regex used for validation is \
             '(([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9])?')"
                .to_owned(),
        );
    }
    errors
}

/// Validates a port name (IANA service name).
pub(crate) fn validate_port_name(text: &str) -> Vec<String> {
    let mut errors = Vec::new();
    let mut error_if = |invalid: bool, message: &str| {
        if invalid {
            errors.push(message.to_owned());
        }
    };
    let allowed = |byte: u8| is_lowercase_alphanumeric(byte) || byte == b'-';

    error_if(text.len() > 15, "must be no more than 15 characters");
    error_if(
        text.is_empty() || !text.bytes().all(allowed),
        "must contain only alpha-numeric characters (a-z, 0-9), and hyphens (-)",
    );
    error_if(
        !text.bytes().any(|byte| byte.is_ascii_lowercase()),
        "must contain at least one letter (a-z)",
    );
    error_if(text.contains("--"), "must not contain consecutive hyphens");
    error_if(text.starts_with('-') || text.ends_with('-'), "must not begin or end with a hyphen");
    errors
}

fn dot_prefix_error(text: &str) -> Option<String> {
    match text {
        "." => Some("must not be '.'".to_owned()),
        ".." => Some("must not be '..'".to_owned()),
        _ if text.starts_with("..") => Some("must not start with '..'".to_owned()),
        _ => None,
    }
}

/// Validates a ConfigMap or Secret key.
pub(crate) fn validate_config_map_key(text: &str) -> Vec<String> {
    let mut errors = Vec::new();
    if text.len() > SUBDOMAIN_MAX {
        errors.push(too_long_message(SUBDOMAIN_MAX));
    }
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-._".contains(&byte);
    if text.is_empty() || !text.bytes().all(allowed) {
        errors.push(
            "a valid config key must consist of alphanumeric characters, '-', '_' or '.' (e.g. \
             'key.name',  or 'KEY_NAME',  or 'key-name', regex used for validation is \
             '[-._a-zA-Z0-9]+')"
                .to_owned(),
        );
    }
    errors.extend(dot_prefix_error(text));
    errors
}

/// Validates an environment variable name: any printable ASCII except `=`.
pub(crate) fn validate_env_var_name(text: &str) -> Vec<String> {
    let mut errors = Vec::new();
    if text.is_empty() {
        errors.push("environment variable name must be non-empty".to_owned());
    }
    if !text.bytes().all(|byte| (b' '..=b'~').contains(&byte) && byte != b'=') {
        errors.push(
            "a valid environment variable name must consist only of printable ASCII characters \
             other than '='"
                .to_owned(),
        );
    }
    errors
}

/// Validates an HTTP header name.
pub(crate) fn validate_http_header_name(text: &str) -> Vec<String> {
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-';
    if !text.is_empty() && text.bytes().all(allowed) {
        return Vec::new();
    }
    vec![
        "a valid HTTP header must consist of alphanumeric characters or '-' (e.g. \
         'X-Header-Name', regex used for validation is '[-A-Za-z0-9]+')"
            .to_owned(),
    ]
}

/// Validates an IP address strictly: no leading zeros and no IPv4-mapped IPv6 addresses.
pub(crate) fn validate_ip_address(text: &str) -> Vec<String> {
    match text.parse::<IpAddr>() {
        Ok(IpAddr::V6(address)) if address.to_ipv4_mapped().is_some() => {
            vec!["must not be an IPv4-mapped IPv6 address".to_owned()]
        }
        Ok(_) => Vec::new(),
        Err(_) if without_leading_zeros(text).parse::<IpAddr>().is_ok() => {
            vec!["must not have leading 0s".to_owned()]
        }
        Err(_) => {
            vec!["must be a valid IP address, (e.g. 10.9.8.7 or 2001:db8::ffff)".to_owned()]
        }
    }
}

/// Like [`validate_ip_address`], for the newer fields that allow only one spelling of an address.
pub(crate) fn validate_canonical_ip(text: &str) -> Vec<String> {
    let messages = validate_ip_address(text);
    match text.parse::<Ipv6Addr>() {
        Ok(address) if messages.is_empty() && address.to_string() != text => {
            vec![format!("must be in canonical form ({:?})", address.to_string())]
        }
        _ => messages,
    }
}

/// Removes the leading zeros from the octets of an IPv4 address.
pub(crate) fn without_leading_zeros(text: &str) -> String {
    let octet = |part: &str| match part.trim_start_matches('0') {
        "" if !part.is_empty() => "0".to_owned(),
        rest => rest.to_owned(),
    };
    text.split('.').map(octet).collect::<Vec<_>>().join(".")
}

/// Parses a CIDR into its address and prefix length.
pub(crate) fn parse_cidr(text: &str) -> Option<(IpAddr, u8)> {
    let (address, length) = text.split_once('/')?;
    let address: IpAddr = address.parse().ok()?;
    let plain = !length.is_empty() && length.bytes().all(|byte| byte.is_ascii_digit());
    let length: u8 = length.parse().ok().filter(|_| plain)?;
    (length <= if address.is_ipv4() { 32 } else { 128 }).then_some((address, length))
}

/// Clears the host bits of `address`.
pub(crate) fn clear_host_bits(address: IpAddr, length: u8) -> IpAddr {
    match address {
        IpAddr::V4(v4) => {
            let mask = u32::MAX.checked_shl(32 - u32::from(length)).unwrap_or(0);
            IpAddr::V4((u32::from(v4) & mask).into())
        }
        IpAddr::V6(v6) => {
            let mask = u128::MAX.checked_shl(128 - u32::from(length)).unwrap_or(0);
            IpAddr::V6((u128::from(v6) & mask).into())
        }
    }
}

/// Validates a CIDR whose host bits must be zero.
pub(crate) fn validate_cidr(text: &str) -> Vec<String> {
    let Some((address, length)) = parse_cidr(text) else {
        return vec!["must be a valid CIDR value, (e.g. 10.9.8.0/24 or 2001:db8::/64)".to_owned()];
    };
    if text.contains("/0") && !text.ends_with("/0") {
        return vec!["must not have leading 0s in IP or prefix length".to_owned()];
    }
    if address.to_canonical() != address {
        return vec!["must not have an IPv4-mapped IPv6 address".to_owned()];
    }

    let network = clear_host_bits(address, length);
    if network == address {
        return Vec::new();
    }
    vec!["must not have bits set beyond the prefix length".to_owned()]
}

/// Returns an error message if `port` is outside 1-65535.
pub(crate) fn validate_port_number(port: i64) -> Option<&'static str> {
    (!(1..=65_535).contains(&port)).then_some("must be between 1 and 65535, inclusive")
}

/// Validates a percentage such as "25%".
pub(crate) fn validate_percentage(text: &str) -> Vec<String> {
    let digits = text.strip_suffix('%').unwrap_or("");
    if !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return Vec::new();
    }
    vec![
        "a valid percent string must be a numeric string followed by an ending '%' (e.g. '1%',  \
         or '93%', regex used for validation is '[0-9]+%')"
            .to_owned(),
    ]
}

/// Validates a name that only has to be a safe URL path segment, as for RBAC objects.
pub(crate) fn validate_path_segment(text: &str) -> Vec<String> {
    if text == "." || text == ".." {
        return vec![format!("may not be '{text}'")];
    }
    ['/', '%']
        .into_iter()
        .filter(|illegal| text.contains(*illegal))
        .map(|illegal| format!("may not contain '{illegal}'"))
        .collect()
}

/// Returns the first validation error of `name`, if any.
pub(crate) fn first_validation_error(format: Format, name: &str) -> Option<String> {
    format(name).into_iter().next()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valid_names_pass_and_invalid_names_get_upstream_messages() {
        let good: [(Format, &str); 12] = [
            (validate_dns_label, "a-1"),
            (validate_dns_subdomain, "a.b-c.1"),
            (dns_subdomain_with_underscore, "_tcp.a_b"),
            (dns_1035_label, "a1"),
            (validate_wildcard_subdomain, "*.a.b"),
            (validate_qualified_name, "example.com/My_Name.1"),
            (validate_label_value, ""),
            (validate_port_name, "http-1"),
            (validate_config_map_key, "..a".trim_start_matches('.')),
            (validate_env_var_name, "a b-c"),
            (validate_ip_address, "fd00::1"),
            (validate_cidr, "10.0.0.0/8"),
        ];
        for (format, text) in good {
            assert_eq!(format(text), Vec::<String>::new(), "{text}");
        }
        let bad: [(Format, &str, &str); 11] = [
            (validate_dns_label, "a.b", "must not contain dots"),
            (validate_dns_label, "A", "a lowercase RFC 1123 label must consist"),
            (validate_dns_subdomain, "a..b", "a lowercase RFC 1123 subdomain must"),
            (dns_1035_label, "1a", "a DNS-1035 label must"),
            (validate_qualified_name, "/a", "prefix part must be non-empty"),
            (validate_qualified_name, "a/b/c", "a valid label key must consist"),
            (validate_label_value, "-a", "a valid label must be an empty string"),
            (validate_port_name, "80", "must contain at least one letter (a-z)"),
            (validate_config_map_key, "..a", "must not start with '..'"),
            (validate_ip_address, "010.0.0.1", "must not have leading 0s"),
            (validate_cidr, "10.0.0.1/8", "must not have bits set beyond"),
        ];
        for (format, text, message) in bad {
            let errors = format(text);
            assert!(errors.iter().any(|found| found.starts_with(message)), "{text}: {errors:?}");
        }
    }
}
