//! Requests the metrics of a pod over HTTP/1.1.
//!
//! Only the socket is kept between scrapes, so an idle target holds no buffer and no task.

use std::io::{Cursor, Read};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use bytes::Bytes;
use futures::future::{Either, select};
use http::{HeaderMap, Request, Response, StatusCode, header};
use http_body_util::{BodyExt, Empty};
use hyper::body::{Body, Incoming};
use hyper_util::rt::TokioIo;
use rustls::pki_types::ServerName;
use tokio::time::Instant;
use url::{Position, Url};

use super::budgets::{Account, BodyCharge, LARGE_BODY_BYTES};
use super::credentials::{Credentials, CredentialsSpec};
use super::ingest::Exposition;
use crate::client::SharedClient;
use crate::interfaces::node::Connection;
use crate::stdx::net::connector::{dial, start_tls};
use crate::stdx::tasks::blocking::spawn_blocking;

const ACCEPT: &str =
    "text/plain;version=0.0.4;q=1,application/openmetrics-text;version=1.0.0;q=0.5,*/*;q=0.1";
pub(super) const BODY_BYTES_MAX: usize = 64 * 1024 * 1024;
/// A compressed body is expanded in steps, each of which is charged first. They double up to the maximum.
const GZIP_STEP_BYTES_MIN: usize = 64 * 1024;
const GZIP_STEP_BYTES_MAX: usize = 4 * 1024 * 1024;
/// The read buffer takes a whole response if it can, because each read wakes the task once more.
const READ_BYTES_MIN: usize = 32 * 1024;
const READ_BYTES_MAX: usize = 256 * 1024;
const REDIRECTS_MAX: usize = 10;
/// How long credentials are used before their Secrets are read again.
const CREDENTIALS_AGE_MAX: Duration = Duration::from_secs(60);

/// How to request the metrics of a pod.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct HttpSource {
    /// The pod's own address. No request goes anywhere else.
    pub(super) address: SocketAddr,
    pub(super) url: Url,
    pub(super) follows_redirects: bool,
    pub(super) body_bytes_max: usize,
    pub(super) credentials: Arc<CredentialsSpec>,
}

/// The connection and credentials of one target.
pub(super) struct Fetcher {
    client: SharedClient,
    account: Account,
    idle: Option<Connection>,
    last_body_bytes: usize,
    credentials: Credentials,
    credentials_loaded: Option<Instant>,
    /// Held from the reading of a body until [`Self::release_body`].
    body: BodyCharge,
}

impl Fetcher {
    pub(super) fn new(client: SharedClient, account: &Account) -> Self {
        let credentials = Credentials::default();
        Self {
            client,
            account: account.clone(),
            idle: None,
            last_body_bytes: 0,
            credentials,
            credentials_loaded: None,
            body: BodyCharge::new(account),
        }
    }

    /// Reports that the last body is no longer in memory.
    pub(super) fn release_body(&mut self) {
        self.body.release();
    }

    pub(super) async fn fetch(
        &mut self,
        source: &HttpSource,
        timeout: Duration,
    ) -> anyhow::Result<Exposition> {
        self.refresh_credentials(source).await?;

        let mut url = source.url.clone();
        for _ in 0..=REDIRECTS_MAX {
            let (parts, body) = self.get(source, &url, timeout).await?.into_parts();
            if parts.status == StatusCode::OK {
                return self.decode(&parts.headers, body, source.body_bytes_max).await;
            }

            let location = header_text(&parts.headers, header::LOCATION);
            if !parts.status.is_redirection() || !source.follows_redirects || location.is_empty() {
                bail!("server returned HTTP status {}", parts.status);
            }
            let next = url.join(location).ok().filter(|next| next.origin() == source.url.origin());
            url = next.context("a redirect to another scheme, host or port is not followed")?;
        }
        bail!("stopped after {REDIRECTS_MAX} redirects")
    }

    async fn refresh_credentials(&mut self, source: &HttpSource) -> anyhow::Result<()> {
        let spec = &source.credentials;
        let is_current = |loaded: Instant| {
            loaded.elapsed() < CREDENTIALS_AGE_MAX || spec.references().is_empty()
        };
        if self.credentials_loaded.is_some_and(is_current) {
            return Ok(());
        }

        // If the load outlasts this scrape, the next one uses the earlier credentials.
        self.credentials_loaded = self.credentials_loaded.map(|_| Instant::now());

        let charge = self.account.budgets.credentials.open(&self.account.payer);
        match spec.load(&self.client, source.url.scheme() == "https", charge).await {
            Ok(loaded) => {
                self.credentials = loaded;
                self.credentials_loaded = Some(Instant::now());
            }
            Err(error) if error.is_temporary && self.credentials_loaded.is_some() => {}
            Err(error) => {
                self.credentials_loaded = None;
                bail!(error.message);
            }
        }
        Ok(())
    }

