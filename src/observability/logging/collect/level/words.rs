//! Finds a level's name among the first words of a plain line, but not the same word in a sentence.

use super::{letter_level, marked_level};
use crate::observability::logging::entry::Level;

/// How far into a line a level is looked for. A timestamp is about seven words.
const WORDS_MAX: usize = 16;
const BYTES_MAX: usize = 256;
/// The words of a timestamp that have small letters.
const DATE_WORDS: [&str; 19] = [
    "Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec", "Mon",
    "Tue", "Wed", "Thu", "Fri", "Sat", "Sun",
];
/// What stands before the level in `key=value` pairs, and in JSON after a prefix.
const KEYS: [&str; 4] = ["level=", "lvl=", "severity=", "level\":"];

/// A word of a line, and its surroundings.
struct Word<'a> {
    name: &'a str,
    before: &'a str,
    after: &'a str,
    /// Whether ordinary text comes before it, and not only a timestamp.
    follows_text: bool,
}

pub(super) fn level(message: &str) -> Option<Level> {
    let mut start = 0;
    let mut words = 0;
    let mut follows_text = false;

    for bytes in message.as_bytes().split(|byte| !byte.is_ascii_alphanumeric()) {
        let range = start..start + bytes.len();
        start = range.end + 1;
        words += usize::from(!bytes.is_empty());
        if words > WORDS_MAX || start > BYTES_MAX {
            break;
        }
        if !bytes.last().is_some_and(u8::is_ascii_alphabetic) {
            continue;
        }

        let (before, rest) = message.split_at(range.start);
        let (name, after) = rest.split_at(bytes.len());
        let word = Word { name, before, after, follows_text }.without_colour();
        if let Some(level) = word.level() {
            return Some(level);
        }
        follows_text = follows_text || word.is_text();
    }
    None
}

/// Removes the colour codes, such as `ESC[31m`, from the start of `text`.
fn skip_colours(mut text: &str) -> &str {
    while let Some((_, rest)) = text.strip_prefix("\u{1b}[").and_then(|code| code.split_once('m')) {
        text = rest;
    }
    text
}

impl Word<'_> {
    /// The end of a colour code adjoins the word, and the next code hides the punctuation after it.
    fn without_colour(self) -> Self {
        let after_digits = self.name.trim_start_matches(|one: char| one.is_ascii_digit());
        let is_coloured = self.before.ends_with(['[', ';']) && after_digits.len() < self.name.len();
        let name = after_digits.strip_prefix('m').filter(|_| is_coloured).unwrap_or(self.name);
        Self { name, after: skip_colours(self.after), ..self }
    }

    fn is_text(&self) -> bool {
        self.name.starts_with(|first: char| first.is_ascii_alphabetic())
            && self.name.bytes().any(|byte| byte.is_ascii_lowercase())
            && !DATE_WORDS.contains(&self.name)
    }

    fn level(&self) -> Option<Level> {
        if let [letter] = self.name.as_bytes() {
            return self.is_level_letter().then(|| letter_level(*letter))?;
        }
        if let Some(level) = self.php_level() {
            return Some(level);
        }

        let level = marked_level(self.name)?;
        let is_common_name = Level::parse(self.name).is_some();
        let is_capitals = self.name.bytes().all(|byte| byte.is_ascii_uppercase());

        // A rarer name such as `ALERT` may be meant as a word, so capitals are enough only at the start,
        // or in Monolog's `channel.ALERT:`.
        let follows_channel = self.before.ends_with('.') && self.after.starts_with(':');
        let stands_out =
            is_capitals && (is_common_name || follows_channel || self.begins_message());
        (stands_out || self.is_enclosed() || self.is_value() || self.is_label()).then_some(level)
    }

    /// Whether only a timestamp or a field in brackets comes before it, as in `sshd[7]: error: text`.
    fn begins_message(&self) -> bool {
        !self.follows_text || self.before.trim_end_matches([' ', ':']).ends_with(']')
    }

    /// `[error]`, `[ warn]`, Apache's `[core:error]`, ClickHouse's `<Error>`, `|Error|`, or between tabs.
    fn is_enclosed(&self) -> bool {
        let opening = self.before.trim_end_matches(' ').chars().next_back();
        let closing = self.after.trim_start_matches(' ').chars().next();
        match (opening, closing) {
            (Some('['), Some(']')) | (Some('<'), Some('>')) => true,
            (Some('|'), Some('|')) | (Some('\t'), Some('\t')) => true,
            (Some(':'), Some(']')) => self.before.ends_with(':'),
            _ => false,
        }
    }

    fn is_value(&self) -> bool {
        let before = self.before.trim_end_matches('"');
        KEYS.iter().any(|key| before.ends_with(key))
    }

    /// `error: text`, Go's `fatal error: text`, rustc's `error[E0308]`, or `npm error text`.
    fn is_label(&self) -> bool {
        let has_colon = self.after.starts_with(':') && !self.after.starts_with("::");
        let is_label =
            has_colon || self.after.starts_with(" error:") || self.after.starts_with('[');

        // The word may also be the end of a path or of a logger's name.
        let is_whole = !self.before.ends_with(['/', '.', '_', '-']);
        (is_label && is_whole && self.begins_message()) || self.before == "npm "
    }

    /// Gitea's and Beego's `[E]`, and Telegraf's `E!`.
    fn is_level_letter(&self) -> bool {
        let is_bracketed = self.before.ends_with(" [") && self.after.starts_with("] ");
        is_bracketed || (!self.follows_text && self.after.starts_with("! "))
    }

    /// `PHP Fatal error:` and its relatives. PHP-FPM wraps them into a notice or a warning of its own.
    fn php_level(&self) -> Option<Level> {
        let is_wrapper = matches!(self.name, "NOTICE" | "WARNING");
        let text = match self.name {
            "PHP" => self.after,
            "Parse" if !self.follows_text => {
                return self.after.starts_with(" error:").then_some(Level::Error);
            }
            _ if is_wrapper => self.after.split_once("PHP message: PHP")?.1,
            _ => return None,
        };

        match text.split_once(':')?.0 {
            " Fatal error" | " Parse error" | " Recoverable fatal error" => Some(Level::Error),
            " Warning" | " Deprecated" => Some(Level::Warn),
            " Notice" => Some(Level::Info),
            _ => None,
        }
    }
}
