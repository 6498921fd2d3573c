//! Downloads the manifests that `-f` names by URL.
//!
//! The cluster's credentials are never sent, and HTTPS is never redirected to plain HTTP.

use std::time::Duration;

use anyhow::Context as _;
use url::Url;

use crate::stdx::encoding::text;
use crate::stdx::net::connector;
use crate::stdx::net::tls::TrustedCertificates;

const STALL_TIMEOUT: Duration = Duration::from_secs(30);
const REDIRECTS_MAX: usize = 10;
const BYTES_MAX: usize = 256 << 20;

pub(super) struct Download {
    /// The URL for messages, without its password and query, which may hold a token.
    pub name: String,
    pub text: String,
}

pub(super) async fn download(url: &str) -> anyhow::Result<Download> {
    let url = Url::parse(url).context("-f has an invalid URL")?;
    let name = url.origin().ascii_serialization() + url.path();

    let text = fetch(url).await.with_context(|| format!("cannot download {name}"))?;
    Ok(Download { name, text })
}

async fn fetch(url: Url) -> anyhow::Result<String> {
    let tls = TrustedCertificates::of_system().client_builder()?.with_no_client_auth();
    let client = connector::http_client(url.as_str(), tls)
        .redirect(reqwest::redirect::Policy::limited(REDIRECTS_MAX))
        .https_only(url.scheme() == "https")
        .user_agent(concat!("clusterd-ctl/", env!("CARGO_PKG_VERSION")))
        .connect_timeout(STALL_TIMEOUT)
        .read_timeout(STALL_TIMEOUT)
        .build()?;

    let mut response = client.get(url).send().await.map_err(reqwest::Error::without_url)?;
    anyhow::ensure!(response.status().is_success(), "HTTP {}", response.status());

    let mut content = Vec::new();
    while let Some(chunk) = response.chunk().await.map_err(reqwest::Error::without_url)? {
        content.extend_from_slice(&chunk);
        anyhow::ensure!(content.len() <= BYTES_MAX, "it is larger than {} MiB", BYTES_MAX >> 20);
    }
    Ok(text::read_utf8_or_utf16(content.as_slice())?)
}
