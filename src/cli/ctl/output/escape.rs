//! Keeps text from the cluster from controlling the user's terminal.
//!
//! Whoever can write an event or an annotation could otherwise clear an administrator's screen, or hide
//! lines. Everything for people passes through [`escape`]. Only [`super::bytes`] writes data unchanged.

use std::borrow::Cow;

fn is_unsafe(letter: char) -> bool {
    let reorders_text = matches!(letter, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    reorders_text || (letter.is_control() && !matches!(letter, '\n' | '\t'))
}

/// Replaces control characters, except line feeds and tabs. As in kubectl, ESC becomes `^[` and a carriage
/// return `\r`.
pub(crate) fn escape(text: &str) -> Cow<'_, str> {
    if !text.contains(is_unsafe) {
        return Cow::Borrowed(text);
    }

    let mut escaped = String::with_capacity(text.len());
    for letter in text.chars() {
        match letter {
            '\r' => escaped.push_str("\\r"),
            _ if !is_unsafe(letter) => escaped.push(letter),
            // The caret notation of `cat -v`.
            _ if letter.is_ascii() => escaped.extend(['^', char::from(letter as u8 ^ 0x40)]),
            _ => escaped.extend(letter.escape_unicode()),
        }
    }
    Cow::Owned(escaped)
}

/// Prints an escaped line to standard error. Its arguments are those of `format!`.
macro_rules! notice {
    ($($arguments:tt)+) => {
        eprintln!("{}", $crate::cli::ctl::output::escape(&format!($($arguments)+)))
    };
}
pub(crate) use notice;

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::cli::ctl::output::ColumnWidths;

    #[test]
    fn no_control_character_but_layout_is_left() {
        let message = "before\x1b]0;new title\x07\x1b[2Jafter\r\u{9b}2J\x7f";
        assert_eq!(escape(message), r"before^[]0;new title^G^[[2Jafter\r\u{9b}2J^?");
        assert_eq!(escape("größe\t1\n"), "größe\t1\n");

        let all: String = ('\0'..='\u{ff}').collect();
        assert_eq!(escape(&all).matches(char::is_control).collect::<String>(), "\t\n");
    }

    #[test]
    fn columns_are_as_wide_as_the_escaped_text() {
        let rows = [["a\x1b\x1b\x1b", "1"], ["b", "2"]].map(|row| row.map(str::to_owned).to_vec());
        assert_eq!(ColumnWidths::default().lines(&rows), "a^[^[^[   1\nb         2\n");
    }

    #[test]
    fn no_command_prints_around_the_escaping() {
        let mut pending = vec![Path::new(env!("CARGO_MANIFEST_DIR")).join("src/cli/ctl")];
        while let Some(path) = pending.pop() {
            if path.is_dir() {
                pending.extend(path.read_dir().unwrap().map(|entry| entry.unwrap().path()));
            } else if !path.ends_with("escape.rs") {
                let code = std::fs::read_to_string(&path).unwrap();
                let prints = code.contains("println!(") || code.contains("print!(");
                assert!(!prints, "{}: use `notice!` or `output::print`", path.display());
            }
        }
    }

    #[test]
    fn text_cannot_reverse_its_line() {
        assert_eq!(escape("a\u{202e}b"), "a\\u{202e}b");
    }
}
