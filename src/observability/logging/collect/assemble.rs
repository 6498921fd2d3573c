//! Joins Docker's pieces of a long line, and the lines of a stack trace, into one entry.

use serde::{Deserialize, Serialize};

use crate::observability::logging::entry::{MESSAGE_BYTES_MAX, SECOND};

/// The size of the pieces into which Docker splits a long line.
const PIECE_BYTES: usize = 16 * 1024;
/// How long an entry waits for a line that continues it.
const LINE_GAP_MAX: i64 = SECOND / 2;
/// The longest time between the first and the last line of an entry.
const ENTRY_DURATION_MAX: i64 = 5 * SECOND;
/// How long the pieces of a line wait for its end.
const PIECE_WAIT_MAX: i64 = 30 * SECOND;
const LINES_MAX: u32 = 2000;

/// What an entry has shown so far, which decides what continues it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
enum Form {
    /// It starts with an indented or empty line. Nothing continues it, or padded numbers would be joined.
    #[default]
    Single,
    Plain,
    /// It has indented lines, as in Java, JavaScript and .NET.
    Indented,
    PythonFrames,
    /// After the line that names the exception.
    PythonEnd,
    /// After the sentence that announces a further traceback.
    PythonChain,
    Go,
    /// Before the message of a panic.
    RustStart,
    Rust,
}

impl Form {
    fn of_first_line(line: &str) -> Self {
        if line.is_empty() || is_indented(line) {
            Self::Single
        } else if line.starts_with("Traceback (most recent call last):") {
            Self::PythonFrames
        } else if line.starts_with("panic: ") || line.starts_with("fatal error: ") {
            Self::Go
        } else if line.starts_with("thread '") && line.contains(" panicked at ") {
            if line.ends_with(':') { Self::RustStart } else { Self::Rust }
        } else {
            Self::Plain
        }
    }

    /// Returns the form after `line`, or `None` if the line starts a new entry.
    fn continued_by(self, line: &str) -> Option<Self> {
        let starts = |prefixes: &[&str]| prefixes.iter().any(|prefix| line.starts_with(prefix));
        match self {
            Self::Single => None,
            Self::Plain if is_indented(line) => Some(Self::Indented),
            Self::RustStart => Some(Self::Rust),
            _ if is_indented(line) => Some(self),
            Self::Plain | Self::Indented if starts(&["Caused by:"]) => Some(Self::Indented),
            Self::Plain if starts(&["goroutine "]) && line.ends_with("]:") => Some(Self::Go),
            Self::Indented if matches!(line, "}" | "]" | ")") => Some(self),
            Self::PythonFrames => Some(Self::PythonEnd),
            Self::PythonEnd
                if starts(&["During handling of the above", "The above exception was"]) =>
            {
                Some(Self::PythonChain)
            }
            Self::PythonChain if starts(&["Traceback ("]) => Some(Self::PythonFrames),
            Self::PythonEnd | Self::PythonChain | Self::Go if line.is_empty() => Some(self),
            Self::Go => {
                let is_call = line.ends_with(')')
                    && line.split_once('(').is_some_and(|(name, _)| !name.contains(' '));
                let others = [
                    "goroutine ",
                    "created by ",
                    "[signal ",
                    "runtime stack:",
                    "...",
                    "exit status",
                ];
                (is_call || starts(&others)).then_some(self)
            }
            Self::Rust if starts(&["note: ", "stack backtrace:"]) => Some(self),
            _ => None,
        }
    }
}

fn is_indented(line: &str) -> bool {
    line.starts_with([' ', '\t'])
}

/// The unfinished output of stdout or stderr. It is saved with the read position.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Assembler {
    /// The lines of the entry that later lines may continue.
    entry: String,
    lines: u32,
    form: Form,
    first_time: i64,
    last_time: i64,
    /// The pieces of a line whose end has not arrived.
    pieces: String,
    pieces_time: i64,
}

impl Assembler {
    pub(super) fn is_empty(&self) -> bool {
        self.lines == 0 && self.pieces.is_empty()
    }

    /// Adds one of Docker's records, and calls `emit` with the time and text of each finished entry.
    pub(super) fn push(&mut self, time: i64, text: &str, emit: &mut impl FnMut(i64, &str)) {
        if self.pieces.len() + text.len() > MESSAGE_BYTES_MAX {
            self.finish_pieces(emit);
        }

        // A short record without a newline is the last output of a container.
        let is_piece = !text.ends_with('\n') && text.len() >= PIECE_BYTES;
        if self.pieces.is_empty() {
            if !is_piece {
                return self.push_line(time, text, emit);
            }
            self.pieces_time = time;
        }

        self.pieces.push_str(text);
        if !is_piece {
            self.finish_pieces(emit);
        }
    }

