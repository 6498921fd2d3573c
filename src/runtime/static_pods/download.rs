//! Polls `--manifest-url` for a static pod manifest.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use clap::Args;
use http::StatusCode;
use tokio::sync::watch;
use url::Url;

use crate::delivery::telemetry::{Destination, parse_url, read_headers};
use crate::stdx::encoding::{duration, text};
use crate::stdx::tasks::background_job::{BackgroundJob, JobKind};
use crate::stdx::tasks::blocking::spawn_blocking;
use crate::stdx::tasks::{RESTART, Tasks};

const DEFAULT_INTERVAL: Duration = Duration::from_secs(20);
const TIMEOUT: Duration = Duration::from_secs(10);
const BYTES_MAX: usize = 1 << 20;

/// The last text that the URL has returned; `None` until it has answered once.
pub(super) type Downloaded = watch::Receiver<Option<String>>;

/// The flags for static pods from a URL.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct ManifestUrlOptions {
    /// URL of a manifest with further static pods
    #[arg(long, value_name = "URL", value_parser = parse_url)]
    manifest_url: Option<Url>,
    /// File with headers for --manifest-url, such as Authorization, one `Name: value` per line
    #[arg(long, value_name = "FILE", requires = "manifest_url")]
    manifest_url_headers_file: Option<PathBuf>,
    /// CA certificates of the server of --manifest-url [default: the system's]
    #[arg(long, value_name = "FILE", requires = "manifest_url")]
    manifest_url_ca_file: Option<PathBuf>,
    /// Time between two requests to --manifest-url [default: 20s]
    #[arg(long, value_name = "DURATION", value_parser = duration::parse_flag)]
    http_check_frequency: Option<Duration>,
}

impl ManifestUrlOptions {
    /// Checks the interval and the files. It sends no request.
    pub(crate) fn validate(&self) -> anyhow::Result<()> {
        ensure!(self.interval().as_secs() >= 1, "--http-check-frequency must be at least 1s");

        match self.server() {
            Some(server) => build_request(&server).map(drop).context("--manifest-url"),
            None => Ok(()),
        }
    }

    fn interval(&self) -> Duration {
        self.http_check_frequency.unwrap_or(DEFAULT_INTERVAL)
    }

    fn server(&self) -> Option<Destination> {
        Some(Destination {
            url: self.manifest_url.clone()?,
            headers_file: self.manifest_url_headers_file.clone(),
            ca_file: self.manifest_url_ca_file.clone(),
            certificate_file: None,
        })
    }
}

/// Starts polling if there is a URL. It has its own task, so that a slow server delays no other pod.
pub(super) fn start(options: &ManifestUrlOptions, tasks: &Tasks) -> Option<Downloaded> {
    let server = options.server()?;
    let interval = options.interval();

    let (sender, receiver) = watch::channel(None);
    tasks.spawn_loop("static pod URL", RESTART, move || {
        poll(server.clone(), interval, sender.clone())
    });
    Some(receiver)
}

async fn poll(
    server: Destination,
    interval: Duration,
    latest: watch::Sender<Option<String>>,
) -> anyhow::Result<()> {
    let job = BackgroundJob::new(JobKind::MANIFEST_URL);
    let mut is_failing = false;

    loop {
        match download(server.clone()).await {
            Ok(text) => {
                latest.send_replace(Some(text));
                job.succeeded();
                is_failing = false;
            }
            Err(error) => {
                let message = format!("cannot download {}: {error:#}", server.display_url());
                if !is_failing {
                    tracing::warn!("{message}; its static pods stay as they are");
                }
                job.failed(message);
                is_failing = true;
            }
        }

        tokio::time::sleep(interval).await;
    }
}

/// Reads the files each time, with blocking I/O, so that credentials can be rotated.
fn build_request(server: &Destination) -> anyhow::Result<reqwest::RequestBuilder> {
    let headers = server.headers_file.as_deref().map(read_headers).transpose()?;
    let client = server.client_builder()?.timeout(TIMEOUT).build()?;
    Ok(client.get(server.url.clone()).headers(headers.unwrap_or_default()))
}

async fn download(server: Destination) -> anyhow::Result<String> {
    let request = spawn_blocking(move || build_request(&server)).await??;

    // The URL's query may hold a secret.
    let mut response = request.send().await.map_err(reqwest::Error::without_url)?;
    let status = response.status();
    ensure!(!status.is_redirection(), "HTTP {status}: use the URL that it redirects to");
    ensure!(status == StatusCode::OK, "HTTP {status}");

    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await.map_err(reqwest::Error::without_url)? {
        ensure!(body.len() + chunk.len() <= BYTES_MAX, "it is larger than 1 MiB");
        body.extend_from_slice(&chunk);
    }
    Ok(text::read_utf8_or_utf16(&body[..])?)
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
    use tokio::net::TcpListener;

    use super::*;

    async fn download_response(status: &str, length: usize, body: &str) -> anyhow::Result<String> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/?key=hidden", listener.local_addr().unwrap());
        let options = ManifestUrlOptions { manifest_url: url.parse().ok(), ..Default::default() };

        let serve = async {
            let mut lines = BufReader::new(listener.accept().await.unwrap().0).lines();
            while !lines.next_line().await.unwrap().unwrap().is_empty() {}
            let response = format!("HTTP/1.1 {status}\r\ncontent-length: {length}\r\n\r\n{body}");
            lines.get_mut().write_all(response.as_bytes()).await.ok();
        };
        tokio::join!(download(options.server().unwrap()), serve).0
    }

    #[tokio::test]
    async fn only_a_complete_and_successful_response_is_a_manifest() {
        assert_eq!(download_response("200 OK", 7, "\u{feff}kind").await.unwrap(), "kind");

        let large = "#".repeat(BYTES_MAX + 1);
        for (status, length, body, cause) in [
            ("404 Not Found", 0, "", "HTTP 404"),
            ("302 Found", 0, "", "redirects"),
            ("200 OK", 9, "kind", "body"),
            ("200 OK", large.len(), large.as_str(), "larger than"),
        ] {
            let error = format!("{:#}", download_response(status, length, body).await.unwrap_err());
            assert!(error.contains(cause) && !error.contains("hidden"), "{error}");
        }
    }

    #[test]
    fn the_url_is_read_every_twenty_seconds_by_default() {
        let options = crate::runtime::options::tests::parse_flags("").unwrap().manifest_url;
        assert_eq!(options.interval(), Duration::from_secs(20));
    }
}
