//! port-forward: connections to ports on a pod's own loopback.
//!
//! Over SPDY (also when that is tunnelled in a WebSocket) each connection is a pair of streams, one
//! for data and one for errors, told apart by a request id. The older WebSocket form names its
//! ports up front and has a pair of channels for each.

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
use crate::runtime::SharedHost;
use crate::runtime::engine::State;
use crate::stdx::spdy::{Connection, Stream};

/// The protocol over SPDY.
pub const PROTOCOL: &str = "portforward.k8s.io";
/// The same, tunnelled in a WebSocket.
pub const TUNNELLED: &str = "SPDY/3.1+portforward.k8s.io";
/// Bytes that are read from a pod at once.
const READ_BYTES: usize = 32 * 1024;
/// Ports of one WebSocket: a channel's number is a byte, and a port has two channels.
pub const PORTS_MAX: usize = 128;

/// The pod's sandbox: its container keeps the network namespace.
#[derive(Clone)]
pub struct Pod {
    /// The node.
    pub host: SharedHost,
    /// The sandbox's container.
    pub sandbox: String,
}

impl Pod {
    /// Connects to a port; the error is the one that clients are told.
    async fn connect(&self, port: u16) -> Result<TcpStream, String> {
        let pid = match self.host.engine.inspect(&self.sandbox).await {
            Ok(found) => match found.state {
                State::Running { pid, .. } => Ok(pid),
                _ => Err("sandbox container is not running".to_owned()),
            },
            Err(error) => Err(error.to_string()),
        };
        let connected = match pid {
            Ok(pid) => netns::connect(pid, port).await,
            Err(error) => Err(error),
        };
        connected.map_err(|error| {
            let sandbox = &self.sandbox;
            format!("error forwarding port {port} to pod {sandbox}, uid : {error}")
        })
    }
}

/// Which port a stream is for, or why it is refused.
fn port(stream: &Stream) -> Result<u16, String> {
    let text = stream.header("port");
    if text.is_empty() {
        return Err("\"port\" header is required".to_owned());
    }
    let port = parse_port(text)?;
    match stream.header("streamType") {
        "data" | "error" => Ok(port),
        "" => Err("\"streamType\" header is required".to_owned()),
        other => Err(format!("invalid stream type {other:?}")),
    }
}

/// A port as upstream reads it, with its errors.
pub fn parse_port(text: &str) -> Result<u16, String> {
    match text.parse::<u16>() {
        Ok(0) => Err(format!("port {text:?} must be > 0")),
        Ok(port) => Ok(port),
        Err(_) => {
            let digits = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
            let why = if digits { "value out of range" } else { "invalid syntax" };
            Err(format!(
                "unable to parse {text:?} as a port: strconv.ParseUint: parsing {text:?}: {why}"
            ))
        }
    }
}

/// The request that a stream belongs to. Old clients give no id, and open the stream for errors just
/// before the one for data.
fn request(stream: &Stream) -> String {
    match (stream.header("requestID"), stream.header("streamType")) {
        ("", "data") => stream.id.saturating_sub(2).to_string(),
        ("", _) => stream.id.to_string(),
        (id, _) => id.to_owned(),
    }
}

/// Half of a pair, and until when the other may come.
struct Half {
    stream: Stream,
    deadline: Instant,
}

/// Answers a client until it goes away.
pub async fn serve(pod: Pod, mut connection: Connection) {
    let mut halves = HashMap::<String, Half>::new();
    let mut running = FuturesUnordered::new();
    loop {
        let next = halves.values().map(|half| half.deadline).min();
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
                expire(&mut halves).await;
                continue;
            }
        };
        let Some(stream) = stream else { return };
        let port = match port(&stream) {
            Ok(port) => port,
            Err(error) => {
                tracing::debug!("port-forward stream refused: {error}");
                stream.refuse();
                continue;
            }
        };
        if stream.accept().await.is_err() {
            return;
        }
        let request = request(&stream);
        match halves.remove(&request) {
            None => {
                let deadline = Instant::now() + STREAMS_DEADLINE;
                halves.insert(request, Half { stream, deadline });
            }
            Some(half) if half.stream.header("streamType") == stream.header("streamType") => {
                let kind = stream.header("streamType");
                let text = format!(
                    "error processing stream for request {request}: {kind} stream already assigned"
                );
                tell(if kind == "error" { &half.stream } else { &stream }, text).await;
                halves.insert(request, half);
            }
            Some(half) => {
                let (data, errors) = match stream.header("streamType") {
                    "data" => (stream, half.stream),
                    _ => (half.stream, stream),
                };
                running.push(forward(&pod, port, data, errors));
            }
        }
    }
}

