//! Helpers for polling and for inspecting process output.

use std::path::Path;
use std::process::Output;
use std::time::{Duration, Instant};

/// The polling interval.
pub const PAUSE: Duration = Duration::from_millis(100);
/// The number of log lines printed when a test fails.
const LOG_LINES: usize = 60;

/// Polls until `poll` returns a value. Panics after `timeout`.
#[allow(clippy::disallowed_methods)] // there is no event to wait for
pub fn within<T>(timeout: Duration, what: &str, mut poll: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + timeout;
    loop {
        if let Some(found) = poll() {
            return found;
        }
        assert!(Instant::now() < deadline, "timed out waiting until {what}");
        std::thread::sleep(PAUSE);
    }
}

/// Returns a command's stdout followed by its stderr.
pub fn text(output: &Output) -> String {
    [&output.stdout[..], &output.stderr[..]].map(String::from_utf8_lossy).concat()
}

/// Prints the tail of a log file if the test is failing.
pub fn print_log_on_failure(name: &str, log: &Path) {
    if std::thread::panicking() {
        let log = std::fs::read_to_string(log).unwrap_or_default();
        let lines: Vec<&str> = log.lines().collect();
        println!("{name}:\n{}\n", lines[lines.len().saturating_sub(LOG_LINES)..].join("\n"));
    }
}
