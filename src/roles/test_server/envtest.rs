//! Stands in for the programs that controller-runtime's envtest starts from `KUBEBUILDER_ASSETS`.
//!
//! `kube-apiserver` is a test server with its own store, so `etcd` has only a health check to answer. Both
//! end with the process that started them: envtest does not stop them after a panic or Ctrl-C.

use std::convert::Infallible;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{ErrorKind, Write as _};
use std::os::unix::process::parent_id;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use http::{Request, Response, StatusCode};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;

use super::command::Signals;
use super::plane;
use crate::cli::process::exit_code::EXIT_FAILURE;
use crate::config::test_server::{ApiServerFlags, IGNORE_VARIABLE};
use crate::stdx::net::accept::accept;
use crate::stdx::os::files::is_same_file;
use crate::stdx::tasks::Tasks;

pub(in crate::roles) const ETCD: &str = "etcd";
pub(in crate::roles) const API_SERVER: &str = "kube-apiserver";
pub(in crate::roles) const KUBECTL: &str = "kubectl";

const NOT_ETCD: &str = "This is not etcd: clusterd only answers envtest's requests for /health.";
/// The kernel's signal for a parent's death is of no use: it follows a thread, and Go ends threads.
const PARENT_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Links the three names to this executable, and returns the directory's absolute path. It replaces only
/// links to another build of clusterd, and accepts any `kubectl`.
pub(super) fn link_programs(directory: &Path) -> anyhow::Result<PathBuf> {
    let executable = std::env::current_exe()?;
    fs::create_dir_all(directory)
        .with_context(|| format!("cannot create {}", directory.display()))?;

    for name in [API_SERVER, ETCD, KUBECTL] {
        let link = directory.join(name);
        if fs::read_link(&link).is_ok_and(|old| old != executable && old.ends_with("clusterd")) {
            fs::remove_file(&link).with_context(|| format!("cannot replace {}", link.display()))?;
        }

        match std::os::unix::fs::symlink(&executable, &link) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => ensure!(
                name == KUBECTL || is_same_file(&link, &executable),
                "{} is another program: remove it, or give --assets a new directory",
                link.display()
            ),
            linked => linked.with_context(|| format!("cannot create {}", link.display()))?,
        }
    }
    Ok(std::path::absolute(directory)?)
}

/// Runs as [`ETCD`] or [`API_SERVER`], and returns the exit code.
pub(in crate::roles) async fn run(program: &str, arguments: &[OsString]) -> anyhow::Result<i32> {
    let lifetime = Lifetime { parent: parent_id(), signals: Signals::listen()? };
    let result = if program == ETCD {
        etcd(arguments, lifetime).await
    } else {
        api_server(arguments, lifetime).await
    };

    result.or_else(|error| {
        let cause = format!("{error:#}");
        let cause = cause.trim_start_matches("error: ").trim_end();
        report(&format!("error: clusterd test-server, as {program}: {cause}\n"));
        Ok(EXIT_FAILURE)
    })
}

/// envtest discards our output and reports every failure as a timeout, so the test's output gets the cause.
fn report(message: &str) {
    eprint!("{message}");

    if is_same_file(Path::new("/proc/self/fd/2"), Path::new("/dev/null")) {
        let output = File::options().append(true).open(format!("/proc/{}/fd/2", parent_id()));
        let _ = output.and_then(|mut output| output.write_all(message.as_bytes()));
    }
}

struct Lifetime {
    parent: u32,
    signals: Signals,
}

impl Lifetime {
    async fn end(mut self) -> anyhow::Result<i32> {
        while parent_id() == self.parent {
            if tokio::time::timeout(PARENT_CHECK_INTERVAL, self.signals.next()).await.is_ok() {
                break;
            }
        }
        Ok(0)
    }
}

async fn api_server(arguments: &[OsString], lifetime: Lifetime) -> anyhow::Result<i32> {
    let ignored = std::env::var(IGNORE_VARIABLE).unwrap_or_default();

    match ApiServerFlags::read(arguments, &ignored) {
        Err(help) if !help.use_stderr() => Ok(help.print().map(|()| 0)?),
        flags => plane::serve_during(&flags?, |_| lifetime.end()).await,
    }
}

async fn etcd(arguments: &[OsString], lifetime: Lifetime) -> anyhow::Result<i32> {
    if arguments.iter().any(|argument| argument == "--help") {
        writeln!(std::io::stdout(), "{NOT_ETCD}")?;
        return Ok(0);
    }

    let mut texts = arguments.iter().rev().filter_map(|argument| argument.to_str());
    let address = texts
        .find_map(|text| text.strip_prefix("--listen-client-urls=http://"))
        .and_then(|address| address.replace("localhost", "127.0.0.1").parse().ok())
        .context("--listen-client-urls must look like http://127.0.0.1:PORT")?;

    let tasks = Tasks::new();
    accept("etcd health", plane::listen(address).await?, &tasks, |stream, _| async move {
        let stream = TokioIo::new(stream);
        let _ = http1::Builder::new().serve_connection(stream, service_fn(etcd_health)).await;
    });
    lifetime.end().await
}

async fn etcd_health(request: Request<Incoming>) -> Result<Response<String>, Infallible> {
    if request.uri().path() == "/health" {
        return Ok(Response::new(r#"{"health":"true"}"#.to_owned()));
    }

    let mut response = Response::new(NOT_ETCD.to_owned());
    *response.status_mut() = StatusCode::NOT_IMPLEMENTED;
    Ok(response)
}
