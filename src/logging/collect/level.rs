//! Recognizes the level of a message in the common log formats.

use std::sync::LazyLock;

use memchr::memmem::Finder;

use crate::logging::entry::Level;

/// `level":` is also the end of `"log.level":` and `"log_level":`.
static JSON_KEYS: LazyLock<[Finder<'static>; 4]> =
    LazyLock::new(|| ["level\":", "\"severity\":", "\"lvl\":", "\"levelname\":"].map(Finder::new));
/// How far into a plain line a level is looked for. A timestamp is about seven words.
const WORDS_MAX: usize = 16;

pub(super) fn detect(message: &str) -> Level {
    let level = match message.starts_with('{') {
        true => JSON_KEYS.iter().find_map(|key| json_level(message, key)),
        false => {
            klog_level(message).or_else(|| word_level(message)).or_else(|| trace_level(message))
        }
    };
    level.unwrap_or_default()
}

fn json_level(message: &str, key: &Finder<'_>) -> Option<Level> {
    let (start, key) = (key.find(message.as_bytes())?, key.needle());
    if !key.starts_with(b"\"") && !message[..start].ends_with(['"', '.', '_']) {
        return None;
    }
    let rest = message[start + key.len()..].trim_start_matches([' ', '"']);
    match rest.split(|one: char| !one.is_ascii_alphanumeric()).next()? {
        // The numbers of pino and Bunyan.
        "10" | "20" => Some(Level::Debug),
        "30" => Some(Level::Info),
        "40" => Some(Level::Warn),
        "50" | "60" => Some(Level::Error),
        name => Level::parse(name),
    }
}

/// Recognizes the prefix of Kubernetes' own components, such as `E0102 15:04:05`.
fn klog_level(message: &str) -> Option<Level> {
    let [letter, date @ .., b' ', _, _, b':'] = message.as_bytes().get(..9)? else { return None };
    match letter {
        _ if !date.iter().all(u8::is_ascii_digit) => None,
        b'I' => Some(Level::Info),
        b'W' => Some(Level::Warn),
        b'E' | b'F' => Some(Level::Error),
        _ => None,
    }
}

/// Recognizes `ERROR`, `[error]`, `level=error`, and `error:` at the start, but not the word in a sentence.
fn word_level(message: &str) -> Option<Level> {
    let (mut start, mut words) = (0, 0);
    for word in message.as_bytes().split(|byte| !byte.is_ascii_alphanumeric()) {
        let range = start..start + word.len();
        start = range.end + 1;
        words += usize::from(!word.is_empty());
        if words > WORDS_MAX || start > 256 {
            break;
        }
        let Some(word) = message.get(range.clone()).filter(|word| word.len() > 2) else { continue };
        // A colour code such as `ESC[31m` adjoins the word.
        let name =
            word.trim_start_matches(|one: char| one.is_ascii_digit()).trim_start_matches('m');
        let Some(level) = Level::parse(name) else { continue };
        let (before, after) = (&message[..range.start], &message[range.end..]);
        if name.bytes().all(|byte| byte.is_ascii_uppercase())
            || (before.ends_with(['[', '\t']) && after.starts_with([']', '\t']))
            || before.trim_end_matches('"').ends_with("level=")
            || (before.is_empty() && after.starts_with(':'))
        {
            return Some(level);
        }
    }
    None
}

fn trace_level(message: &str) -> Option<Level> {
    let (first_line, _) = message.split_once('\n')?;
    let markers = ["Traceback (", "Exception", "Error:", "panic", "fatal error:"];
    markers.iter().any(|marker| first_line.contains(marker)).then_some(Level::Error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn common_formats_are_recognized() {
        for (message, level) in [
            (r#"{"msg":"no ERROR","level": "INFO"}"#, Level::Info),
            (r#"{"log.level":"warn"}"#, Level::Warn),
            (r#"{"level":50}"#, Level::Error),
            (r#"{"sealevel":50}"#, Level::Unknown),
            (r#"time="2026-01-02T15:04:05Z" level=debug msg=ERROR"#, Level::Debug),
            ("W0102 15:04:05.000000 1 main.go:1] slow", Level::Warn),
            ("2026/01/02 15:04:05 [error] 1#1: open() failed", Level::Error),
            ("2026-01-02 15:04:05.123 \u{1b}[33mWARN\u{1b}[0m 连接", Level::Warn),
            ("panic: oops", Level::Error),
            ("java.lang.IllegalStateException: x\n\tat A.b(A.java:1)", Level::Error),
            ("连接 finished without error", Level::Unknown),
        ] {
            assert_eq!(detect(message), level, "{message}");
        }
    }
}
