//! `ctl proxy`: serves the API over plain HTTP, with the kubeconfig's credentials.
//!
//! Whoever reaches the port has the user's rights, so it listens on loopback. Web pages can reach loopback
//! too: the host filter stops DNS rebinding, and the path filter keeps their WebSockets out of containers.

use std::convert::Infallible;
use std::sync::Arc;

use anyhow::Context as _;
use bytes::Bytes;
use clap::Args;
use http::uri::{Authority, PathAndQuery};
use http::{Request, Response, StatusCode, header};
use http_body_util::{BodyExt, Either, Full, Limited};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use regex::Regex;
use tokio::net::{TcpListener, TcpStream};

use crate::cli::ctl::output::{self, notice};
use crate::cli::ctl::session::Session;
use crate::client::http::Http;
use crate::stdx::encoding::percent;
use crate::stdx::net::{accept, relay};
use crate::stdx::tasks::Tasks;

/// Request bodies are buffered, so that they can be sent to another master.
const REQUEST_BYTES_MAX: usize = 64 * 1024 * 1024;

/// kubectl's paths, and the same ones of a federation member through its hub.
const REJECTED_PATHS: &str = "^(/apis/.*/proxy)?/api/.*/pods/.*/(exec|attach)";

type Body = Either<Incoming, Full<Bytes>>;

/// Arguments of `ctl proxy`.
#[derive(Args, Clone, Debug)]
pub struct Proxy {
    /// Port to listen on; 0 picks a free one
    #[arg(long, short = 'p', default_value_t = 8001)]
    port: u16,
    /// Address to listen on
    #[arg(long, default_value = "127.0.0.1")]
    address: String,
    #[command(flatten)]
    filter: Filter,
}

#[derive(Args, Clone, Debug)]
struct Filter {
    /// Accept only the Host headers that match one of these expressions
    #[arg(
        long,
        value_name = "REGEX",
        value_delimiter = ',',
        default_value = r"^localhost$,^127\.0\.0\.1$,^\[::1\]$"
    )]
    accept_hosts: Vec<Regex>,
    /// Accept only the paths that match one of these expressions
    #[arg(long, value_name = "REGEX", value_delimiter = ',', default_value = "^.*")]
    accept_paths: Vec<Regex>,
    /// Reject the paths that match one of these expressions
    #[arg(long, value_name = "REGEX", value_delimiter = ',', default_value = REJECTED_PATHS)]
    reject_paths: Vec<Regex>,
    /// Reject the methods that match one of these expressions, such as POST,PUT,PATCH,DELETE
    #[arg(long, value_name = "REGEX", value_delimiter = ',')]
    reject_methods: Vec<Regex>,
    /// Accept every request, also from web pages
    #[arg(long)]
    disable_filter: bool,
}

impl Proxy {
    pub async fn run(&self, session: &Session) -> anyhow::Result<i32> {
        let socket = TcpListener::bind((self.address.as_str(), self.port)).await;
        let socket = socket
            .with_context(|| format!("cannot listen on port {} of {}", self.port, self.address))?;

        let address = socket.local_addr()?;
        if !address.ip().is_loopback() {
            notice!("Warning: everyone who can reach {address} has your rights in the cluster");
        }
        if self.filter.disable_filter {
            notice!("Warning: without the filter, web pages that you open can use your rights");
        }

        let tasks = Tasks::new();
        let forwarder = Arc::new(Forwarder {
            http: session.http.clone(),
            filter: self.filter.clone(),
            tasks: tasks.clone(),
        });
        accept::accept("proxy", socket, &tasks, move |stream, _| forwarder.clone().serve(stream));
        output::print(&format!("Starting to serve on {address}\n"))?;

        tokio::signal::ctrl_c().await?;
        tasks.abort();
        Ok(0)
    }
}

impl Filter {
    fn allows<B>(&self, request: &Request<B>) -> bool {
        if self.disable_filter {
            return true;
        }

        let host = request.headers().get(header::HOST).map(|host| host.as_bytes());
        let Some(Ok(host)) = host.map(Authority::try_from) else { return false };

        // The expressions must see the path as the API server will.
        let path = percent::decode(request.uri().path());
        let is_clean = !path.contains("//") && !path.split('/').any(|it| it == "." || it == "..");

        is_clean
            && matches_any(&self.accept_hosts, host.host())
            && matches_any(&self.accept_paths, &path)
            && !matches_any(&self.reject_paths, &path)
            && !matches_any(&self.reject_methods, request.method().as_str())
    }
}

/// An empty expression matches nothing, so that `--reject-paths=` turns that filter off.
fn matches_any(expressions: &[Regex], text: &str) -> bool {
    expressions.iter().any(|regex| !regex.as_str().is_empty() && regex.is_match(text))
}

