//! Shows the steps of running operations on standard error, and their bytes in a bar or in plain lines.

use std::collections::HashMap;
use std::time::Duration;

use indicatif::{HumanBytes, ProgressBar};
use tokio::time::Instant;

use super::claims::subject_of;
use crate::cli::ctl::output::notice;
use crate::model::volume_operations::VolumeOperation;
use crate::reconcile::Object;
use crate::stdx::progress;

/// Without a terminal, the least time between two lines about the same step.
const LINE_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(crate) struct Progress {
    /// The bytes of all current steps, while there are any.
    bar: Option<ProgressBar>,
    /// By the operation's uid.
    last_lines: HashMap<String, Line>,
}

struct Line {
    step: String,
    done_bytes: u64,
    time: Instant,
}

impl Progress {
    pub(crate) fn show(&mut self, operations: &[VolumeOperation]) {
        let mut done = 0_u64;
        let mut total = 0_u64;
        for operation in operations.iter().filter(|it| !it.status.phase.is_finished()) {
            done = done.saturating_add(operation.status.done_bytes);
            total = total.saturating_add(operation.status.total_bytes);
            if let Some(line) = self.next_line(operation, Instant::now()) {
                self.print_line(&line);
            }
        }

        self.draw(done, (total > 0).then_some(total.max(done)));
    }

    pub(crate) fn print_line(&self, line: &str) {
        match &self.bar {
            Some(bar) => bar.suspend(|| notice!("{line}")),
            None => notice!("{line}"),
        }
    }

    /// Returns the line to print about an operation, if it has news that no bar shows.
    fn next_line(&mut self, operation: &VolumeOperation, now: Instant) -> Option<String> {
        let status = &operation.status;
        let step = if status.message.is_empty() { "waiting to start" } else { &status.message };
        let mut text = format!("{}: {step}", subject_of(operation));

        if let Some(last) = self.last_lines.get(operation.uid()).filter(|last| last.step == step) {
            let has_bar = self.bar.as_ref().is_some_and(|bar| !bar.is_hidden());
            if has_bar || last.done_bytes == status.done_bytes || now < last.time + LINE_INTERVAL {
                return None;
            }

            let done = HumanBytes(status.done_bytes);
            text = match status.total_bytes {
                0 => format!("{text} ({done})"),
                total => format!("{text} ({done} of {})", HumanBytes(total)),
            };
        }

        let line = Line { step: step.to_owned(), done_bytes: status.done_bytes, time: now };
        self.last_lines.insert(operation.uid().to_owned(), line);
        Some(text)
    }

    fn draw(&mut self, done: u64, total: Option<u64>) {
        // A bar's layout and rate belong to one step.
        self.bar.take_if(|bar| done < bar.position() || bar.length().is_some() != total.is_some());
        if done == 0 && total.is_none() {
            return;
        }

        let bar = self.bar.get_or_insert_with(|| progress::byte_progress_bar("", total));
        if let Some(total) = total {
            bar.set_length(total);
        }
        bar.set_position(done);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_step_has_a_line_and_its_bytes_have_one_per_interval() {
        let mut progress = Progress::default();
        let mut operation = VolumeOperation::default();
        operation.spec.claim = "db".to_owned();
        operation.status.total_bytes = 4096;
        let start = Instant::now();

        for (seconds, step, done_bytes, expected) in [
            (0, "", 0, Some("db: waiting to start")),
            (0, "copying", 0, Some("db: copying")),
            (1, "copying", 512, None),
            (6, "copying", 1024, Some("db: copying (1.00 KiB of 4.00 KiB)")),
            (20, "copying", 1024, None),
            (20, "stopping pods", 0, Some("db: stopping pods")),
        ] {
            operation.status.message = step.to_owned();
            operation.status.done_bytes = done_bytes;
            let line = progress.next_line(&operation, start + Duration::from_secs(seconds));
            assert_eq!(line.as_deref(), expected);
        }
    }
}
