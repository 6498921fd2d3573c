//! The command line, and the wiring of components into a server or an agent.
//!
//! Lower layers return errors. This module prints them and chooses the exit code: 0 success, 1 failure, 2
//! usage, 64 invalid configuration.

mod agent;
mod cli;
mod commands;
pub mod ctl;
mod node;
mod process;
mod server;
mod settings;

use std::ffi::OsString;
use std::io::IsTerminal;

use clap::{CommandFactory, FromArgMatches};
use tracing_subscriber::EnvFilter;

use crate::config::{self, LogFormat};
use cli::{Cli, Command};
use commands::{
    certificate, check, encryption, install, member, snapshot, support_bundle, token, uninstall,
};

/// Exit code of a runtime failure.
pub const EXIT_FAILURE: i32 = crate::ctl::EXIT_FAILURE;
/// Exit code of an invalid configuration; nothing was started.
pub const EXIT_BAD_CONFIG: i32 = 64;

/// Runs the command that `arguments` select and returns the exit code.
pub fn main(arguments: Vec<OsString>) -> i32 {
    let arguments = match merge_config_file(arguments) {
        Ok(arguments) => arguments,
        Err(error) => return report_config_error(&error),
    };
    let parsed = Cli::command().try_get_matches_from(arguments);
    let cli = match parsed.and_then(|matches| Cli::from_arg_matches(&matches)) {
        Ok(cli) => cli,
        Err(error) => {
            let _ = error.print();
            return error.exit_code();
        }
    };
    match cli.command {
        Command::Server(flags) => {
            let cli::ServerOptions { options, additional } = *flags;
            if let Err(error) = options.validate() {
                return report_config_error(&error);
            }
            start_logging(options.log_format, options.verbose);
            run(server::run(options, additional), 0)
        }
        Command::Agent(options) => {
            let cli::AgentOptions { options, kubelet_port, kubelet } = *options;
            if let Err(error) = options.validate() {
                return report_config_error(&error);
            }
            start_logging(options.log_format, options.verbose);
            run(agent::run(options, kubelet_port, kubelet), 0)
        }
        Command::Install(options) => run(install::run(*options), 2),
        Command::Certificate(options) => run(certificate::run(*options), 2),
        Command::SupportBundle(options) => run(support_bundle::run(*options), 2),
        Command::Token(options) => run(token::run(*options), 2),
        Command::Member(options) => run(member::run(*options), 2),
        Command::Snapshot(options) => run(snapshot::run(*options), 2),
        Command::Encryption(options) => run(encryption::run(*options), 2),
        Command::Ctl(options) => run(ctl::run(*options), 2),
        Command::Completion { shell } => {
            let mut command = Cli::command();
            clap_complete::generate(shell, &mut command, "clusterd", &mut std::io::stdout());
            0
        }
        Command::Check(options) => run(check::check(options), 2),
        Command::Uninstall(options) => run(uninstall::uninstall(options), 2),
    }
}

fn report_config_error(error: &dyn std::error::Error) -> i32 {
    eprintln!("error: {}", format_error_chain(error));
    EXIT_BAD_CONFIG
}

fn format_error_chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(inner) = source {
        text.push_str(": ");
        text.push_str(&inner.to_string());
        source = inner.source();
    }
    text
}

/// Runs a subcommand on a Tokio runtime with `threads` worker threads (0: one per CPU, at least two).
fn run(role: impl Future<Output = anyhow::Result<i32>>, threads: usize) -> i32 {
    let processors = std::thread::available_parallelism().map_or(2, usize::from);
    let threads = if threads == 0 { processors.max(2) } else { threads };
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(threads).enable_all().build();
    let result = match runtime {
        Ok(runtime) => {
            let result = runtime.block_on(role);
            // A blocking call that never returns must not delay the exit.
            runtime.shutdown_background();
            result
        }
        Err(error) => Err(error.into()),
    };
    match result {
        Ok(code) => code,
        Err(error) => {
            eprintln!("error: {error:#}");
            EXIT_FAILURE
        }
    }
}

fn start_logging(format: LogFormat, verbose: u8) {
    let level = match verbose {
        0 => "info",
        1 => "debug",
        _ => "trace",
    };
    let filter = EnvFilter::try_from_env("CLUSTERD_LOG_FILTER")
        .unwrap_or_else(|_| EnvFilter::new(format!("warn,clusterd={level}")));
    let logs = tracing_subscriber::fmt().with_env_filter(filter).with_writer(std::io::stderr);
    match format {
        LogFormat::Text if std::io::stderr().is_terminal() => logs.init(),
        // ANSI colours break searches in log files and the journal.
        LogFormat::Text => logs.with_ansi(false).init(),
        LogFormat::Json => logs.json().init(),
    }
}

/// Inserts the configuration file's flags before the command-line arguments, which take precedence.
fn merge_config_file(arguments: Vec<OsString>) -> Result<Vec<OsString>, config::Error> {
    let role = arguments.get(1).and_then(|role| role.to_str()).unwrap_or("");
    if !["server", "agent"].contains(&role) {
        return Ok(arguments);
    }
    let given = cli::config_argument(&arguments).map(std::path::PathBuf::from);
    let Some(path) = given.or_else(config::default_config_file) else { return Ok(arguments) };
    let allowed = cli::flag_names(role);
    let mut merged: Vec<OsString> = arguments[..2].to_vec();
    let from_file = config::file_arguments(&path, &allowed)?;
    let cached = cli::drop_overridden_flags(role, from_file, &arguments[2..]);
    merged.extend(cached.into_iter().map(OsString::from));
    merged.extend_from_slice(&arguments[2..]);
    Ok(merged)
}
