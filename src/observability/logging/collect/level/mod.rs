//! Recognizes the level of a message in the formats of widely used loggers and servers.
//!
//! It runs for every line that a node collects, so it parses nothing and mostly looks at the line's start.

mod json;
mod prefix;
#[cfg(test)]
mod tests;
mod words;

use crate::observability::logging::entry::Level;

pub(super) fn detect(message: &str) -> Level {
    let level = match message.starts_with('{') {
        true => json::level(message),
        false => prefix::level(message)
            .or_else(|| words::level(message))
            .or_else(|| prefix::crash_level(message)),
    };
    level.unwrap_or_default()
}

/// Recognizes a name in a place that is meant for a level. Besides the common names, that allows
/// abbreviations and words that have other meanings too.
fn marked_level(name: &str) -> Option<Level> {
    if let Some(level) = Level::parse(name) {
        return Some(level);
    }

    let mut buffer = [0; 9];
    let lower = buffer.get_mut(..name.len())?;
    lower.copy_from_slice(name.as_bytes());
    lower.make_ascii_lowercase();

    match &*lower {
        b"trce" | b"trac" | b"trc" | b"dbug" | b"debu" | b"vrb" | b"verbose" => Some(Level::Debug),
        b"fine" | b"finer" | b"finest" => Some(Level::Debug),
        // PostgreSQL's. In small letters it is usually the name of a module.
        b"log" if name == "LOG" => Some(Level::Info),
        b"note" => Some(Level::Info),
        b"fail" | b"erro" | b"eror" | b"fata" | b"ftl" | b"pani" | b"pnc" => Some(Level::Error),
        b"dpanic" | b"alert" | b"emergency" => Some(Level::Error),
        _ => None,
    }
}

fn letter_level(letter: u8) -> Option<Level> {
    match letter {
        b'D' => Some(Level::Debug),
        b'I' => Some(Level::Info),
        b'W' => Some(Level::Warn),
        b'E' | b'F' => Some(Level::Error),
        _ => None,
    }
}
