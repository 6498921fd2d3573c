//! Writes a service's log on a thread of its own.
//!
//! Adding a line never waits for the destination, such as a file on a hung disk or a journal that has stopped
//! reading. Lines keep their order. Those that do not fit in the queue are dropped whole, and counted.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

const QUEUE_BYTES_MAX: usize = 1024 * 1024;

#[derive(Default)]
pub(super) struct LogQueue {
    state: Mutex<State>,
    added: Condvar,
    emptied: Condvar,
}

#[derive(Default)]
struct State {
    lines: VecDeque<Vec<u8>>,
    /// Includes the line that is being written.
    unwritten_bytes: usize,
    dropped_lines: u64,
    writing_since: Option<Instant>,
}

impl LogQueue {
    /// Starts the thread, which lasts as long as the process.
    pub fn start(destination: impl Write + Send + 'static) -> io::Result<Arc<Self>> {
        let queue = Arc::new(Self::default());
        let reader = queue.clone();

        std::thread::Builder::new()
            .name("log".into())
            .spawn(move || reader.write_lines(destination))?;
        Ok(queue)
    }

    pub fn add(&self, line: &[u8]) {
        let mut state = self.state.lock();
        if state.unwritten_bytes >= QUEUE_BYTES_MAX {
            state.dropped_lines += 1;
            return;
        }

        state.unwritten_bytes += line.len();
        state.lines.push_back(line.to_vec());
        self.added.notify_one();
    }

    /// Waits until all lines are written, or until the time is up.
    pub fn flush(&self, timeout: Duration) {
        self.emptied.wait_while_for(
            &mut self.state.lock(),
            |state| state.unwritten_bytes > 0,
            timeout,
        );
    }

    pub fn dropped_lines(&self) -> u64 {
        self.state.lock().dropped_lines
    }

    pub fn blocked_for(&self) -> Duration {
        self.state.lock().writing_since.map_or(Duration::ZERO, |since| since.elapsed())
    }

    fn next_line(&self) -> Vec<u8> {
        let mut state = self.state.lock();
        self.added.wait_while(&mut state, |state| state.lines.is_empty());
        state.writing_since = Some(Instant::now());
        state.lines.pop_front().unwrap_or_default()
    }

    fn write_lines(&self, mut destination: impl Write) {
        let mut reported = 0;

        loop {
            // Each line is one write, because two processes share the destination during a reload.
            let line = self.next_line();
            let is_written = destination.write_all(&line).is_ok();

            let mut state = self.state.lock();
            state.writing_since = None;
            state.unwritten_bytes -= line.len();
            state.dropped_lines += u64::from(!is_written);
            if state.unwritten_bytes > 0 {
                continue;
            }

            let lines = state.dropped_lines - reported;
            drop(state);
            if is_written && lines > 0 {
                tracing::warn!(
                    lines,
                    "dropped log lines, because standard error did not take them"
                );
                reported += lines;
            }
            self.emptied.notify_all();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader};

    use super::*;

    #[test]
    fn a_blocked_destination_costs_only_whole_lines_which_are_counted() {
        let (reader, writer) = io::pipe().unwrap();
        let queue = LogQueue::start(writer).unwrap();

        for number in 0..3000 {
            queue.add(format!("{number:01023}\n").as_bytes());
        }
        queue.flush(Duration::from_millis(1));

        let kept = 3000 - queue.dropped_lines() as usize;
        assert!((1024..3000).contains(&kept), "{kept}");

        let mut lines = BufReader::new(reader).lines().map(Result::unwrap);
        let written: Vec<String> = lines.by_ref().take(kept).collect();
        assert!(written.is_sorted() && written.iter().all(|line| line.len() == 1023));

        queue.add(b"later\n");
        assert_eq!(lines.next().unwrap(), "later");
    }
}