async fn tell(errors: &Stream, text: String) {
    tracing::debug!("{text}");
    if errors.header("streamType") == "error" {
        errors.sender.send(text.into()).await.ok();
    }
}

/// Gives up pairs whose other half did not come.
async fn expire(halves: &mut HashMap<String, Half>) {
    let now = Instant::now();
    let late: Vec<String> = halves
        .iter()
        .filter(|(_, half)| half.deadline <= now)
        .map(|(request, _)| request.clone())
        .collect();
    for request in late {
        let Some(mut half) = halves.remove(&request) else { continue };
        let text = format!("(request={request}) timed out waiting for streams");
        tell(&half.stream, text).await;
        half.stream.sender.finish();
    }
}

/// One connection, from its first byte to its last.
async fn forward(pod: &Pod, port: u16, data: Stream, mut errors: Stream) {
    match pod.connect(port).await {
        Ok(socket) => pump(socket, data).await,
        // The data stream is cut off, so that the client's end closes too.
        Err(error) => tell(&errors, error).await,
    }
    errors.sender.finish();
}

/// Copies both ways. Each way ends by itself; a stream that is cut off ends both.
async fn pump(mut socket: TcpStream, data: Stream) {
    let Stream { mut receiver, mut sender, .. } = data;
    let (mut from_pod, mut to_pod) = socket.split();
    let up = async {
        while let Some(bytes) = receiver.recv().await {
            to_pod.write_all(&bytes).await?;
        }
        to_pod.shutdown().await
    };
    let cut_off = sender.cut_off();
    let down = async {
        while let Some(bytes) = read(&mut from_pod).await? {
            sender.send(bytes).await?;
        }
        sender.finish();
        io::Result::Ok(())
    };
    let both = async {
        // What the pod has said goes out even when it takes nothing any more.
        let (up, down) = tokio::join!(up, down);
        up.and(down)
    };
    tokio::select! {
        ended = both => {
            if let Err(error) = ended {
                tracing::debug!("forwarded connection ended: {error}");
            }
        }
        () = cut_off => {}
    }
}

async fn read(from: &mut (impl AsyncReadExt + Unpin)) -> io::Result<Option<Bytes>> {
    let mut buffer = BytesMut::with_capacity(READ_BYTES);
    let read = from.read_buf(&mut buffer).await?;
    Ok((read > 0).then(|| buffer.freeze()))
}

/// The form that names its ports up front: for port n of them, channel 2n is data and 2n+1 errors.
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
    let sort = async {
        while let Some((channel, bytes)) = incoming.recv().await {
            if let Some(input) = inputs.get(usize::from(channel / 2))
                && channel % 2 == 0
            {
                input.send(bytes).await.ok();
            }
        }
    };
    tokio::select! {
        () = async { while running.next().await.is_some() {} } => {}
        () = sort => {}
    }
}

async fn forward_channel(
    pod: &Pod,
    port: u16,
    channel: u8,
    mut input: mpsc::Receiver<Bytes>,
    outgoing: Outgoing,
) {
    // Each channel begins with its port.
    for channel in [channel, channel + 1] {
        outgoing.send(channel, &port.to_le_bytes()).await.ok();
    }
    let mut socket = match pod.connect(port).await {
        Ok(socket) => socket,
        Err(error) => {
            tracing::debug!("{error}");
            outgoing.send(channel + 1, error.as_bytes()).await.ok();
            return;
        }
    };
    let (mut from_pod, mut to_pod) = socket.split();
    let up = async {
        while let Some(bytes) = input.recv().await {
            if to_pod.write_all(&bytes).await.is_err() {
                break;
            }
        }
        std::future::pending().await
    };
    let down = async {
        while let Ok(Some(bytes)) = read(&mut from_pod).await {
            if outgoing.send(channel, &bytes).await.is_err() {
                return;
            }
        }
    };
    tokio::select! {
        () = up => {}
        () = down => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_are_read_with_upstreams_errors() {
        assert_eq!(parse_port("8080"), Ok(8080));
        assert_eq!(parse_port("0").unwrap_err(), "port \"0\" must be > 0");
        assert!(
            parse_port("70000").unwrap_err().ends_with("parsing \"70000\": value out of range")
        );
        assert!(parse_port("http").unwrap_err().ends_with("parsing \"http\": invalid syntax"));
    }
}
