//! `clusterd ctl`: sets up logging and runs the client.

pub(crate) use crate::cli::ctl::Ctl;
use crate::cli::process::log_output::start_logging;
use crate::config::LogFormat;

/// Runs one `clusterd ctl` subcommand and returns the exit code.
pub async fn run(options: Ctl) -> anyhow::Result<i32> {
    if options.verbosity() > 0 {
        start_logging(LogFormat::Text, options.verbosity());
    }
    crate::cli::ctl::run(options).await
}
