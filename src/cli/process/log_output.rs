//! Sends the process's log to standard error, and to its own log store.
//!
//! A server or an agent never waits for standard error, because the thread that logs also serves traffic.

use std::borrow::Cow;
use std::io::{self, IsTerminal as _, Write};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tracing::Metadata;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;

use super::log_queue::LogQueue;
use crate::config::LogFormat;
use crate::observability::logging::own_log;
use crate::stdx::log_targets;
use crate::stdx::metrics::ScrapeTimeFamily;

const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// Commands have no queue, so that their log keeps its place among their other output.
static QUEUE: OnceLock<Arc<LogQueue>> = OnceLock::new();

/// Standard error, behind the queue if there is one. Each write must consist of whole lines.
struct StandardError;

impl Write for StandardError {
    fn write(&mut self, lines: &[u8]) -> io::Result<usize> {
        match QUEUE.get() {
            Some(queue) => queue.add(lines),
            None => io::stderr().write_all(lines)?,
        }
        Ok(lines.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Writes log lines to standard error, with the target that [`log_targets::shown`] gives their module.
#[derive(Default)]
struct LogWriter {
    /// The module path in the line, if the log shows another name for it.
    moved_module: Option<String>,
}

impl Write for LogWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let Some(module) = &self.moved_module else { return StandardError.write(line) };

        let text = String::from_utf8_lossy(line).replacen(module, &log_targets::shown(module), 1);
        StandardError.write_all(text.as_bytes())?;
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl MakeWriter<'_> for LogWriter {
    type Writer = Self;

    fn make_writer(&self) -> Self {
        Self::default()
    }

    fn make_writer_for(&self, event: &Metadata<'_>) -> Self {
        let has_moved = matches!(log_targets::shown(event.target()), Cow::Owned(_));
        Self { moved_module: has_moved.then(|| event.target().to_owned()) }
    }
}

/// Makes all later lines go through a queue. The process must then call [`flush`] before it ends.
pub(crate) fn start_queue() {
    match LogQueue::start(io::stderr()) {
        Ok(queue) => _ = QUEUE.set(queue),
        Err(error) => {
            tracing::warn!(%error, "failed to start the log's thread; writing the log directly")
        }
    }
}

/// Waits up to two seconds until the queued lines are written.
pub(crate) fn flush() {
    if let Some(queue) = QUEUE.get() {
        queue.flush(FLUSH_TIMEOUT);
    }
}

/// Returns how long the current write to standard error has been waiting.
pub(super) fn blocked_for() -> Duration {
    QUEUE.get().map_or(Duration::ZERO, |queue| queue.blocked_for())
}

/// Prints text for the operator, after the lines that were logged before it.
pub(crate) fn print_line(text: &str) {
    // There is nowhere to report that standard error has failed.
    let _ = StandardError.write(format!("{text}\n").as_bytes());
}

pub(crate) fn write_metrics(out: &mut String) {
    let dropped = QUEUE.get().map_or(0, |queue| queue.dropped_lines());
    let help =
        "Number of log lines that were dropped because standard error was blocked or failed.";

    ScrapeTimeFamily::new("clusterd_stderr_dropped_lines_total", help)
        .with_sample(&[], dropped as f64)
        .write(out);
}

pub(crate) fn start_logging(format: LogFormat, verbose: u8) {
    let level = match verbose {
        0 => "info",
        1 => "debug",
        _ => "trace",
    };
    start_logging_at(format, level);
}

pub(crate) fn start_logging_at(format: LogFormat, level: &str) {
    let configured = std::env::var("CLUSTERD_LOG_FILTER").ok();
    let configured =
        configured.and_then(|text| EnvFilter::try_new(log_targets::with_module_paths(&text)).ok());

    // rustls warns about handshakes that any client can send, such as one with an IP address as SNI.
    let filter =
        configured.unwrap_or_else(|| EnvFilter::new(format!("warn,rustls=error,clusterd={level}")));

    let logs = tracing_subscriber::fmt().with_env_filter(filter).with_writer(LogWriter::default());
    match format {
        LogFormat::Text => {
            // ANSI colours break searches in log files and the journal.
            let logs = if io::stderr().is_terminal() { logs } else { logs.with_ansi(false) };
            logs.finish().with(own_log::layer()).init();
        }
        LogFormat::Json => logs.json().finish().with(own_log::layer()).init(),
    }
}

/// Prints the error that ends a command, with its causes.
pub(crate) fn print_error(error: &anyhow::Error) {
    let message = format!("{error:#}");
    print_line(&format!("error: {message}{}", crate::stdx::os::sudo::advice(&message)));
}
