//! An API client on one HTTP/2 connection. It moves to the next master when it cannot connect.

use std::cell::Cell;
use std::net::{Ipv4Addr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use bytes::Bytes;
use h2::RecvStream;
use h2::client::SendRequest;
use http::uri::{Authority, Scheme};
use http::{HeaderValue, Method, Request, Response, Uri, header};
use rustls::ClientConfig;
use serde_json::Value;
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::Mutex;
use tokio::task::{JoinHandle, spawn_local};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

const STREAM_WINDOW_BYTES: u32 = 2 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 5 << 20;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
/// For how long a refusal stands for all clients of a thread. While a master is down, every watch of every
/// node keeps trying, and those attempts would take a core from the master that is starting.
const REFUSAL_VALIDITY: Duration = Duration::from_millis(20);

thread_local! {
    static LAST_REFUSAL: Cell<Option<(SocketAddr, Instant)>> = const { Cell::new(None) };
}

/// A task that ends when this is dropped.
pub struct Task(JoinHandle<()>);

impl Task {
    pub fn spawn(work: impl Future<Output = ()> + 'static) -> Self {
        Self(spawn_local(work))
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// A method with the media type of its body.
#[derive(Clone, Copy)]
pub enum Verb {
    Get,
    /// A GET with this `Accept` header.
    GetAs(&'static str),
    /// A watch that asks for the node feed.
    Feed,
    Post,
    Delete,
    MergePatch,
    StrategicPatch,
}

impl Verb {
    fn parts(self) -> (Method, &'static str) {
        match self {
            Self::Get | Self::GetAs(_) | Self::Feed => (Method::GET, "application/json"),
            Self::Post => (Method::POST, "application/json"),
            Self::Delete => (Method::DELETE, "application/json"),
            Self::MergePatch => (Method::PATCH, "application/merge-patch+json"),
            Self::StrategicPatch => (Method::PATCH, "application/strategic-merge-patch+json"),
        }
    }
}

pub struct Reply {
    pub code: u16,
    pub body: Vec<u8>,
}

impl Reply {
    pub async fn read(response: Response<RecvStream>) -> Result<Self> {
        Ok(Self { code: response.status().as_u16(), body: read_all(response.into_body()).await? })
    }

    pub fn is_success(&self) -> bool {
        (200..300).contains(&self.code)
    }

    /// Waits as long as a 429 asks, plus jitter, as an agent does. Returns false for other replies.
    pub async fn wait_if_throttled(&self) -> bool {
        if self.code != 429 {
            return false;
        }
        let status: Value = serde_json::from_slice(&self.body).unwrap_or_default();
        let seconds = status["details"]["retryAfterSeconds"].as_f64().unwrap_or(1.0).min(10.0);
        tokio::time::sleep(Duration::from_secs_f64(seconds * rand::random_range(1.0..1.5))).await;
        true
    }

    /// Returns the start of the body, for an error message.
    pub fn excerpt(&self) -> String {
        String::from_utf8_lossy(&self.body[..self.body.len().min(400)]).into_owned()
    }
}

/// What a client needs to connect. Unlike the client, it can move to another thread.
#[derive(Clone)]
pub struct Access {
    pub tls: Arc<ClientConfig>,
    pub source: Ipv4Addr,
    /// In the order in which they are tried.
    pub masters: Vec<SocketAddr>,
}

impl Access {
    pub async fn connect(&self, master: SocketAddr) -> Result<TlsStream<TcpStream>> {
        if LAST_REFUSAL
            .get()
            .is_some_and(|(by, at)| by == master && at.elapsed() < REFUSAL_VALIDITY)
        {
            bail!("connection refused");
        }
        let socket = TcpSocket::new_v4()?;
        socket.bind((self.source, 0).into())?;
        let connecting = async {
            let remember = |_: &_| LAST_REFUSAL.set(Some((master, Instant::now())));
            let stream = socket.connect(master).await.inspect_err(remember)?;
            stream.set_nodelay(true)?;
            TlsConnector::from(self.tls.clone()).connect(master.ip().into(), stream).await
        };
        Ok(tokio::time::timeout(CONNECT_TIMEOUT, Box::pin(connecting)).await??)
    }
}

struct Connection {
    requests: SendRequest<Bytes>,
    authority: Authority,
    is_open: Rc<Cell<bool>>,
    _driver: Task,
}

pub struct Client {
    pub access: Access,
    preferred: Cell<usize>,
    connection: Mutex<Option<Connection>>,
}

impl Client {
    pub fn new(access: Access) -> Rc<Self> {
        Rc::new(Self { access, preferred: Cell::new(0), connection: Mutex::new(None) })
    }

    async fn connect(&self) -> Result<Connection> {
        let masters = &self.access.masters;
        let mut attempts = masters.len();
        let stream = loop {
            attempts -= 1;
            match self.access.connect(masters[self.preferred.get()]).await {
                Ok(stream) => break stream,
                Err(error) if attempts == 0 => return Err(error),
                Err(_) => self.preferred.set((self.preferred.get() + 1) % masters.len()),
            }
        };
        let handshake = h2::client::Builder::new()
            .initial_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .initial_max_send_streams(100)
            .enable_push(false)
            .handshake(stream);
        let (requests, driver) = Box::pin(handshake).await?;
        let authority = masters[self.preferred.get()].to_string().parse()?;
        let is_open = Rc::new(Cell::new(true));
        let flag = is_open.clone();
        let _driver = Task::spawn(async move {
            // Each open request reports the error.
            let _ = driver.await;
            flag.set(false);
        });
        Ok(Connection { requests, authority, is_open, _driver })
    }

    async fn requests(&self) -> Result<(SendRequest<Bytes>, Authority)> {
        let mut connection = self.connection.lock().await;
        if let Some(open) = connection.as_ref().filter(|it| it.is_open.get()) {
            return Ok((open.requests.clone(), open.authority.clone()));
        }
        *connection = None;
        let open = connection.insert(Box::pin(self.connect()).await?);
        Ok((open.requests.clone(), open.authority.clone()))
    }

    /// Sends a request, and returns the response with its body unread.
    pub async fn open(&self, verb: Verb, path: &str, body: &str) -> Result<Response<RecvStream>> {
        let (requests, authority) = self.requests().await?;
        let mut requests = requests.ready().await?;
        let response = {
            let (method, media_type) = verb.parts();
            let accept = match verb {
                Verb::GetAs(accept) => HeaderValue::from_static(accept),
                _ => const { HeaderValue::from_static("application/json") },
            };
            let uri =
                Uri::builder().scheme(Scheme::HTTPS).authority(authority).path_and_query(path);
            let mut request = Request::builder()
                .method(method)
                .uri(uri.build()?)
                .header(header::USER_AGENT, const { HeaderValue::from_static("clusterd-bench") })
                .header(header::ACCEPT, accept);
            if let Verb::Feed = verb {
                request = request.header("clusterd-node-feed", "1");
            }
            if !body.is_empty() {
                request = request
                    .header(header::CONTENT_TYPE, HeaderValue::from_static(media_type))
                    .header(header::CONTENT_LENGTH, body.len());
            }
            let (response, mut stream) =
                requests.send_request(request.body(())?, body.is_empty())?;
            if !body.is_empty() {
                stream.send_data(Bytes::copy_from_slice(body.as_bytes()), true)?;
            }
            response
        };
        Ok(response.await?)
    }

    pub async fn call(&self, verb: Verb, path: &str, body: &str) -> Result<Reply> {
        Reply::read(self.open(verb, path, body).await?).await
    }

    /// Returns the body of the response, and fails unless the request succeeds.
    pub async fn expect(&self, verb: Verb, path: &str, body: &str) -> Result<Vec<u8>> {
        let reply = self.call(verb, path, body).await?;
        ensure!(reply.is_success(), "{path}: {} {}", reply.code, reply.excerpt());
        Ok(reply.body)
    }

    pub async fn create(&self, path: &str, object: Value) -> Result<()> {
        self.expect(Verb::Post, path, &object.to_string()).await.map(drop)
    }

    pub async fn get(&self, path: &str) -> Result<Vec<u8>> {
        self.expect(Verb::Get, path, "").await
    }
}

pub async fn next_chunk(stream: &mut RecvStream) -> Result<Option<Bytes>> {
    let Some(chunk) = stream.data().await.transpose()? else { return Ok(None) };
    stream.flow_control().release_capacity(chunk.len())?;
    Ok(Some(chunk))
}

pub async fn read_all(mut stream: RecvStream) -> Result<Vec<u8>> {
    let mut body = Vec::new();
    while let Some(chunk) = next_chunk(&mut stream).await? {
        body.extend_from_slice(&chunk);
    }
    Ok(body)
}

/// Sleeps as an agent does after `failures` failures in a row: twice as long each time, plus 10 % jitter.
pub async fn back_off(failures: u32, first_millis: u64, longest_millis: u64) {
    let millis = (first_millis << failures.saturating_sub(1).min(20)).min(longest_millis);
    tokio::time::sleep(Duration::from_millis(millis).mul_f64(rand::random_range(1.0..1.1))).await;
}