    async fn get(
        &mut self,
        source: &HttpSource,
        url: &Url,
        timeout: Duration,
    ) -> anyhow::Result<Response<Vec<u8>>> {
        let mut request = Request::get(&url[Position::BeforePath..Position::AfterQuery])
            .header(header::HOST, source.address.to_string())
            .header(header::ACCEPT, ACCEPT)
            .header(header::USER_AGENT, concat!("clusterd/", env!("CARGO_PKG_VERSION")))
            .header("x-prometheus-scrape-timeout-seconds", timeout.as_secs_f64().to_string())
            .body(Empty::<Bytes>::new())?;
        if let Some(authorization) = &self.credentials.authorization {
            request.headers_mut().insert(header::AUTHORIZATION, authorization.clone());
        }

        if let Some(connection) = self.idle.take() {
            match self.exchange(connection, request.clone(), source.body_bytes_max).await {
                // The target may have closed the idle connection.
                Err(error) if error.is::<hyper::Error>() => {}
                result => return result,
            }
        }

        let mut connection: Connection =
            Box::new(dial(source.address).await.context("cannot connect")?);
        if let Some(config) = self.credentials.tls.clone() {
            let name = match source.credentials.server_name.as_str() {
                "" => source.address.ip().into(),
                name => {
                    ServerName::try_from(name.to_owned()).context("invalid tlsConfig.serverName")?
                }
            };
            let stream = start_tls(config, name, connection).await;
            connection = Box::new(stream.context("TLS handshake failed")?);
        }

        self.exchange(connection, request, source.body_bytes_max).await
    }

    async fn exchange(
        &mut self,
        connection: Connection,
        request: Request<Empty<Bytes>>,
        bytes_max: usize,
    ) -> anyhow::Result<Response<Vec<u8>>> {
        self.body.release();
        let extra = self.last_body_bytes.min(READ_BYTES_MAX - READ_BYTES_MIN);
        let read_bytes = READ_BYTES_MIN + if self.body.try_grow(extra) { extra } else { 0 };

        let mut builder = hyper::client::conn::http1::Builder::new();
        builder.read_buf_exact_size(Some(read_bytes));
        let (mut sender, driver) = builder.handshake(TokioIo::new(connection)).await?;

        let sent = sender.send_request(request);
        let receive = Box::pin(async {
            let (parts, body) = sent.await?.into_parts();
            anyhow::Ok(Response::from_parts(parts, self.read_body(body, bytes_max).await?))
        });

        // If the driver ends first, the connection is closed, and what it has read is still to be taken.
        let (response, driver) = match select(receive, driver).await {
            Either::Left((response, driver)) => (response?, driver),
            Either::Right((_, receive)) => return receive.await,
        };
        self.idle = Some(driver.into_parts().io.into_inner());
        Ok(response)
    }

    async fn read_body(&mut self, mut body: Incoming, bytes_max: usize) -> anyhow::Result<Vec<u8>> {
        let announced = usize::try_from(body.size_hint().lower()).unwrap_or(usize::MAX);
        if announced > bytes_max {
            return Err(body_too_large(bytes_max));
        }

        let expected = if announced > 0 { announced } else { self.last_body_bytes };
        let mut bytes = Vec::with_capacity(expected.min(LARGE_BODY_BYTES));
        while let Some(frame) = body.frame().await {
            let Ok(data) = frame?.into_data() else { continue };
            if bytes.len() + data.len() > bytes_max {
                return Err(body_too_large(bytes_max));
            }

            self.body.grow(data.len()).await?;
            reserve(&mut bytes, data.len(), if announced > 0 { announced } else { bytes_max });
            bytes.extend_from_slice(&data);
        }

        self.last_body_bytes = bytes.len();
        Ok(bytes)
    }

    pub(super) async fn decompress(
        &mut self,
        compressed: Vec<u8>,
        bytes_max: usize,
    ) -> anyhow::Result<Vec<u8>> {
        let mut decoder = Box::new(flate2::read::GzDecoder::new(Cursor::new(compressed)));
        let mut bytes = Vec::new();
        let mut step = GZIP_STEP_BYTES_MIN;

        loop {
            self.body.grow(step).await?;
            reserve(&mut bytes, step, bytes_max + GZIP_STEP_BYTES_MAX);

            let read;
            (read, decoder, bytes) = spawn_blocking(move || {
                let read = decoder.by_ref().take(step as u64).read_to_end(&mut bytes);
                (read, decoder, bytes)
            })
            .await?;

            if bytes.len() > bytes_max {
                return Err(body_too_large(bytes_max));
            }
            if read.context("invalid gzip data")? < step {
                return Ok(bytes);
            }
            step = (2 * step).min(GZIP_STEP_BYTES_MAX);
        }
    }

    async fn decode(
        &mut self,
        headers: &HeaderMap,
        mut bytes: Vec<u8>,
        bytes_max: usize,
    ) -> anyhow::Result<Exposition> {
        // Compression is not requested, since the pod is on this host, but some targets always compress.
        if header_text(headers, header::CONTENT_ENCODING) == "gzip" {
            bytes = self.decompress(bytes, bytes_max).await?;
        }
        let content_type = header_text(headers, header::CONTENT_TYPE);
        Ok(Exposition {
            bytes,
            is_open_metrics: content_type.starts_with("application/openmetrics-text"),
            further_parts: Vec::new(),
        })
    }
}

fn header_text(headers: &HeaderMap, name: header::HeaderName) -> &str {
    headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or("")
}

fn body_too_large(bytes_max: usize) -> anyhow::Error {
    anyhow!("body size limit exceeded: the response has more than {bytes_max} bytes")
}

/// Makes room for `added` bytes. A large body gets all of `final_max` at once: pages that are never written
/// take no memory, and growing would hold two copies.
fn reserve(bytes: &mut Vec<u8>, added: usize, final_max: usize) {
    match bytes.len() + added > LARGE_BODY_BYTES {
        true => bytes.reserve_exact(final_max.saturating_sub(bytes.len())),
        false => bytes.reserve(added),
    }
}
