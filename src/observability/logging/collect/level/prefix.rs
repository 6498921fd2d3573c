//! Recognizes levels that are not words: letters, symbols, numbers, and the first lines of crashes.

use super::letter_level;
use crate::observability::logging::entry::Level;

/// What runtimes print when a program dies.
const CRASH_PREFIXES: [&str; 7] = [
    "Traceback (most recent call last)",
    "Exception in thread \"",
    "Unhandled exception",
    "Unhandled Exception",
    "Uncaught ",
    "Segmentation fault",
    "terminate called ",
];

/// Recognizes a level at a fixed place, which counts before any word of the message.
pub(super) fn level(message: &str) -> Option<Level> {
    klog_level(message).or_else(|| syslog_level(message)).or_else(|| redis_level(message))
}

/// `E0102 15:04:05` of Kubernetes' components, and the same with a year from glog and CockroachDB.
fn klog_level(message: &str) -> Option<Level> {
    let (letter, rest) = message.as_bytes().split_first()?;
    let digits = rest.iter().take_while(|byte| byte.is_ascii_digit()).count();

    let has_time = matches!(rest[digits..], [b' ', _, _, b':', ..]);
    (matches!(digits, 4 | 6 | 8) && has_time).then(|| letter_level(*letter))?
}

/// The priority of syslog and systemd, such as `<3>` or `<131>`.
fn syslog_level(message: &str) -> Option<Level> {
    let (priority, _) = message.strip_prefix('<')?.split_once('>')?;
    Some(match priority.parse::<u8>().ok()? % 8 {
        0..=3 => Level::Error,
        4 => Level::Warn,
        5 | 6 => Level::Info,
        _ => Level::Debug,
    })
}

/// `1:M 02 Jan 2026 15:04:05.123 # text` of Redis and Valkey, whose highest level is a warning.
fn redis_level(message: &str) -> Option<Level> {
    let after_process = message.trim_start_matches(|one: char| one.is_ascii_digit());
    if !matches!(after_process.as_bytes(), [b':', b'M' | b'S' | b'C' | b'X', b' ', ..]) {
        return None;
    }

    match after_process.split(' ').nth(5)? {
        "#" => Some(Level::Warn),
        "*" => Some(Level::Info),
        "-" | "." => Some(Level::Debug),
        _ => None,
    }
}

/// Recognizes a crash or an exception, for a message that states no level.
pub(super) fn crash_level(message: &str) -> Option<Level> {
    let is_crash = CRASH_PREFIXES.iter().any(|prefix| message.starts_with(prefix))
        || (message.starts_with("thread '") && message.contains(" panicked at "))
        || starts_with_exception(message)
        || is_stack_trace(message);
    is_crash.then_some(Level::Error)
}

/// `TypeError: text` or `java.io.IOException: text`.
fn starts_with_exception(message: &str) -> bool {
    let is_in_name = |one: char| one.is_ascii_alphanumeric() || matches!(one, '.' | '_' | '\\');
    let rest = message.trim_start_matches(is_in_name);
    let name = &message[..message.len() - rest.len()];

    rest.starts_with(':') && (name.ends_with("Error") || name.ends_with("Exception"))
}

fn is_stack_trace(message: &str) -> bool {
    let Some((first_line, _)) = message.split_once('\n') else { return false };
    let markers = ["Traceback (", "Exception", "Error:", "panic", "fatal error:"];
    markers.iter().any(|marker| first_line.contains(marker))
}
