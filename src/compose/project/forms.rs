//! Short forms and units: from one string to the long form.

use super::error::FormError;
use crate::stdx::encoding::duration::parse_with_days;
use crate::stdx::encoding::duration::split_while;
use serde_json::{Value, json};
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::time::Duration;

/// A size such as `512m` or `1.5GB`. Every unit is a power of 1,024.
pub(super) fn bytes(text: &str) -> Option<u64> {
    let (number, unit) = split_while(text, |letter| letter.is_ascii_digit() || letter == '.');
    let unit = unit.trim_start().to_ascii_lowercase();
    let unit = unit.strip_suffix('b').unwrap_or(&unit);
    let unit = unit.strip_suffix('i').filter(|unit| !unit.is_empty()).unwrap_or(unit);
    let power = ["", "k", "m", "g", "t", "p"].iter().position(|known| *known == unit)?;
    let size = number.parse::<f64>().ok()? * (1u64 << (10 * power)) as f64;
    (size < i64::MAX as f64).then_some(size as u64)
}

/// A device as `SOURCE[:TARGET][:PERMISSIONS]`, or a CDI name. An unset variable leaves none.
pub(super) fn device(text: &str) -> Result<Value, FormError> {
    let parts: Vec<&str> = text.split(':').collect();
    let (source, target, permissions) = match parts[..] {
        [""] => return Ok(json!([])),
        _ if !text.starts_with('/') && text.contains('=') => (text, text, "rwm"),
        [source] => (source, source, "rwm"),
        [source, target] if target.starts_with('/') => (source, target, "rwm"),
        [source, permissions] => (source, source, permissions),
        [source, target, permissions] => (source, target, permissions),
        _ => return Err(FormError::InvalidDevice(text.to_owned())),
    };

    if permissions.is_empty() || !permissions.chars().all(|letter| "rwm".contains(letter)) {
        return Err(FormError::InvalidDevice(text.to_owned()));
    }
    Ok(json!({"source": source, "target": target, "permissions": permissions}))
}

/// Splits a command line into words, without running or expanding anything. As in Docker, the
/// command ends at an operator of the shell, which is returned too.
pub(super) fn words(line: &str) -> Result<(Vec<String>, Option<char>), FormError> {
    let mut words = Vec::new();
    let mut word = None::<String>;
    let mut operator = None;
    // The characters that close the open quote and the open command substitution.
    let mut quote = None;
    let mut substitution = None;

    let mut letters = line.chars();
    while let Some(letter) = letters.next() {
        match (letter, quote) {
            ('\\', None | Some('"')) => {
                let escaped = letters.next().ok_or(FormError::TrailingBackslash)?;
                word.get_or_insert_default().push(match escaped {
                    'n' => '\n',
                    't' => '\t',
                    other => other,
                });
            }
            (_, Some(open)) if letter == open => quote = None,
            ('"' | '\'', None) => {
                quote = Some(letter);
                word.get_or_insert_default();
            }
            (' ' | '\t' | '\r' | '\n', None) if substitution.is_none() => words.extend(word.take()),
            (';' | '&' | '|' | '<' | '>', None) if substitution.is_none() => {
                // The number of `2>` belongs to the operator.
                word.take_if(|word| letter == '>' && word.parse::<u8>().is_ok());
                operator = Some(letter);
                break;
            }
            _ => {
                let word = word.get_or_insert_default();
                substitution = match (letter, substitution) {
                    (_, Some(end)) if letter == end => None,
                    ('`', None) if quote.is_none() => Some('`'),
                    ('(', None) if quote.is_none() && word.ends_with('$') => Some(')'),
                    _ => substitution,
                };
                word.push(letter);
            }
        }
    }

    if let Some(open) = quote.or(substitution) {
        return Err(FormError::Unclosed(open));
    }
    words.extend(word);
    Ok((words, operator))
}

/// `80` or `8000-8010`.
pub(super) fn port_range(text: &str) -> Result<RangeInclusive<u16>, FormError> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    match (first.parse(), last.parse()) {
        (Ok(first), Ok(last)) if 0 < first && first <= last => Ok(first..=last),
        _ => Err(FormError::InvalidPort(text.to_owned())),
    }
}

