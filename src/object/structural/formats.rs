//! The string formats that Kubernetes validates. Other format names have no effect.

use std::net::{IpAddr, Ipv6Addr};

use base64::Engine as _;

use crate::object::selector::{is_dns_label, is_dns_subdomain};

/// A validator that returns whether a string is valid in one OpenAPI `format`.
pub(crate) type Check = fn(&str) -> bool;

/// Returns the validator for an OpenAPI `format` name. Dashes are ignored: `date-time` is `datetime`.
pub(crate) fn validator_for_format(name: &str) -> Option<Check> {
    let check: Check = match name.replace('-', "").as_str() {
        "bsonobjectid" => |text| is_hex(text, 24),
        "byte" => |text| base64::engine::general_purpose::STANDARD.decode(text).is_ok(),
        "cidr" => |text| text.parse::<ipnet::IpNet>().is_ok(),
        "creditcard" => is_credit_card,
        "date" => is_date,
        "datetime" => is_date_time,
        "duration" => is_duration,
        "email" => is_email,
        "hexcolor" => |text| {
            let digits = text.strip_prefix('#').unwrap_or(text);
            is_hex(digits, 3) || is_hex(digits, 6)
        },
        "hostname" => is_hostname,
        "ipv4" => |text| text.contains('.') && text.parse::<IpAddr>().is_ok(),
        "ipv6" => |text| text.parse::<Ipv6Addr>().is_ok(),
        "isbn" => |text| is_isbn10(text) || is_isbn13(text),
        "isbn10" => is_isbn10,
        "isbn13" => is_isbn13,
        "k8slongname" => is_dns_subdomain,
        "k8sshortname" => is_dns_label,
        "mac" => is_mac,
        "password" => |_| true,
        "rgbcolor" => is_rgb_color,
        "ssn" => {
            |text| text.len() == 11 && parse_grouped_digits(text).is_some_and(|all| all.len() == 9)
        }
        "uri" => |text| text.starts_with('/') || url::Url::parse(text).is_ok(),
        "uuid" => |text| uuid_version(text).is_some(),
        "uuid3" => |text| uuid_version(text) == Some(3),
        "uuid4" => |text| uuid_version(text) == Some(4),
        "uuid5" => |text| uuid_version(text) == Some(5),
        _ => return None,
    };
    Some(check)
}

fn is_hex(text: &str, length: usize) -> bool {
    text.len() == length && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

fn is_date(text: &str) -> bool {
    text.len() == 10 && jiff::civil::Date::strptime("%Y-%m-%d", text).is_ok()
}

fn is_date_time(text: &str) -> bool {
    let Some((date, time)) = text.split_once(['T', 't']) else { return false };
    let has_zone = time.ends_with(['Z', 'z']) || time.bytes().nth_back(2) == Some(b':');
    // Parse the time of day with a fixed date, because `Timestamp` cannot represent all of 9999-12-31.
    is_date(date)
        && has_zone
        && time.as_bytes().get(5) == Some(&b':')
        && format!("2000-01-01T{time}").parse::<jiff::Timestamp>().is_ok()
}

/// Validates the `duration` format. As upstream, any text with a number followed by a unit is accepted:
/// `1h30m`, `3 days`.
fn is_duration(text: &str) -> bool {
    const SHORT: [&str; 12] = ["ns", "us", "µs", "μs", "ms", "s", "m", "h", "hr", "d", "w", "wk"];
    const LONG: [&str; 8] = ["nano", "micro", "milli", "sec", "min", "hour", "day", "week"];
    let is_unit = |rest: &str| {
        let word = rest.trim_start().split(|one: char| !one.is_alphabetic()).next();
        let unit = word.unwrap_or("").to_lowercase();
        SHORT.contains(&unit.as_str()) || LONG.iter().any(|long| unit.starts_with(long))
    };
    text == "0" || text.split(|one: char| one.is_ascii_digit()).skip(1).any(is_unit)
}

fn is_email(text: &str) -> bool {
    let bracketed = text.trim().strip_suffix('>').and_then(|rest| rest.rsplit_once('<'));
    let address = bracketed.map_or(text.trim(), |(_, address)| address);
    let is_special = |one: char| one.is_control() || " ()<>[]:;@\\,\"".contains(one);
    let is_atoms =
        |part: &str| part.split('.').all(|at| !at.is_empty() && !at.contains(is_special));
    address.rsplit_once('@').is_some_and(|(local, domain)| {
        let is_quoted = local.len() > 2 && local.starts_with('"') && local.ends_with('"');
        (is_quoted || is_atoms(local)) && is_atoms(domain)
    })
}

fn is_hostname(text: &str) -> bool {
    let is_label = |label: &str| {
        (1..=63).contains(&label.len())
            && label.trim_matches('-') == label
            && label.chars().all(|one| one.is_alphanumeric() || one == '-')
    };
    text.len() <= 255 && text.split('.').all(is_label)
}

fn is_mac(text: &str) -> bool {
    [(':', 2), ('-', 2), ('.', 4)].into_iter().any(|(separator, width)| {
        text.split(separator).all(|group| is_hex(group, width))
            && [12, 16, 40].contains(&(text.split(separator).count() * width))
    })
}

fn is_rgb_color(text: &str) -> bool {
    text.strip_prefix("rgb(").and_then(|rest| rest.strip_suffix(')')).is_some_and(|inner| {
        inner.split(',').count() == 3
            && inner.split(',').all(|one| one.trim().parse::<u8>().is_ok())
    })
}

fn uuid_version(text: &str) -> Option<usize> {
    uuid::Uuid::try_parse(text).ok().filter(|_| text.len() <= 36).map(|id| id.get_version_num())
}

/// Parses the digits of a number such as an ISBN, ignoring spaces and dashes.
fn parse_grouped_digits(text: &str) -> Option<Vec<u32>> {
    text.chars().filter(|one| !matches!(one, ' ' | '-')).map(|one| one.to_digit(10)).collect()
}

fn weighted_sum(digits: &[u32], weights: impl Iterator<Item = u32>) -> u32 {
    digits.iter().zip(weights).map(|(digit, weight)| digit * weight).sum()
}

fn is_isbn10(text: &str) -> bool {
    let Some(mut all) = parse_grouped_digits(text.strip_suffix('X').unwrap_or(text)) else {
        return false;
    };
    all.extend(text.ends_with('X').then_some(10));
    all.len() == 10 && weighted_sum(&all, 1..).is_multiple_of(11)
}

fn is_isbn13(text: &str) -> bool {
    let Some(all) = parse_grouped_digits(text) else { return false };
    all.len() == 13 && weighted_sum(&all, [1, 3].into_iter().cycle()).is_multiple_of(10)
}

/// Validates a credit card number by its length and Luhn checksum.
fn is_credit_card(text: &str) -> bool {
    let Some(all) = parse_grouped_digits(text).filter(|all| (13..=16).contains(&all.len())) else {
        return false;
    };
    let products = all.iter().rev().zip([1, 2].iter().cycle()).map(|(digit, by)| digit * by);
    products.map(|product| product / 10 + product % 10).sum::<u32>().is_multiple_of(10)
}
