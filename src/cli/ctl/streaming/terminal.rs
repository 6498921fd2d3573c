//! Raw mode and window size of the local terminal.

use std::io::IsTerminal;

use rustix::termios::{self, OptionalActions, Termios};

/// Keeps standard input in raw mode until dropped, so the terminal is restored however the session ends.
pub struct RawMode {
    original: Termios,
}

impl RawMode {
    pub fn new() -> anyhow::Result<Self> {
        let stdin = std::io::stdin();
        let original = termios::tcgetattr(&stdin)?;
        let mut raw = original.clone();
        raw.make_raw();
        termios::tcsetattr(&stdin, OptionalActions::Now, &raw)?;
        Ok(Self { original })
    }
}

impl Drop for RawMode {
    fn drop(&mut self) {
        // Restoring the terminal mode fails only if the terminal is gone.
        let _ = termios::tcsetattr(std::io::stdin(), OptionalActions::Now, &self.original);
    }
}

pub fn stdin_is_terminal() -> bool {
    std::io::stdin().is_terminal()
}

/// Returns the `(columns, rows)` of the terminal on standard output or, failing that, standard input.
pub fn size() -> Option<(u16, u16)> {
    let size = termios::tcgetwinsize(std::io::stdout())
        .or_else(|_| termios::tcgetwinsize(std::io::stdin()))
        .ok()?;
    Some((size.ws_col, size.ws_row))
}
