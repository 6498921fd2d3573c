//! A log entry: one line or stack trace, with its time, its level and the fields that say where it is from.

use std::sync::Arc;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::stdx::encoding::json_size::json_size;

/// The field of clusterd's own log lines that has their target.
pub(super) const MODULE_FIELD: &str = "module";
/// Maximum size of a message. A longer line is stored as several entries.
pub(crate) const MESSAGE_BYTES_MAX: usize = 1024 * 1024;
/// Maximum length of a field's value, in characters.
const VALUE_CHARS_MAX: usize = 253;
/// One second in the unit of [`Entry::time`].
pub(crate) const SECOND: i64 = 1_000_000_000;

/// Converts a time to the unit of [`Entry::time`].
pub(crate) fn unix_nanos(time: Timestamp) -> i64 {
    time.as_nanosecond().clamp(i64::MIN.into(), i64::MAX.into()) as i64
}

/// The values of the field `source`.
pub(crate) mod source {
    pub(crate) const CONTAINER: &str = "container";
    pub(crate) const EVENT: &str = "event";
    pub(crate) const CLUSTERD: &str = "clusterd";
}

/// A stored log entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Entry {
    /// The entry's number on its node. Numbers increase in the order of arrival.
    pub sequence: u64,
    /// Unix time in nanoseconds.
    pub time: i64,
    pub level: Level,
    pub fields: Arc<Fields>,
    pub message: String,
}

impl Entry {
    /// Returns about how many bytes the entry takes in a response, where a control character has six.
    pub(crate) fn size(&self) -> usize {
        json_size(self.message.as_str()) + json_size(self.fields.as_str()) + 100
    }
}

/// The severity of an entry. The discriminants are stored on disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Level {
    #[default]
    Unknown = 0,
    Debug = 1,
    Info = 2,
    Warn = 3,
    Error = 4,
}

impl Level {
    pub(crate) fn name(self) -> Option<&'static str> {
        match self {
            Self::Unknown => None,
            Self::Debug => Some("debug"),
            Self::Info => Some("info"),
            Self::Warn => Some("warn"),
            Self::Error => Some("error"),
        }
    }

    /// Recognizes the level names of common logging libraries, in any case.
    pub(crate) fn parse(name: &str) -> Option<Self> {
        let mut buffer = [0; 11];
        let lower = buffer.get_mut(..name.len())?;
        lower.copy_from_slice(name.as_bytes());
        lower.make_ascii_lowercase();

        Some(match &*lower {
            b"trace" | b"debug" | b"dbg" => Self::Debug,
            b"info" | b"inf" | b"information" | b"notice" => Self::Info,
            b"warn" | b"warning" | b"wrn" => Self::Warn,
            b"error" | b"err" | b"fatal" | b"panic" | b"crit" | b"critical" | b"severe"
            | b"emerg" => Self::Error,
            _ => return None,
        })
    }

    pub(crate) fn from_discriminant(number: u64) -> Self {
        let known = [Self::Debug, Self::Info, Self::Warn, Self::Error];
        known.into_iter().find(|level| *level as u64 == number).unwrap_or_default()
    }
}

/// The names and values that the entries of one stream share, such as `pod` and `label.app`. They are held
/// as lines of `name=value`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct Fields(String);

impl Fields {
    /// Leaves out empty values, except those of labels, which can be selected by their presence.
    pub(crate) fn new<'a>(pairs: impl IntoIterator<Item = (&'a str, &'a str)>) -> Self {
        let mut text = String::new();
        for (name, value) in pairs {
            if !value.is_empty() || name.starts_with("label.") {
                text.push_str(name);
                text.push('=');
                // A line break in a value would add a field, such as another namespace.
                text.extend(value.chars().filter(|one| !one.is_control()).take(VALUE_CHARS_MAX));
                text.push('\n');
            }
        }
        Self(text)
    }

    /// The inverse of [`Self::as_str`].
    pub(crate) fn from_stored(text: &str) -> Self {
        Self(text.to_owned())
    }

    pub(crate) fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns a field's value. The case of `name` is ignored.
    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        self.iter().find(|(own, _)| own.eq_ignore_ascii_case(name)).map(|(_, value)| value)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.lines().filter_map(|line| line.split_once('='))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_cannot_add_a_field() {
        let fields = Fields::new([("reason", "x\nnamespace=other"), ("pod", ""), ("label.a", "")]);
        assert_eq!(
            Vec::from_iter(fields.iter()),
            [("reason", "xnamespace=other"), ("label.a", "")]
        );
        assert_eq!(fields.get("namespace"), None);
    }
}
