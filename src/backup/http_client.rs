//! A minimal HTTP client for external servers. It trusts the system's CAs or those in a file.
//!
//! The API client is unsuitable, because it trusts only the cluster CA and presents a client certificate.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use bytes::Bytes;
use http::{Method, Request, Response, Uri, header};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use crate::api::pki::provider;
use crate::client::servers::keep_alive;
use crate::stdx::tasks::Tasks;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout until the response headers arrive, including the upload of the request body.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10 * 60);

/// Sends each request on a new connection.
#[derive(Clone)]
pub struct HttpClient {
    /// A PEM file with CA certificates to trust instead of the system's.
    ca_file: Option<PathBuf>,
    tasks: Tasks,
}

trait TransportStream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> TransportStream for T {}

impl HttpClient {
    pub fn new(ca_file: Option<PathBuf>) -> Self {
        Self { ca_file, tasks: Tasks::new() }
    }

    /// Sends a request. Errors contain only the server's address, because the rest of the URL may contain
    /// a signature.
    pub async fn send(
        &self,
        method: Method,
        url: &str,
        body: Bytes,
    ) -> anyhow::Result<Response<Incoming>> {
        let uri: Uri = url.parse().context("invalid URL")?;
        let authority = uri.authority().context("the URL has no host")?.to_string();
        let path = uri.path_and_query().map_or("/", http::uri::PathAndQuery::as_str);
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header(header::HOST, &authority)
            .header(header::CONTENT_LENGTH, body.len())
            .body(Full::new(body))?;
        let exchange = async {
            let (mut sender, connection) = http1::handshake(self.connect(&uri).await?).await?;
            self.tasks.spawn_once("HTTP connection", async move {
                if let Err(error) = connection.await {
                    tracing::debug!(%error, "HTTP connection to the snapshot storage server failed");
                }
            });
            anyhow::Ok(sender.send_request(request).await?)
        };
        match tokio::time::timeout(RESPONSE_TIMEOUT, exchange).await {
            Ok(response) => response.with_context(|| format!("cannot reach {authority}")),
            Err(_) => bail!("{authority} did not respond within {RESPONSE_TIMEOUT:?}"),
        }
    }

    async fn connect(&self, uri: &Uri) -> anyhow::Result<TokioIo<Box<dyn TransportStream>>> {
        let host = uri.host().unwrap_or_default().trim_matches(['[', ']']).to_owned();
        let secure = uri.scheme() != Some(&http::uri::Scheme::HTTP);
        let port = uri.port_u16().unwrap_or(if secure { 443 } else { 80 });
        let connecting = async {
            let tcp = TcpStream::connect((host.as_str(), port)).await?;
            tcp.set_nodelay(true)?;
            keep_alive(&tcp)?;
            if !secure {
                return Ok(Box::new(tcp) as Box<dyn TransportStream>);
            }
            let connector = TlsConnector::from(Arc::new(self.tls_client_config()?));
            let stream = connector.connect(ServerName::try_from(host.clone())?, tcp).await?;
            anyhow::Ok(Box::new(stream) as Box<dyn TransportStream>)
        };
        let connected = tokio::time::timeout(CONNECT_TIMEOUT, connecting).await;
        Ok(TokioIo::new(connected.context("connection timed out")??))
    }

    fn tls_client_config(&self) -> anyhow::Result<ClientConfig> {
        let mut roots = RootCertStore::empty();
        match &self.ca_file {
            Some(path) => {
                let read = CertificateDer::pem_file_iter(path);
                for one in read.with_context(|| format!("cannot read {}", path.display()))? {
                    roots.add(one?)?;
                }
            }
            None => {
                let found = rustls_native_certs::load_native_certs();
                let (added, _) = roots.add_parsable_certificates(found.certs);
                if added == 0 {
                    bail!(
                        "no system CA certificates found: install ca-certificates, or add ?ca=FILE"
                    );
                }
            }
        }
        Ok(ClientConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_no_client_auth())
    }
}
