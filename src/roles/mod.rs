//! Runs the selected command, and wires components into a server or an agent.
//!
//! | module | starts |
//! |---|---|
//! | `server` | a master and its node; `server::components` lists what runs where, and in which order |
//! | `agent` | a node that connects to remote masters |
//! | `test_server` | a disposable control plane, also for envtest |
//! | `node` | the node of both, with an in-process or an HTTPS client |
//! | `traffic` | the parts of a node that need no quorum |
//! | `ca_rotation`, `floating`, `scrape_targets`, `upgrade` | this host's part of those features |
//!
//! Lower layers return errors. This module prints them and chooses the exit code: 0 success, 1 failure, 2
//! usage, 64 invalid configuration.

mod agent;
mod ca_rotation;
pub(crate) mod ctl;
mod floating;
mod host_risks;
#[cfg(test)]
mod multiplying_objects;
mod networking_warnings;
mod node;
mod scrape_targets;
mod server;
mod test_server;
mod traffic;
mod upgrade;

use std::ffi::OsString;
use std::io::Write as _;
use std::path::Path;
use std::time::Duration;

use clap::CommandFactory;

use self::test_server::envtest;
use crate::cli::commands;
use crate::cli::commands::cli::{Cli, Command};
use crate::cli::commands::configuration::{LoadError, ParsedCommand};
use crate::cli::commands::{
    certificate, check, encryption, install, member, snapshot, support_bundle, token, uninstall,
};
use crate::cli::process;
use crate::cli::process::log_output::{self, print_error, start_logging};
use crate::cli::reload;
use crate::config::merge::Merged;
use crate::config::{self, address};
use crate::volume_worker::worker;

pub(crate) use crate::cli::process::exit_code::{EXIT_BAD_CONFIG, EXIT_FAILURE};

/// Idle blocking threads take turns. With Tokio's ten seconds, a node's periodic work reaches each of them in
/// time, so the threads of one burst would stay for good.
const IDLE_THREAD_TIMEOUT: Duration = Duration::from_secs(1);

/// Sets the commit that `--version`, `/version` and the Node report. Call it before [`main`].
pub fn set_commit(commit: &'static str) {
    crate::stdx::build_info::set_commit(commit);
}

/// Runs the command that `arguments` select and returns the exit code.
pub fn main(mut arguments: Vec<OsString>) -> i32 {
    match arguments.first().and_then(|program| Path::new(program).file_name()?.to_str()) {
        Some(name @ (envtest::ETCD | envtest::API_SERVER)) => {
            return run(envtest::run(name, &arguments), 2);
        }
        Some(envtest::KUBECTL) => {
            // The help takes the program's name from here, and `kubectl ctl` is no command.
            arguments[0] = "clusterd".into();
            arguments.insert(1, "ctl".into());
        }
        _ => {}
    }

    run_subcommand(arguments)
}