    /// Emits what has waited long enough at the time `now`; everything if `now` is `i64::MAX`.
    pub(super) fn finish_older(&mut self, now: i64, emit: &mut impl FnMut(i64, &str)) {
        // The distance also passes a limit when the clock is set back.
        let has_waited = |since: i64, limit: i64| now.abs_diff(since) > limit as u64;
        if has_waited(self.pieces_time, PIECE_WAIT_MAX) {
            self.finish_pieces(emit);
        }
        if has_waited(self.last_time, LINE_GAP_MAX) {
            self.finish_entry(emit);
            self.entry = String::new();
        }
    }

    fn finish_pieces(&mut self, emit: &mut impl FnMut(i64, &str)) {
        let line = std::mem::take(&mut self.pieces);
        if !line.is_empty() {
            self.push_line(self.pieces_time, &line, emit);
        }
    }

    fn push_line(&mut self, time: i64, line: &str, emit: &mut impl FnMut(i64, &str)) {
        let line = line.trim_end_matches(['\n', '\r']);
        let has_room = (1..LINES_MAX).contains(&self.lines)
            && self.entry.len() + line.len() < MESSAGE_BYTES_MAX
            && time.saturating_sub(self.last_time) <= LINE_GAP_MAX
            && time.saturating_sub(self.first_time) <= ENTRY_DURATION_MAX;

        match self.form.continued_by(line).filter(|_| has_room) {
            Some(form) => {
                self.form = form;
                self.entry.push('\n');
            }
            None => {
                self.finish_entry(emit);
                self.form = Form::of_first_line(line);
                self.first_time = time;
            }
        }

        self.entry.push_str(line);
        self.lines += 1;
        self.last_time = time;
    }

    fn finish_entry(&mut self, emit: &mut impl FnMut(i64, &str)) {
        if std::mem::take(&mut self.lines) > 0 {
            emit(self.first_time, self.entry.trim_end_matches('\n'));
            self.entry.clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn assemble<'a>(records: impl IntoIterator<Item = (i64, &'a str)>) -> Vec<String> {
        let (mut assembler, mut entries) = (Assembler::default(), Vec::new());
        let mut emit = |_: i64, text: &str| entries.push(text.to_owned());
        for (time, text) in records {
            assembler.push(time, text, &mut emit);
        }
        assembler.finish_older(i64::MAX, &mut emit);
        assert!(assembler.is_empty());
        entries
    }

    #[test]
    fn stack_traces_stay_whole() {
        for trace in [
            "java.io.IOException: a\n\tat A.b(A.java:1)\nCaused by: java.lang.Error\n\t... 3 more",
            "Error: a\n    at f (a.js:1:1) {\n  code: 'E'\n}",
            "Traceback (most recent call last):\n  File \"a.py\"\nKeyError: 1\n\nDuring handling of the above exception, another exception occurred:\n\nTraceback (most recent call last):\n  File \"b.py\"\nValueError: 2",
            "panic: a\n[signal SIGSEGV]\n\ngoroutine 1 [running]:\nmain.(*T).f(0x0, {0x1, 0x2})\n\t/a.go:1\ncreated by main.main\n\t/a.go:2",
            "2026/01/02 http: panic serving: a\ngoroutine 7 [running]:\nnet/http.serve()\n\t/a.go:1",
            "thread 'main' panicked at a.rs:1:1:\noops\nstack backtrace:\n   0: main\nnote: more",
        ] {
            let output = format!("before\n{trace}\nnext line (1)\r\n");
            let entries = assemble(output.split_inclusive('\n').map(|line| (0, line)));
            assert_eq!(entries, ["before", trace, "next line (1)"]);
        }
    }

    #[test]
    fn unrelated_lines_stay_apart() {
        assert_eq!(
            assemble([(0, " 1\n"), (0, " 2\n"), (0, "\n"), (0, "end")]),
            [" 1", " 2", "", "end"]
        );
        assert_eq!(assemble([(0, "a\n"), (SECOND, "  later\n")]), ["a", "  later"]);
    }

    #[test]
    fn long_lines_are_joined_up_to_the_limit() {
        let piece = "x".repeat(PIECE_BYTES);
        for (pieces, lengths) in
            [(3, vec![3 * PIECE_BYTES + 1]), (65, vec![MESSAGE_BYTES_MAX, PIECE_BYTES + 1])]
        {
            let records = std::iter::repeat_n((0, piece.as_str()), pieces).chain([(0, "y\n")]);
            assert_eq!(Vec::from_iter(assemble(records).iter().map(String::len)), lengths);
        }
    }
}