struct Forwarder {
    http: Http,
    filter: Filter,
    tasks: Tasks,
}

impl Forwarder {
    async fn serve(self: Arc<Self>, stream: TcpStream) {
        let service = service_fn(move |request| self.clone().respond(request));
        let connection = http1::Builder::new().serve_connection(TokioIo::new(stream), service);

        if let Err(error) = connection.with_upgrades().await {
            tracing::debug!("proxy connection: {error}");
        }
    }

    async fn respond(
        self: Arc<Self>,
        request: Request<Incoming>,
    ) -> Result<Response<Body>, Infallible> {
        if !self.filter.allows(&request) {
            return Ok(failure(StatusCode::FORBIDDEN, "Forbidden by the proxy's filter"));
        }

        Ok(match self.forward(request).await {
            Ok(response) => response.map(Either::Left),
            Err(error) => failure(StatusCode::BAD_GATEWAY, &format!("{error:#}")),
        })
    }

    async fn forward(&self, mut request: Request<Incoming>) -> anyhow::Result<Response<Incoming>> {
        let client = hyper::upgrade::on(&mut request);
        let (head, body) = request.into_parts();
        let body = Limited::new(body, REQUEST_BYTES_MAX).collect().await;
        let body = body.map_err(|error| anyhow::anyhow!("cannot read the request: {error}"))?;

        let path = head.uri.path_and_query().map_or("/", PathAndQuery::as_str);
        let outgoing = Request::builder().method(head.method).uri(path);
        let mut outgoing = outgoing.body(Full::new(body.to_bytes()))?;
        *outgoing.headers_mut() = end_to_end_headers(head.headers);

        let mut response = self.http.send(outgoing).await?;
        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            let server = hyper::upgrade::on(&mut response);
            self.tasks.spawn_once("proxied stream", async move {
                if let Ok((client, server)) = tokio::try_join!(client, server) {
                    relay::relay(TokioIo::new(client), TokioIo::new(server)).await;
                }
            });
        }
        Ok(response)
    }
}

/// Removes the client's credentials, and the headers that describe only its connection.
fn end_to_end_headers(mut headers: http::HeaderMap) -> http::HeaderMap {
    for name in [header::AUTHORIZATION, header::TRANSFER_ENCODING, header::EXPECT] {
        headers.remove(name);
    }
    if !headers.contains_key(header::UPGRADE) {
        headers.remove(header::CONNECTION);
    }
    headers
}

fn failure(code: StatusCode, message: &str) -> Response<Body> {
    let mut response = Response::new(Either::Right(Full::from(format!("{message}\n"))));
    *response.status_mut() = code;

    let plain_text = header::HeaderValue::from_static("text/plain; charset=utf-8");
    response.headers_mut().insert(header::CONTENT_TYPE, plain_text);
    response
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[derive(Parser)]
    struct Flags {
        #[command(flatten)]
        filter: Filter,
    }

    fn allows(flags: &str, host: &str, path: &str) -> bool {
        let flags = Flags::parse_from(format!("proxy {flags}").split_whitespace());
        flags.filter.allows(&Request::post(path).header("host", host).body(()).unwrap())
    }

    #[test]
    fn only_local_host_names_are_accepted_by_default() {
        for host in ["localhost", "localhost:8001", "127.0.0.1:8001", "[::1]:8001"] {
            assert!(allows("", host, "/api"), "{host}");
        }
        for host in ["", "example.test", "localhost.example.test:8001"] {
            assert!(!allows("", host, "/api"), "{host}");
        }
    }

    #[test]
    fn exec_and_attach_are_rejected_however_they_are_spelled() {
        let through_hub = crate::object::federation::proxy_path("edge");
        for path in [
            "/api/v1/namespaces/a/pods/b/exec?command=id",
            "/api/v1/namespaces/a/pods/b/attach",
            "/api/v1/namespaces/a/pods/b/%65xec",
            "//api/v1/namespaces/a/pods/b/exec",
            "/apis/../api/v1/namespaces/a/pods/b/exec",
            &format!("{through_hub}/api/v1/namespaces/a/pods/b/exec"),
        ] {
            assert!(!allows("", "localhost", path), "{path}");
            assert!(allows("--disable-filter", "localhost", path), "{path}");
        }
    }

    #[test]
    fn flags_replace_the_default_expressions() {
        assert!(allows("--reject-paths=", "localhost", "/api/v1/namespaces/a/pods/b/exec"));
        assert!(!allows("--reject-methods=PUT,POST", "localhost", "/api"));
        assert!(!allows("--accept-paths=^/version", "localhost", "/api"));
    }
}
