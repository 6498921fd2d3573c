//! Plain requests to a web server that is not ours: the system's authorities, or one from a file.
//!
//! Why not the API's client: that trusts the cluster's CA alone and shows who we are.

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

/// How long connecting may take.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a server may take to begin its answer, the request's body included.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10 * 60);

/// Sends requests, each on a connection of its own.
#[derive(Clone)]
pub struct Web {
    /// A PEM file with the authorities to believe, instead of the system's.
    authorities: Option<PathBuf>,
    tasks: Tasks,
}

trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

impl Web {
    /// Each connection ends with its answer.
    pub fn new(authorities: Option<PathBuf>) -> Self {
        Self { authorities, tasks: Tasks::new() }
    }

    /// Sends a request. An error names the server and never the rest of the URL, which may be
    /// signed.
    pub async fn send(
        &self,
        method: Method,
        url: &str,
        body: Bytes,
    ) -> anyhow::Result<Response<Incoming>> {
        let uri: Uri = url.parse().context("a URL that cannot be asked for")?;
        let authority = uri.authority().context("a URL without a server")?.to_string();
        let path = uri.path_and_query().map_or("/", http::uri::PathAndQuery::as_str);
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header(header::HOST, &authority)
            .header(header::CONTENT_LENGTH, body.len())
            .body(Full::new(body))?;
        let exchange = async {
            let (mut sender, connection) = http1::handshake(self.connect(&uri).await?).await?;
            self.tasks.spawn_once("web connection", async move {
                if let Err(error) = connection.await {
                    tracing::debug!("connection to a web server ended: {error}");
                }
            });
            anyhow::Ok(sender.send_request(request).await?)
        };
        match tokio::time::timeout(ANSWER_TIMEOUT, exchange).await {
            Ok(answer) => answer.with_context(|| format!("cannot reach {authority}")),
            Err(_) => bail!("{authority} does not answer within {ANSWER_TIMEOUT:?}"),
        }
    }

    async fn connect(&self, uri: &Uri) -> anyhow::Result<TokioIo<Box<dyn Stream>>> {
        let host = uri.host().unwrap_or_default().trim_matches(['[', ']']).to_owned();
        let secure = uri.scheme() != Some(&http::uri::Scheme::HTTP);
        let port = uri.port_u16().unwrap_or(if secure { 443 } else { 80 });
        let connecting = async {
            let tcp = TcpStream::connect((host.as_str(), port)).await?;
            tcp.set_nodelay(true)?;
            keep_alive(&tcp)?;
            if !secure {
                return Ok(Box::new(tcp) as Box<dyn Stream>);
            }
            let connector = TlsConnector::from(Arc::new(self.tls()?));
            let stream = connector.connect(ServerName::try_from(host.clone())?, tcp).await?;
            anyhow::Ok(Box::new(stream) as Box<dyn Stream>)
        };
        let connected = tokio::time::timeout(CONNECT_TIMEOUT, connecting).await;
        Ok(TokioIo::new(connected.context("connecting takes too long")??))
    }

    fn tls(&self) -> anyhow::Result<ClientConfig> {
        let mut roots = RootCertStore::empty();
        match &self.authorities {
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
                        "this system knows no authorities: install ca-certificates, or add ?ca=FILE"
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