fn run_subcommand(arguments: Vec<OsString>) -> i32 {
    // Only clusterd runs this command, which needs neither a configuration nor a runtime.
    if arguments.get(1).is_some_and(|command| command == worker::COMMAND) {
        return worker::main().map_or(EXIT_FAILURE, |()| 0);
    }

    upgrade::undo_interrupted_trial(&arguments);

    if let Some(command) = reload::internal_command(&arguments) {
        return run(command, 1);
    }

    let (ParsedCommand { cli, merged }, launch) = match reload::Launch::parse(arguments) {
        Ok(parsed) => parsed,
        Err(error) => return error.report(),
    };
    upgrade::set_executable(launch.executable());

    match cli.command {
        Command::Server(mut options) => {
            start_logging(options.log_format, options.verbose);
            run_service(merged.as_ref(), async {
                let resolved = address::resolve_server_addresses(&mut options).await;
                resolved.map_err(|error| match &merged {
                    Some(merged) => merged.with_origins(error),
                    None => error,
                })?;

                server::run(*options, launch).await
            })
        }
        Command::Agent(options) => {
            start_logging(options.log_format, options.verbose);
            run_service(merged.as_ref(), async {
                address::check_agent_address(&options).await;
                agent::run(*options, launch).await
            })
        }
        Command::TestServer(options) => run(test_server::run(options), 2),
        Command::Reload(options) => run(reload::command::run(options), 2),
        Command::Install(options) => run(install::run(*options), 2),
        Command::Certificate(options) => run(certificate::run(*options), 2),
        Command::SupportBundle(options) => run(support_bundle::run(*options), 2),
        Command::Token(options) => {
            run(token::run(*options, check::print_firewall_commands_for_join), 2)
        }
        Command::Member(options) => run(member::run(*options), 2),
        Command::Upgrade(options) => run(commands::upgrade::run(*options), 2),
        Command::Acme(options) => run(commands::acme::run(*options), 2),
        Command::Backup(options) => run(commands::backup::run(*options), 2),
        Command::Snapshot(options) => run(snapshot::run(*options), 2),
        Command::Migration(options) => run(commands::migration::run(*options), 2),
        Command::Encryption(options) => run(encryption::run(*options), 2),
        Command::Ctl(options) => run(ctl::run(*options), 2),
        Command::Sample => print(include_bytes!("../../scripts/sample.yaml")),
        Command::Version => print(Cli::command().render_version().as_bytes()),
        Command::Completion { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut Cli::command(), "clusterd", &mut script);
            print(&script)
        }
        Command::Check(mut options) => {
            options.agent |= is_agent_directory(&options.host.data_dir);
            run(check::check(options), 2)
        }
        Command::VolumePool(options) => run(crate::cli::commands::volume_pool::run(options), 2),
        Command::Uninstall(options) => run(uninstall::uninstall(options), 2),
    }
}

/// Returns whether only an agent has used the data directory.
fn is_agent_directory(data_dir: &Path) -> bool {
    data_dir.join(crate::cluster::membership::agent::DIRECTORY).exists()
        && !data_dir.join(crate::api::masters::files::CLUSTER).exists()
}

/// Writes to standard output and returns the exit code. A reader that stops early is not a failure.
fn print(bytes: &[u8]) -> i32 {
    match std::io::stdout().write_all(bytes) {
        Err(error) if error.kind() != std::io::ErrorKind::BrokenPipe => {
            eprintln!("error: {error}");
            EXIT_FAILURE
        }
        _ => 0,
    }
}

/// Runs a server or an agent.
fn run_service(merged: Option<&Merged>, role: impl Future<Output = anyhow::Result<i32>>) -> i32 {
    log_output::start_queue();
    for warning in merged.iter().flat_map(|merged| &merged.warnings) {
        tracing::warn!("{warning}");
    }

    process::raise_descriptor_limit();
    process::lower_oom_score();
    let role = Box::pin(process::extend_start_timeout_during(role));
    let exit_code = run(process::watchdog::notify_during(role), 0);

    log_output::flush();
    exit_code
}

/// Runs a subcommand on a Tokio runtime with `threads` worker threads (0: one per CPU, at least two).
fn run(role: impl Future<Output = anyhow::Result<i32>>, threads: usize) -> i32 {
    let processors = std::thread::available_parallelism().map_or(2, usize::from);
    let threads = if threads == 0 { processors.max(2) } else { threads };

    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(threads)
        .thread_keep_alive(IDLE_THREAD_TIMEOUT)
        .enable_all()
        .build();
    let result = match runtime {
        Ok(runtime) => {
            let result = runtime.block_on(role);
            // A blocking call that never returns must not delay the exit.
            runtime.shutdown_background();
            result
        }
        Err(error) => Err(error.into()),
    };

    match result.map_err(anyhow::Error::downcast::<LoadError>) {
        Ok(code) => code,
        Err(Ok(error)) => error.report(),
        Err(Err(error)) => {
            print_error(&error);
            if error.is::<config::Error>() { EXIT_BAD_CONFIG } else { EXIT_FAILURE }
        }
    }
}
