//! HTTP GET for probes and hooks. As upstream, TLS certificates are not verified.
//!
//! No client library is used: a probe is one request with a deadline on a new connection, and its error
//! messages appear in events, where they should match upstream's.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use rustls::pki_types::{InvalidDnsNameError, ServerName};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use url::{Position, Url};

use super::http_exchange::{self, ExchangeError};
use crate::object::version::MINOR;
use crate::stdx::net::connector;
use crate::stdx::net::ip::join_host_port;
use crate::stdx::net::tls::unverified_client_config;

/// Maximum number of same-host redirects.
const REDIRECTS_MAX: usize = 10;
/// What a request line cannot hold. `%` is not among them, so that an escaped path stays as it is.
const ESCAPED: &AsciiSet = &CONTROLS.add(b' ').add(b'"').add(b'<').add(b'>').add(b'`');

/// An HTTP GET request.
#[derive(Clone, Debug, Default)]
pub struct HttpGet {
    /// The scheme: "http" or "https".
    pub scheme: String,
    /// The host name or IP.
    pub host: String,
    /// The TCP port.
    pub port: u16,
    /// The path, including any query.
    pub path: String,
    /// Additional headers, which override the defaults.
    pub headers: Vec<(String, String)>,
    /// The User-Agent product: "kube-probe" or "kube-lifecycle".
    pub agent: String,
    /// The overall timeout, including redirects.
    pub timeout: Duration,
}

/// The response to an [`HttpGet`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HttpResponse {
    /// The status code.
    pub code: u16,
    /// The body; empty if it exceeds the size limit.
    pub body: String,
    /// The `Location` header.
    location: Option<String>,
}

/// A redirect that cannot be followed.
#[derive(Debug, thiserror::Error)]
enum RedirectError {
    #[error("failed to parse Location header {location:?}: {source}")]
    Invalid { location: String, source: url::ParseError },
    #[error("unsupported protocol scheme {0:?}")]
    Scheme(String),
}

