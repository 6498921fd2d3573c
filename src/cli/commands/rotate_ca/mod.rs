//! `clusterd certificate rotate-ca`: starts or resumes a CA rotation, and shows its progress.
//!
//! The leader carries it out, so this command may be interrupted. It runs on a master, because that is where
//! the kubeconfig that survives the rotation appears.

mod report;

use std::io::{IsTerminal, Write};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use clap::Args;
use http::{Method, Request, header};
use http_body_util::Full;

use self::report::Progress;
use super::output::Output;
use crate::cli::process::exit_code::EXIT_FAILURE;
use crate::client::http::Http;
use crate::client::kubeconfig;
use crate::cluster::ca_rotation::endpoint::{AFFECTED, Order, Overview, PATH, check_start};
use crate::stdx::encoding::duration;
use crate::stdx::tasks::Tasks;

const USER_AGENT: &str = concat!("clusterd-certificate/", env!("CARGO_PKG_VERSION"));
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// How long no master may answer. The only master does not while it reloads.
const SILENCE_MAX: Duration = Duration::from_secs(5 * 60);

#[derive(Args, Debug)]
pub(super) struct RotateCaOptions {
    /// Show the latest rotation and what a rotation would invalidate, and change nothing
    #[arg(long, conflicts_with_all = ["yes", "leave_behind", "pod_grace", "pause_before_drop"])]
    status: bool,
    /// Do not ask for confirmation
    #[arg(long, short)]
    yes: bool,
    /// Agents to leave out of the rotation, because they are offline or their key was stolen. They need a new
    /// join token afterwards
    #[arg(long, value_name = "NODE", value_delimiter = ',')]
    leave_behind: Vec<String>,
    /// How long pods get to read their new CA bundle, and later their new token [default: 90s]
    #[arg(long, value_name = "DURATION", value_parser = duration::parse_flag)]
    pod_grace: Option<Duration>,
    /// Stop while the old and the new credentials both work. Run the command without this flag to finish
    #[arg(long)]
    pause_before_drop: bool,
}

/// Runs the command with this master's kubeconfig, and returns the exit code.
pub(super) async fn run(
    options: RotateCaOptions,
    kubeconfig: &Path,
    output: Output,
) -> anyhow::Result<i32> {
    let overview = call(kubeconfig, &format!("{PATH}?{AFFECTED}=true"), None).await?;
    if options.status {
        output.print(&report::status(&overview)?, &report::to_json(&overview))?;
        return Ok(0);
    }

    let running = overview.rotation.as_ref().filter(|rotation| rotation.is_running());
    let order = Order {
        resume: running.map(|rotation| rotation.id.clone()),
        leave_behind: options.leave_behind.into_iter().collect(),
        pod_grace_seconds: options.pod_grace.map(|grace| grace.as_secs()),
        pause_before_drop: options.pause_before_drop,
    };

    if order.resume.is_some() {
        eprintln!("Resuming the rotation that is running.");
    } else {
        check_start(&order.leave_behind, &overview.hosts)?;
        eprint!("{}", report::consequences(&overview, &order.leave_behind));
        if !options.yes && !confirm()? {
            eprintln!("nothing was changed");
            return Ok(EXIT_FAILURE);
        }
    }

    call(kubeconfig, PATH, Some(&order)).await?;
    let mut last = follow(kubeconfig).await?;
    last.affected = overview.affected;
    output.print(&report::ending(&last, kubeconfig), &report::to_json(&last))?;
    Ok(0)
}

fn confirm() -> anyhow::Result<bool> {
    let stdin = std::io::stdin();
    ensure!(stdin.is_terminal(), "standard input is not a terminal: use --yes to confirm");

    eprint!("Replace the CAs and the service account key? [y/N] ");
    std::io::stderr().flush()?;

    let mut answer = String::new();
    stdin.read_line(&mut answer)?;
    Ok(answer.trim().eq_ignore_ascii_case("y"))
}

/// Prints each change of the progress, until the rotation is complete or paused.
async fn follow(kubeconfig: &Path) -> anyhow::Result<Overview> {
    let mut printed = String::new();
    let mut answered_at = Instant::now();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let overview = match call(kubeconfig, PATH, None).await {
            Ok(overview) => overview,
            Err(_) if answered_at.elapsed() < SILENCE_MAX => continue,
            Err(error) => {
                return Err(error.context("the rotation goes on when the masters are back"));
            }
        };
        answered_at = Instant::now();

        match Progress::of(&overview) {
            Progress::Complete | Progress::Paused => return Ok(overview),
            progress @ (Progress::NeverRun | Progress::Refused(_) | Progress::Contested(_)) => {
                bail!("{progress}")
            }
            Progress::Running(line) if line != printed => {
                eprintln!("{line}");
                printed = line;
            }
            Progress::Running(_) => {}
        }
    }
}

/// Reads the kubeconfig for each request, because the rotation replaces it.
async fn call(path: &Path, uri: &str, order: Option<&Order>) -> anyhow::Result<Overview> {
    let access = kubeconfig::load(path, None)
        .context("cannot read the administrator's kubeconfig: see --write-kubeconfig")?;

    let body = order.map(serde_json::to_vec).transpose()?;
    let request = Request::builder()
        .method(if body.is_some() { Method::POST } else { Method::GET })
        .uri(uri)
        .header(header::CONTENT_TYPE, "application/json")
        .body(Full::new(Bytes::from(body.unwrap_or_default())))?;

    let tasks = Tasks::new();
    let http = Http::new(&access, USER_AGENT, tasks.clone())?;
    let response = tokio::time::timeout(REQUEST_TIMEOUT, http.call(request)).await;

    // Close the client's idle connection, which would otherwise delay the shutdown of its tasks.
    drop(http);
    tasks.shutdown().await;

    let body = response.context("no master has answered")??;
    Ok(serde_json::from_slice(&body)?)
}
