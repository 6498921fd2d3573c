//! Port forwarding to the loopback interface of a pod.
//!
//! Over SPDY (also when tunnelled in a WebSocket), each connection is a data stream and an error stream
//! with the same request id. The older WebSocket protocol lists its ports in the query and uses a pair of
//! channels for each.

use std::collections::HashMap;
use std::io;

use bytes::{Bytes, BytesMut};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::netns;
use super::remote::STREAMS_DEADLINE;
use super::websocket::Outgoing;
use crate::object::well_known::PORT_FORWARD_PROTOCOL;
use crate::runtime::SharedHost;
use crate::runtime::engine::{EngineError, State};
use crate::stdx::net::spdy::{Connection, Stream};

/// The port-forward protocol over SPDY.
pub const PROTOCOL: &str = PORT_FORWARD_PROTOCOL;
/// The WebSocket subprotocol that tunnels SPDY port forwarding.
pub const TUNNELLED: &str = "SPDY/3.1+portforward.k8s.io";
/// Size of the buffer for reading from a pod.
const READ_BYTES: usize = 32 * 1024;
/// Maximum number of ports per WebSocket: channel numbers are one byte, and each port uses two.
pub const PORTS_MAX: usize = 128;

/// The target of port forwarding: the sandbox that holds a pod's network namespace.
#[derive(Clone)]
pub struct Pod {
    /// The kubelet's shared state.
    pub host: SharedHost,
    /// The sandbox's container id.
    pub sandbox: String,
}

/// No connection to a pod's port. The port-forward client gets the message.
#[derive(Debug, thiserror::Error)]
#[error("error forwarding port {port} to pod {sandbox}, uid : {source}")]
struct ForwardError {
    port: u16,
    sandbox: String,
    source: SandboxError,
}

