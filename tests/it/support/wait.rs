//! Helpers for polling and for inspecting process output.

use std::path::Path;
use std::process::Output;
use std::time::{Duration, Instant};

/// Generous enough for a loaded machine.
pub const TIMEOUT: Duration = Duration::from_secs(180);
/// The shortest polling interval.
pub const PAUSE: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// The number of log lines printed when a test fails.
const LOG_LINES: usize = 60;

/// Polls until `poll` returns a value. Panics after [`TIMEOUT`].
pub fn eventually<T>(what: &str, poll: impl FnMut() -> Option<T>) -> T {
    within(TIMEOUT, what, poll)
}

#[allow(clippy::disallowed_methods)] // there is no event to wait for
pub fn within<T>(timeout: Duration, what: &str, mut poll: impl FnMut() -> Option<T>) -> T {
    let started = Instant::now();
    loop {
        let polled = Instant::now();
        if let Some(found) = poll() {
            return found;
        }
        assert!(started.elapsed() < timeout, "timed out waiting until {what}");

        // Polls that start processes take the CPU from the servers, so they slow down in a long wait.
        let pause = (polled.elapsed() * 10).min(started.elapsed() / 10);
        std::thread::sleep(pause.clamp(PAUSE, PAUSE_MAX));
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
