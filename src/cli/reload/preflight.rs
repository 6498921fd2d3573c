//! Has the executable on disk validate the configuration and the data format, before anything is stopped.

use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt as _};

use super::channel::VERSION;
use super::launch::CommandLine;
use crate::api::masters::files::STORE;
use crate::cli::commands::cli::Command;
use crate::cli::commands::configuration;
use crate::config::{self, ServerOptions, address};
use crate::stdx::build_info;
use crate::stdx::encoding::format;
use crate::stdx::os::systemd;

/// Followed by the service's arguments. A release without reloads refuses it as a usage error.
pub(super) const COMMAND: &str = "reload-check";
const TIMEOUT: Duration = Duration::from_secs(30);
const OUTPUT_BYTES_MAX: u64 = 16 * 1024;

/// What the command prints.
#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Report {
    /// The versions of the handover's messages that the executable understands.
    protocols: Vec<u32>,
    data_dir: PathBuf,
    pub version: String,
}

/// Why the executable on disk cannot replace this process.
#[derive(Debug, thiserror::Error)]
pub(super) enum Refusal {
    #[error("it cannot be run: {0}")]
    Run(#[from] io::Error),
    #[error("it did not finish its check within {} s", TIMEOUT.as_secs())]
    Timeout,
    #[error("its check failed ({status}){}", if .stderr.is_empty() { String::new() } else { format!(": {}", .stderr) })]
    Failed { status: ExitStatus, stderr: String },
    #[error(
        "it is not a release of clusterd that can take over from this one, so it needs a restart"
    )]
    Unsupported,
    #[error("the data directory is now {}, and changing it needs a restart", .0.display())]
    OtherDataDir(PathBuf),
}

/// Runs the check of the executable on disk.
pub(super) async fn check(command_line: &CommandLine, data_dir: &Path) -> Result<Report, Refusal> {
    let mut command = tokio::process::Command::new(&command_line.executable);
    command.arg(COMMAND).args(command_line.arguments.iter().skip(1));
    command.env_remove(systemd::NOTIFY_SOCKET).kill_on_drop(true);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());

    let mut child = command.spawn()?;
    let stdout = read_start(child.stdout.take());
    let stderr = read_start(child.stderr.take());
    let finished = async { tokio::try_join!(child.wait(), stdout, stderr) };
    let finished = tokio::time::timeout(TIMEOUT, finished).await;
    let (status, stdout, stderr) = finished.map_err(|_| Refusal::Timeout)??;

    if stderr.contains(&format!("unrecognized subcommand '{COMMAND}'")) {
        return Err(Refusal::Unsupported);
    }
    if !status.success() {
        let stderr = stderr.trim().trim_start_matches("error: ").to_owned();
        return Err(Refusal::Failed { status, stderr });
    }

    let report: Report = serde_json::from_str(&stdout).map_err(|_| Refusal::Unsupported)?;
    if !report.protocols.contains(&VERSION) {
        return Err(Refusal::Unsupported);
    }
    if report.data_dir.canonicalize().ok() != data_dir.canonicalize().ok() {
        return Err(Refusal::OtherDataDir(report.data_dir));
    }
    Ok(report)
}

async fn read_start(pipe: Option<impl AsyncRead + Unpin>) -> io::Result<String> {
    let mut bytes = Vec::new();
    if let Some(pipe) = pipe {
        pipe.take(OUTPUT_BYTES_MAX).read_to_end(&mut bytes).await?;
    }
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Runs [`COMMAND`], and returns its exit code.
pub(super) async fn main(arguments: &[OsString]) -> anyhow::Result<i32> {
    let mut arguments = arguments.to_vec();
    arguments.remove(1);

    let data_dir = match configuration::load(&arguments)?.cli.command {
        Command::Server(mut options) => {
            check_server(&mut options).await?;
            options.data_dir
        }
        Command::Agent(options) => options.data_dir,
        _ => anyhow::bail!("{COMMAND} takes the arguments of a server or an agent"),
    };
    format::check_format_version(&data_dir)?;
    format::check_format_version(&data_dir.join(STORE))?;

    let version = build_info::description().to_string();
    let report = Report { protocols: vec![VERSION], data_dir, version };
    println!("{}", serde_json::to_string(&report)?);
    Ok(0)
}

/// Loads the files that the options name. A fallback would read them again, and fail in the same way.
async fn check_server(options: &mut ServerOptions) -> anyhow::Result<()> {
    address::resolve_server_addresses(options).await?;
    options.schedule_config()?;
    options.oidc.load(&options.cluster_domain)?;
    options.audit.open()?;
    options.acme.load().map_err(|error| config::Error::Value(error.to_string()))?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks a shell in place of the executable, with a script in place of the command.
    async fn check_script(script: &str) -> Result<Report, Refusal> {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("clusterd");
        std::fs::write(path.with_extension("sh"), format!("#!/bin/sh\n{script}\n")).unwrap();
        // A file that this process has written may still be open in another test's child, and so be busy.
        let mut install = std::process::Command::new("install");
        assert!(install.arg(path.with_extension("sh")).arg(&path).status().unwrap().success());

        let arguments = vec!["clusterd".into(), "agent".into()];
        let command_line =
            CommandLine { executable: path, arguments, settings: Default::default() };
        check(&command_line, Path::new("/")).await
    }

    #[tokio::test]
    async fn only_a_matching_report_passes() {
        let report = |protocol, data_dir| {
            format!(r#"echo '{{"protocols":[{protocol}],"dataDir":"{data_dir}","version":"9"}}'"#)
        };
        assert_eq!(check_script(&report(1, "/")).await.unwrap().version, "9");

        for (script, reason) in [
            (report(2, "/"), "needs a restart"),
            (report(1, "/proc"), "the data directory is now /proc"),
            ("true".to_owned(), "not a release of clusterd"),
            ("echo 'error: no such key' >&2; exit 64".to_owned(), "64): no such key"),
            ("kill -KILL $$".to_owned(), "SIGKILL"),
        ] {
            let refusal = check_script(&script).await.err().unwrap().to_string();
            assert!(refusal.contains(reason), "{refusal}");
        }
    }
}
