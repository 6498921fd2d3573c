//! Asks the user a question at a terminal.

use std::io::{self, IsTerminal};

use crate::cli::ctl::output::notice;

/// Returns whether a person can see a question and answer it.
pub(super) fn can_ask() -> bool {
    !cfg!(test) && io::stdin().is_terminal() && io::stderr().is_terminal()
}

/// Returns the user's answer in lower case.
pub(super) async fn ask(question: &str) -> anyhow::Result<String> {
    notice!("{question}");

    // After Ctrl-C, the runtime would wait for one of its own blocking threads.
    let (sender, answer) = tokio::sync::oneshot::channel();
    std::thread::Builder::new().spawn(|| sender.send(io::stdin().lines().next()).ok())?;
    Ok(answer.await?.transpose()?.unwrap_or_default().trim().to_lowercase())
}