fn split_protocol(text: &str) -> Result<(&str, String), FormError> {
    let (rest, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    match protocol.to_ascii_lowercase() {
        known if matches!(known.as_str(), "tcp" | "udp" | "sctp") => Ok((rest, known)),
        _ => Err(FormError::UnknownProtocol(protocol.to_owned())),
    }
}

/// An address, which may be in brackets.
pub(super) fn address(text: &str) -> Result<&str, FormError> {
    let bare = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(text);
    bare.parse::<IpAddr>().map(|_| bare).map_err(|_| FormError::InvalidAddress(text.to_owned()))
}

/// `[[IP:]HOST:]CONTAINER[/PROTOCOL]`, to a list with one entry per container port.
pub(super) fn ports(text: &str) -> Result<Value, FormError> {
    let (rest, protocol) = split_protocol(text)?;
    let mut parts = rest.rsplitn(3, ':');
    let targets = port_range(parts.next().unwrap_or_default())?;
    let published = parts.next().filter(|part| !matches!(*part, "" | "0"));
    let range = published.map(port_range).transpose()?;
    let host_ip = parts.next().filter(|part| !part.is_empty());
    if targets.len() > 1 && range.as_ref().is_some_and(|range| range.len() != targets.len()) {
        return Err(FormError::UnequalRanges);
    }

    let entry = |target: u16| {
        let published = match &range {
            Some(range) if targets.len() > 1 => {
                Some((range.start() + (target - targets.start())).to_string())
            }
            _ => published.map(str::to_owned),
        };
        json!({"target": target, "published": published, "host_ip": host_ip, "protocol": protocol})
    };
    Ok(targets.clone().map(entry).collect())
}

/// `PORT[-PORT][/PROTOCOL]`, to a list of single ports. An unset variable leaves none.
pub(super) fn expose(text: &str) -> Result<Value, FormError> {
    if text.is_empty() {
        return Ok(json!([]));
    }

    let (range, protocol) = split_protocol(text)?;
    let suffix = if protocol == "tcp" { String::new() } else { format!("/{protocol}") };
    Ok(port_range(range)?.map(|port| format!("{port}{suffix}")).collect())
}

pub(super) const PROPAGATIONS: &[&str] =
    &["private", "rprivate", "shared", "rshared", "slave", "rslave"];

/// Fails for `C:\data` and `.\data`, which would otherwise be taken for odd names.
pub(super) fn refuse_windows_path(path: &str) -> Result<(), FormError> {
    let drive =
        matches!(path.as_bytes(), [letter, b':', b'\\', ..] if letter.is_ascii_alphabetic());
    if drive || [".\\", "..\\", "\\\\"].iter().any(|start| path.starts_with(start)) {
        return Err(FormError::WindowsPath(path.to_owned()));
    }
    Ok(())
}

/// `[SOURCE:]TARGET[:OPTIONS]`.
pub(super) fn mount(text: &str) -> Result<Value, FormError> {
    refuse_windows_path(text)?;
    let parts: Vec<&str> = text.split(':').collect();
    if parts.len() > 3 || parts.contains(&"") {
        return Err(FormError::InvalidMount(text.to_owned()));
    }
    let [source, target, options @ ..] = parts.as_slice() else {
        return Ok(json!({"type": "volume", "target": text}));
    };

    let is_bind = source.starts_with(['.', '/', '~']);
    let kind = if is_bind { "bind" } else { "volume" };
    let mut mount = json!({"type": kind, "source": source, "target": target});
    if is_bind {
        mount["bind"]["create_host_path"] = true.into();
    }

    for option in options.iter().flat_map(|options| options.split(',')) {
        match option {
            "ro" | "rw" => mount["read_only"] = (option == "ro").into(),
            "nocopy" => mount["volume"]["nocopy"] = true.into(),
            "z" | "Z" => mount["bind"]["selinux"] = option.into(),
            "cached" | "delegated" | "consistent" => mount["consistency"] = option.into(),
            _ if PROPAGATIONS.contains(&option) => mount["bind"]["propagation"] = option.into(),
            _ => return Err(FormError::UnknownMountOption(option.to_owned())),
        }
    }
    Ok(mount)
}

/// `HOST=ADDRESS` or `HOST:ADDRESS`.
pub(super) fn host(text: &str) -> Result<(&str, &str), FormError> {
    let pair = text.split_once('=').or_else(|| text.split_once(':'));
    pair.ok_or_else(|| FormError::InvalidHost(text.to_owned()))
}

/// Parses the period of a pull policy, such as `1w2d` or `12h`.
pub(crate) fn period(text: &str) -> Option<Duration> {
    let Some((weeks, rest)) = text.split_once('w') else { return parse_with_days(text) };
    let rest = if rest.is_empty() { Duration::ZERO } else { parse_with_days(rest)? };
    Some(Duration::from_secs(7 * 86_400) * weeks.parse::<u32>().ok()? + rest)
}