/// Why one request got no response.
#[derive(Debug, thiserror::Error)]
enum RequestError {
    #[error(transparent)]
    Dial(#[from] DialError),
    #[error(transparent)]
    TlsConfig(#[from] rustls::Error),
    #[error(transparent)]
    ServerName(#[from] InvalidDnsNameError),
    #[error(transparent)]
    Handshake(io::Error),
    #[error(transparent)]
    InvalidRequest(#[from] http::Error),
    #[error(transparent)]
    Http(#[from] ExchangeError),
}

/// A TCP connection could not be opened. The text uses Go's wording.
#[derive(Debug, thiserror::Error)]
#[error("dial tcp {}: {}", join_host_port(host, port), describe_dial_error(cause))]
pub(super) struct DialError {
    host: String,
    port: u16,
    cause: io::Error,
}

fn describe_dial_error(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::ConnectionRefused => "connect: connection refused".to_owned(),
        io::ErrorKind::HostUnreachable => "connect: no route to host".to_owned(),
        _ => error.to_string(),
    }
}

impl HttpGet {
    fn url(&self) -> String {
        format!("{}://{}{}", self.scheme, join_host_port(&self.host, self.port), self.path)
    }

    /// Sends the request and follows same-host redirects. A redirect to another host is returned as is.
    pub async fn send(mut self) -> Result<HttpResponse, String> {
        let deadline = tokio::time::Instant::now() + self.timeout;
        for _ in 0..=REDIRECTS_MAX {
            let url = self.url();
            let response = match tokio::time::timeout_at(deadline, self.send_once()).await {
                Ok(response) => response.map_err(|error| format!("Get {url:?}: {error}"))?,
                Err(_) => {
                    return Err(format!(
                        "Get {url:?}: context deadline exceeded (Client.Timeout exceeded while \
                         awaiting headers)"
                    ));
                }
            };

            let is_redirect = matches!(response.code, 301 | 302 | 303 | 307 | 308);
            let Some(location) = response.location.as_deref().filter(|_| is_redirect) else {
                return Ok(response);
            };
            match self.redirected(location) {
                Ok(Some(next)) => self = next,
                Ok(None) => return Ok(response),
                Err(error) => return Err(format!("Get {url:?}: {error}")),
            }
        }
        Err(format!("Get {:?}: stopped after {REDIRECTS_MAX} redirects", self.url()))
    }

    /// Returns the request that a `Location` header asks for, or `None` if it names another host.
    fn redirected(&self, location: &str) -> Result<Option<Self>, RedirectError> {
        let invalid = |source| RedirectError::Invalid { location: location.to_owned(), source };
        let current = Url::parse(&self.url()).map_err(invalid)?;
        let next = current.join(location).map_err(invalid)?;
        if next.host() != current.host() {
            return Ok(None);
        }
        let ("http" | "https", Some(port)) = (next.scheme(), next.port_or_known_default()) else {
            return Err(RedirectError::Scheme(next.scheme().to_owned()));
        };

        let mut request = Self {
            scheme: next.scheme().to_owned(),
            port,
            path: next[Position::BeforePath..Position::AfterQuery].to_owned(),
            ..self.clone()
        };
        // As in Go, a Host header of the probe's own applies only until an absolute URL replaces it.
        if Url::parse(location).is_ok() {
            request.headers.retain(|(name, _)| !name.eq_ignore_ascii_case("host"));
        }
        Ok(Some(request))
    }

    async fn send_once(&self) -> Result<HttpResponse, RequestError> {
        let stream = self.open_connection().await?;
        if self.scheme != "https" {
            return self.send_over_stream(stream).await;
        }

        let config = unverified_client_config()?;
        let name = ServerName::try_from(self.host.clone())?;
        let mut stream =
            connector::start_tls(config, name, stream).await.map_err(RequestError::Handshake)?;
        let response = self.send_over_stream(&mut stream).await?;

        // Some servers log a connection that ends without TLS's own notice. Others have closed it already.
        stream.shutdown().await.ok();
        Ok(response)
    }

    async fn open_connection(&self) -> Result<TcpStream, DialError> {
        if self.scheme == "http"
            && let Ok(address) = self.host.parse()
        {
            let port = self.port;
            let stream = connector::dial_for_one_request(SocketAddr::new(address, port)).await;
            return stream.map_err(|cause| DialError { host: self.host.clone(), port, cause });
        }

        connect(&self.host, self.port).await
    }

    async fn send_over_stream(
        &self,
        stream: impl AsyncRead + AsyncWrite + Unpin,
    ) -> Result<HttpResponse, RequestError> {
        let response = http_exchange::send(stream, &self.build_request()?).await?;
        let body = String::from_utf8_lossy(&response.body).into_owned();
        Ok(HttpResponse { code: response.code, body, location: response.location })
    }

    fn build_request(&self) -> http::Result<http::Request<()>> {
        let target = utf8_percent_encode(&self.path, ESCAPED).to_string();
        let mut builder = http::Request::get(target);
        for (name, value) in &self.headers {
            if !value.is_empty() {
                builder = builder.header(name, value);
            }
        }

        let given = |name: &str| self.headers.iter().any(|(own, _)| own.eq_ignore_ascii_case(name));
        if !given("host") {
            builder = builder.header("Host", join_host_port(&self.host, self.port));
        }
        if !given("user-agent") {
            builder = builder.header("User-Agent", format!("{}/1.{MINOR}", self.agent));
        }
        if !given("accept") {
            builder = builder.header("Accept", "*/*");
        }

        builder.header("Connection", "close").body(())
    }
}

/// Opens a TCP connection. Errors use Go's wording.
pub(super) async fn connect(host: &str, port: u16) -> Result<TcpStream, DialError> {
    connector::dial((host, port)).await.map_err(|cause| DialError {
        host: host.to_owned(),
        port,
        cause,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stdx::tasks::Tasks;
    use tokio::io::AsyncReadExt;

    /// Starts a mock HTTP server that answers each connection with the next canned response.
    async fn start_mock_server(responses: Vec<&'static str>) -> u16 {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        Tasks::new().spawn_once("server", async move {
            for response in responses {
                let (mut stream, _) = listener.accept().await.unwrap();
                let mut buffer = [0; 1024];
                assert!(stream.read(&mut buffer).await.unwrap() > 0);
                stream.write_all(response.as_bytes()).await.unwrap();
            }
        });
        port
    }

    fn get(port: u16) -> HttpGet {
        HttpGet {
            scheme: "http".into(),
            host: "127.0.0.1".into(),
            port,
            path: "/".into(),
            agent: "kube-probe".into(),
            timeout: Duration::from_secs(5),
            ..HttpGet::default()
        }
    }

    #[tokio::test]
    async fn redirects_to_the_same_host_are_followed() {
        let moved = "HTTP/1.1 302 Found\r\nlocation: /there\r\ncontent-length: 0\r\n\r\n";
        let fine = "HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok";
        let response = get(start_mock_server(vec![moved, fine]).await).send().await.unwrap();
        assert_eq!((response.code, response.body.as_str()), (200, "ok"));
        let away = "HTTP/1.1 302 Found\r\nlocation: http://a.b/\r\ncontent-length: 0\r\n\r\n";
        assert_eq!(get(start_mock_server(vec![away]).await).send().await.unwrap().code, 302);
    }

    #[tokio::test]
    async fn a_refused_connection_has_the_upstream_error_message() {
        let error = get(1).send().await.unwrap_err();
        let wanted =
            "Get \"http://127.0.0.1:1/\": dial tcp 127.0.0.1:1: connect: connection refused";
        assert_eq!(error, wanted);
    }

    #[test]
    fn a_location_is_resolved_against_the_request() {
        let request = HttpGet { path: "/a/b?c".into(), ..get(81) };
        for (location, expected) in [
            ("missing", Some("http://127.0.0.1:81/a/missing")),
            ("../up?x=1#part", Some("http://127.0.0.1:81/up?x=1")),
            ("?page=2", Some("http://127.0.0.1:81/a/b?page=2")),
            ("/with space", Some("http://127.0.0.1:81/with%20space")),
            ("//127.0.0.1:82", Some("http://127.0.0.1:82/")),
            ("HTTPS://127.0.0.1/x", Some("https://127.0.0.1:443/x")),
            ("//other.example/x", None),
        ] {
            let next = request.redirected(location).unwrap().map(|next| next.url());
            assert_eq!(next.as_deref(), expected, "{location}");
        }
        assert!(request.redirected("ftp://127.0.0.1/").is_err());
        assert!(request.redirected("http://[/").is_err());
    }

    #[tokio::test]
    async fn a_relative_redirect_to_a_missing_page_fails() {
        let moved = "HTTP/1.1 302 Found\r\nlocation: missing\r\ncontent-length: 0\r\n\r\n";
        let missing = "HTTP/1.1 404 Not Found\r\ncontent-length: 0\r\n\r\n";
        let port = start_mock_server(vec![moved, missing]).await;
        assert_eq!(get(port).send().await.unwrap().code, 404);
    }

    #[test]
    fn a_path_is_escaped_once() {
        let request = HttpGet { path: "/a b/%20/é?q=<c d>".into(), ..get(80) };
        assert_eq!(request.build_request().unwrap().uri(), "/a%20b/%20/%C3%A9?q=%3Cc%20d%3E");
    }

    #[test]
    fn the_host_header_has_an_ipv6_address_in_brackets() {
        let get =
            HttpGet { host: "fd00::2".into(), port: 80, path: "/".into(), ..HttpGet::default() };
        assert_eq!(get.build_request().unwrap().headers()["host"], "[fd00::2]:80");
    }
}
