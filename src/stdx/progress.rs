//! Progress bars for long-running commands.
//!
//! A bar is drawn on standard error, and only if that is a terminal, so piped output is unaffected. It
//! is cleared when its last clone is dropped. While a bar exists, print whole lines inside
//! [`ProgressBar::suspend`], or through a [`StderrWriter`].

use std::io::{self, Write};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressFinish, ProgressStyle};
use tokio::io::AsyncWrite;

/// How often a bar is redrawn while its position does not change.
const TICK_INTERVAL: Duration = Duration::from_millis(200);
/// Longest incomplete line that a [`StderrWriter`] holds back, in bytes.
const PARTIAL_LINE_BYTES_MAX: usize = 64 * 1024;

const BYTES_TEMPLATE: &str =
    "{msg} [{wide_bar}] {bytes}/{total_bytes} ({bytes_per_sec}, {eta} left)";
const BYTES_UNKNOWN_TOTAL_TEMPLATE: &str = "{msg} {bytes} ({bytes_per_sec})";
const ITEMS_TEMPLATE: &str = "{msg} [{wide_bar}] {pos}/{len} ({elapsed})";

/// Returns a bar that counts bytes. Without a `total`, it shows only the count and the rate.
pub(crate) fn byte_progress_bar(message: &str, total: Option<u64>) -> ProgressBar {
    let template = if total.is_some() { BYTES_TEMPLATE } else { BYTES_UNKNOWN_TOTAL_TEMPLATE };
    new_bar(message, total, template)
}

/// Returns a bar that counts up to `total` items.
pub(crate) fn item_progress_bar(message: &str, total: u64) -> ProgressBar {
    new_bar(message, Some(total), ITEMS_TEMPLATE)
}

fn new_bar(message: &str, total: Option<u64>, template: &str) -> ProgressBar {
    let style =
        ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar());
    let bar = ProgressBar::with_draw_target(total, ProgressDrawTarget::stderr())
        .with_style(style.progress_chars("=> "))
        .with_message(message.to_owned())
        .with_finish(ProgressFinish::AndClear);
    if !bar.is_hidden() {
        bar.enable_steady_tick(TICK_INTERVAL);
    }
    bar
}

/// Copies a byte stream to standard error without garbling a progress bar.
///
/// An incomplete line is held back until its newline arrives or the writer is dropped, because the bar
/// would be drawn over it. Writes block, as `eprintln!` does.
pub(crate) struct StderrWriter {
    bar: ProgressBar,
    buffer: Vec<u8>,
}

impl StderrWriter {
    pub(crate) fn new(bar: &ProgressBar) -> Self {
        Self { bar: bar.clone(), buffer: Vec::new() }
    }

    fn write_buffered(&mut self, len: usize) -> io::Result<()> {
        if len == 0 {
            return Ok(());
        }
        let lines = self.buffer.drain(..len);
        self.bar.suspend(|| io::stderr().write_all(lines.as_slice()))
    }
}

impl AsyncWrite for StderrWriter {
    fn poll_write(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        chunk: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.buffer.extend_from_slice(chunk);
        let len = if self.bar.is_hidden() || self.buffer.len() > PARTIAL_LINE_BYTES_MAX {
            self.buffer.len()
        } else {
            self.buffer.iter().rposition(|&byte| byte == b'\n').map_or(0, |index| index + 1)
        };
        Poll::Ready(self.write_buffered(len).map(|()| chunk.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

impl Drop for StderrWriter {
    fn drop(&mut self) {
        if !self.buffer.is_empty() {
            // An incomplete line is buffered only while a progress bar is visible. End the line so that
            // the bar does not overwrite it.
            self.buffer.push(b'\n');
            // There is nowhere to report a failure to write to standard error.
            drop(self.write_buffered(self.buffer.len()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn templates_are_valid() {
        for template in [BYTES_TEMPLATE, BYTES_UNKNOWN_TOTAL_TEMPLATE, ITEMS_TEMPLATE] {
            assert!(ProgressStyle::with_template(template).is_ok(), "{template}");
        }
    }
}
