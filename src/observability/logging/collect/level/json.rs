//! Finds the level of a JSON message without parsing it.

use std::sync::LazyLock;

use memchr::memmem::Finder;

use super::marked_level;
use crate::observability::logging::entry::Level;

/// `evel"` is the end of `"level"`, `"log.level"`, `"@level"` and `"LogLevel"`.
static LEVEL_KEY: LazyLock<Finder<'static>> = LazyLock::new(|| Finder::new("evel\""));
static OTHER_KEYS: LazyLock<[Finder<'static>; 9]> = LazyLock::new(|| {
    let keys = [
        "\"severity\"",
        "\"lvl\"",
        "\"levelname\"",
        // Monolog
        "\"level_name\"",
        // Serilog's compact format
        "\"@l\"",
        // OpenTelemetry
        "\"severity_text\"",
        "\"severityText\"",
        "\"SeverityText\"",
        // PostgreSQL
        "\"error_severity\"",
    ];
    keys.map(Finder::new)
});

pub(super) fn level(message: &str) -> Option<Level> {
    // MongoDB's keys are letters, and the time comes first. A wrapper may have changed its form.
    if message.starts_with("{\"t\":")
        && let Some(level) = mongodb_level(message)
    {
        return Some(level);
    }

    let mut level_keys = LEVEL_KEY.find_iter(message.as_bytes());
    let level = level_keys.find_map(|position| {
        let (start, rest) = message.split_at(position);
        ends_with_level_key(start).then(|| value_level(&rest[LEVEL_KEY.needle().len()..]))?
    });

    level.or_else(|| {
        OTHER_KEYS.iter().find_map(|key| {
            let position = key.find(message.as_bytes())?;
            value_level(&message[position + key.needle().len()..])
        })
    })
}

/// `text` ends before `evel`. This tells `"log_level"` from `"sealevel"`.
fn ends_with_level_key(text: &str) -> bool {
    let Some(before) = text.strip_suffix(['l', 'L']) else { return false };
    before.ends_with(['"', '.', '_', '@']) || before.ends_with("\"log") || before.ends_with("\"Log")
}

/// Returns the first word of the value that follows a key.
fn value_after_key(text: &str) -> Option<&str> {
    let value = text.trim_start().strip_prefix(':')?.trim_start_matches([' ', '"']);
    value.split(|one: char| !one.is_ascii_alphanumeric()).next()
}

fn value_level(after_key: &str) -> Option<Level> {
    match value_after_key(after_key)? {
        // The numbers of pino and Bunyan.
        "10" | "20" => Some(Level::Debug),
        "30" => Some(Level::Info),
        "40" => Some(Level::Warn),
        "50" | "60" => Some(Level::Error),
        name => marked_level(name),
    }
}

fn mongodb_level(message: &str) -> Option<Level> {
    let (_, after_key) = message.split_once("\"s\"")?;
    match value_after_key(after_key)?.as_bytes() {
        [letter] | [letter @ b'D', b'1'..=b'5'] => super::letter_level(*letter),
        _ => None,
    }
}