#[derive(Debug, thiserror::Error)]
enum SandboxError {
    #[error(transparent)]
    Inspect(#[from] EngineError),
    #[error("sandbox container is not running")]
    NotRunning,
    #[error(transparent)]
    Connect(#[from] netns::ConnectError),
}

/// The headers of a SPDY stream do not describe half of a connection.
#[derive(Debug, thiserror::Error)]
enum HeaderError {
    #[error("{0:?} header is required")]
    Missing(&'static str),
    #[error(transparent)]
    Port(#[from] PortError),
    #[error("invalid stream type {0:?}")]
    StreamType(String),
}

/// A text is not a port number. The messages are upstream's.
#[derive(Debug, thiserror::Error)]
pub(in crate::runtime) enum PortError {
    #[error("port {0:?} must be > 0")]
    Zero(String),
    #[error("unable to parse {text:?} as a port: strconv.ParseUint: parsing {text:?}: {cause}")]
    Unparsable { text: String, cause: &'static str },
}

impl Pod {
    async fn connect(&self, port: u16) -> Result<TcpStream, ForwardError> {
        let connected = self.connect_in_sandbox(port).await;
        connected.map_err(|source| ForwardError { port, sandbox: self.sandbox.clone(), source })
    }

    async fn connect_in_sandbox(&self, port: u16) -> Result<TcpStream, SandboxError> {
        let State::Running { pid, .. } = self.host.engine.inspect(&self.sandbox).await?.state
        else {
            return Err(SandboxError::NotRunning);
        };

        Ok(netns::connect_loopback(pid, port).await?)
    }
}

/// Validates a SPDY stream's headers and returns the pod port to forward to.
fn port_from_headers(stream: &Stream) -> Result<u16, HeaderError> {
    let port = match stream.header("port") {
        "" => return Err(HeaderError::Missing("port")),
        text => port_number(text)?,
    };

    match stream.header("streamType") {
        "data" | "error" => Ok(port),
        "" => Err(HeaderError::Missing("streamType")),
        other => Err(HeaderError::StreamType(other.to_owned())),
    }
}

pub(in crate::runtime) fn port_number(text: &str) -> Result<u16, PortError> {
    match text.parse::<u16>() {
        Ok(0) => Err(PortError::Zero(text.to_owned())),
        Ok(port) => Ok(port),
        Err(_) => {
            let digits = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
            let cause = if digits { "value out of range" } else { "invalid syntax" };
            Err(PortError::Unparsable { text: text.to_owned(), cause })
        }
    }
}

/// Returns a stream's request id. Old clients send none, and open the error stream immediately before the
/// data stream.
fn stream_request_id(stream: &Stream) -> String {
    match (stream.header("requestID"), stream.header("streamType")) {
        ("", "data") => stream.id.saturating_sub(2).to_string(),
        ("", _) => stream.id.to_string(),
        (id, _) => id.to_owned(),
    }
}

/// A data or error stream that waits, until a deadline, for the other stream with the same request id.
struct PendingStream {
    stream: Stream,
    deadline: Instant,
}

/// Serves port forwarding over SPDY until the client disconnects.
pub async fn serve(pod: Pod, mut connection: Connection) {
    let mut unpaired = HashMap::<String, PendingStream>::new();
    let mut running = FuturesUnordered::new();

    loop {
        let next = unpaired.values().map(|pending| pending.deadline).min();
        let expiry = async {
            match next {
                Some(deadline) => tokio::time::sleep_until(deadline).await,
                None => std::future::pending().await,
            }
        };
        let stream = tokio::select! {
            stream = connection.next() => stream,
            Some(()) = running.next() => continue,
            () = expiry => {
                close_expired_streams(&mut unpaired).await;
                continue;
            }
        };
        let Some(stream) = stream else { return };

        let port = match port_from_headers(&stream) {
            Ok(port) => port,
            Err(error) => {
                tracing::debug!(%error, "rejected port-forward stream");
                stream.refuse();
                continue;
            }
        };
        if stream.accept().await.is_err() {
            return;
        }

        let request = stream_request_id(&stream);
        match unpaired.remove(&request) {
            None => {
                let deadline = Instant::now() + STREAMS_DEADLINE;
                unpaired.insert(request, PendingStream { stream, deadline });
            }
            Some(pending) if pending.stream.header("streamType") == stream.header("streamType") => {
                let kind = stream.header("streamType");
                let text = format!(
                    "error processing stream for request {request}: {kind} stream already assigned"
                );
                report_error(if kind == "error" { &pending.stream } else { &stream }, text).await;
                unpaired.insert(request, pending);
            }
            Some(pending) => {
                let (data, errors) = match stream.header("streamType") {
                    "data" => (stream, pending.stream),
                    _ => (pending.stream, stream),
                };
                running.push(forward_connection(&pod, port, data, errors));
            }
        }
    }
}

async fn report_error(errors: &Stream, text: String) {
    tracing::debug!(error = %text, "port forwarding failed");
    if errors.header("streamType") == "error" {
        errors.sender.send(text.into()).await.ok();
    }
}

/// Closes data and error streams whose other half, with the same request id, did not arrive in time.
async fn close_expired_streams(unpaired: &mut HashMap<String, PendingStream>) {
    let now = Instant::now();
    let expired: Vec<String> = unpaired
        .iter()
        .filter(|(_, pending)| pending.deadline <= now)
        .map(|(request, _)| request.clone())
        .collect();

    for request in expired {
        let Some(mut pending) = unpaired.remove(&request) else { continue };
        let text = format!("(request={request}) timed out waiting for streams");
        report_error(&pending.stream, text).await;
        pending.stream.sender.finish();
    }
}

/// Forwards one TCP connection between the client and a pod's port until it closes.
async fn forward_connection(pod: &Pod, port: u16, data: Stream, mut errors: Stream) {
    match pod.connect(port).await {
        Ok(socket) => copy_bidirectional(socket, data).await,
        // Dropping the data stream resets it, so the client closes its end too.
        Err(error) => report_error(&errors, error.to_string()).await,
    }
    errors.sender.finish();
}

/// Copies data between the pod's socket and the SPDY data stream. Each direction closes independently; a
/// stream reset ends both.
async fn copy_bidirectional(mut socket: TcpStream, data: Stream) {
    let Stream { mut receiver, mut sender, .. } = data;
    let (mut from_pod, mut to_pod) = socket.split();

    let inbound = async {
        while let Some(bytes) = receiver.recv().await {
            to_pod.write_all(&bytes).await?;
        }
        to_pod.shutdown().await
    };

    let cut_off = sender.closed();
    let outbound = async {
        // A reset by the pod also ends the stream, or a client that only reads would wait forever.
        while let Ok(Some(bytes)) = read_chunk(&mut from_pod).await {
            sender.send(bytes).await?;
        }
        sender.finish();
        io::Result::Ok(())
    };

    let both = async {
        // Keep forwarding the pod's output even if writing to the pod has failed.
        let (inbound, outbound) = tokio::join!(inbound, outbound);
        inbound.and(outbound)
    };
    tokio::select! {
        ended = both => {
            if let Err(error) = ended {
                tracing::debug!(%error, "forwarded connection closed");
            }
        }
        () = cut_off => {}
    }
}

async fn read_chunk(from: &mut (impl AsyncReadExt + Unpin)) -> io::Result<Option<Bytes>> {
    let mut buffer = BytesMut::with_capacity(READ_BYTES);
    let read = from.read_buf(&mut buffer).await?;
    Ok((read > 0).then(|| buffer.freeze()))
}

/// Serves the WebSocket channel protocol: for the nth port, channel 2n carries data and 2n+1 errors.
pub async fn serve_channels(
    pod: Pod,
    ports: Vec<u16>,
    mut incoming: mpsc::Receiver<(u8, Bytes)>,
    outgoing: Outgoing,
) {
    let mut inputs = Vec::new();
    let mut running = FuturesUnordered::new();
    for (channel, port) in (0_u8..).step_by(2).zip(ports) {
        let (input, receiver) = mpsc::channel(1);
        inputs.push(input);
        running.push(forward_channel(&pod, port, channel, receiver, outgoing.clone()));
    }
    drop(outgoing);

    let dispatch = async move {
        while let Some((channel, bytes)) = incoming.recv().await {
            if let Some(input) = inputs.get(usize::from(channel / 2))
                && channel % 2 == 0
            {
                input.send(bytes).await.ok();
            }
        }

        // Each connection ends when it has written the rest of its input.
        drop(inputs);
        std::future::pending().await
    };
    tokio::select! {
        () = async { while running.next().await.is_some() {} } => {}
        () = dispatch => {}
    }
}

async fn forward_channel(
    pod: &Pod,
    port: u16,
    channel: u8,
    mut input: mpsc::Receiver<Bytes>,
    outgoing: Outgoing,
) {
    // The first message on each channel is the port number.
    for channel in [channel, channel + 1] {
        outgoing.send(channel, &port.to_le_bytes()).await.ok();
    }

    let mut socket = match pod.connect(port).await {
        Ok(socket) => socket,
        Err(error) => {
            tracing::debug!(%error, "port forwarding failed");
            outgoing.send(channel + 1, error.to_string().as_bytes()).await.ok();
            return;
        }
    };

    let (mut from_pod, mut to_pod) = socket.split();
    let inbound = async {
        while let Some(bytes) = input.recv().await {
            // A pod that has stopped reading may still write.
            to_pod.write_all(&bytes).await.ok();
        }
    };
    let outbound = async {
        while let Ok(Some(bytes)) = read_chunk(&mut from_pod).await {
            // A client that has left may still have input on its way.
            outgoing.send(channel, &bytes).await.ok();
        }
    };

    tokio::select! {
        () = inbound => {}
        () = outbound => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stdx::net::spdy::{self, Side};

    #[tokio::test]
    async fn a_reset_by_the_pod_ends_the_stream() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut socket = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (in_pod, _) = listener.accept().await.unwrap();

        // A socket that is closed with unread data sends a reset.
        socket.write_all(b"unread").await.unwrap();
        in_pod.peek(&mut [0]).await.unwrap();
        drop(in_pod);

        let (from_server, to_client) = tokio::io::duplex(4096);
        let (from_client, to_server) = tokio::io::duplex(4096);
        let client = spdy::run(from_server, to_server, Side::Client, |mut connection| async move {
            let mut stream = connection.open(Vec::new()).await.unwrap();
            tokio::time::timeout(STREAMS_DEADLINE, stream.receiver.recv()).await.unwrap()
        });
        let server = spdy::run(from_client, to_client, Side::Server, |mut connection| async move {
            let stream = connection.next().await.unwrap();
            stream.accept().await.unwrap();
            copy_bidirectional(socket, stream).await;
        });

        let (received, _) = tokio::join!(client, server);
        assert_eq!(received, Some(None));
    }

    #[test]
    fn ports_are_parsed_with_upstream_errors() {
        let parse_port = |text| port_number(text).map_err(|error| error.to_string());

        assert_eq!(parse_port("8080"), Ok(8080));
        assert_eq!(parse_port("0").unwrap_err(), "port \"0\" must be > 0");
        assert!(
            parse_port("70000").unwrap_err().ends_with("parsing \"70000\": value out of range")
        );
        assert!(parse_port("http").unwrap_err().ends_with("parsing \"http\": invalid syntax"));
    }
}
