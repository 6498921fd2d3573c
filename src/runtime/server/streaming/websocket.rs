//! The Kubernetes channel protocols over WebSocket, and WebSockets that carry a plain byte stream.
//!
//! The first byte of a message is its channel. For exec and attach these are 0 stdin, 1 stdout, 2 stderr,
//! 3 exit status and 4 resize. Version 4 sends the exit status as a Status object, and version 5 adds a
//! message to close stdin. The base64 variants are for clients that cannot send binary messages.

use std::future::Future;
use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};

use async_trait::async_trait;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::{BoxStream, SplitSink, SplitStream};
use futures::{FutureExt, Sink, SinkExt, StreamExt};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::protocol::{Message, Role};
use tokio_util::io::StreamReader;

use super::session::{self, Channel, Client, Outputs};
use crate::object::well_known::channel::{CLOSE, RESIZE, RESULT, STDERR, STDIN, STDOUT};
use crate::stdx::net::relay::DRAIN_TIMEOUT;
use crate::stdx::net::spdy::LINGER;
use crate::stdx::net::websocket::{bulk_config, normal_close_frame, send_and_close, send_stream};

/// Maximum size of a client's message in bytes (as upstream).
const MESSAGE_BYTES_MAX: usize = 32 << 20;
/// Maximum size of a message with a piece of a log. Some clients accept no more than 64 KiB.
const LOG_MESSAGE_BYTES_MAX: usize = 32 << 10;
/// Capacity of the send queue; a slow client applies backpressure to the process.
const OUTGOING_MAX: usize = 16;
/// Capacity of the receive queue; reading from the socket pauses while it is full.
const INCOMING_MAX: usize = 4;

/// A channel subprotocol, which determines how messages are framed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Protocol {
    name: &'static str,
    base64: bool,
    /// The protocol version: 1, 4 or 5.
    version: u8,
}

/// The supported subprotocols, in order of preference.
const PROTOCOLS: [Protocol; 5] = [
    Protocol { name: "v5.channel.k8s.io", base64: false, version: 5 },
    Protocol { name: "v4.channel.k8s.io", base64: false, version: 4 },
    Protocol { name: "v4.base64.channel.k8s.io", base64: true, version: 4 },
    Protocol { name: "channel.k8s.io", base64: false, version: 1 },
    Protocol { name: "base64.channel.k8s.io", base64: true, version: 1 },
];

impl Protocol {
    pub(super) const NEWEST: Self = PROTOCOLS[0];

    /// Selects the preferred subprotocol among those the client offers, up to a maximum version. With no
    /// offer, it selects version 1.
    pub fn choose(offered: &[String], version: u8) -> Option<Self> {
        if offered.is_empty() {
            return Some(Self { name: "", ..PROTOCOLS[3] });
        }
        let known =
            |own: &&Self| own.version <= version && offered.iter().any(|name| name == own.name);
        PROTOCOLS.iter().find(known).copied()
    }

    /// Returns the subprotocol name for the handshake response, or "" if the client offered none.
    pub const fn name(self) -> &'static str {
        self.name
    }

    fn encode_message(self, channel: u8, bytes: &[u8]) -> Message {
        if self.base64 {
            return Message::text(format!("{channel}{}", BASE64.encode(bytes)));
        }
        let mut frame = Vec::with_capacity(bytes.len() + 1);
        frame.push(channel);
        frame.extend_from_slice(bytes);
        Message::binary(frame)
    }

    fn decode_message(self, message: &Message) -> Option<(u8, Bytes)> {
        let bytes = match message {
            Message::Binary(bytes) => bytes.clone(),
            Message::Text(text) => Bytes::copy_from_slice(text.as_bytes()),
            _ => return None,
        };

        let first = *bytes.first()?;
        let rest = bytes.slice(1..);
        match self.base64 {
            true => Some((first.checked_sub(b'0')?, BASE64.decode(rest).ok()?.into())),
            false => Some((first, rest)),
        }
    }
}

type Socket = WebSocketStream<TokioIo<Upgraded>>;

async fn websocket_from_upgrade(upgraded: Upgraded) -> Socket {
    let config = bulk_config()
        .max_message_size(Some(MESSAGE_BYTES_MAX))
        .max_frame_size(Some(MESSAGE_BYTES_MAX));
    WebSocketStream::from_raw_socket(TokioIo::new(upgraded), Role::Server, Some(config)).await
}

/// The sending half of a WebSocket with channels.
#[derive(Clone)]
pub struct Outgoing {
    queue: mpsc::Sender<Message>,
    protocol: Protocol,
}

impl Outgoing {
    /// Sends bytes on a channel, waiting while the send queue is full.
    pub async fn send(&self, channel: u8, bytes: &[u8]) -> io::Result<()> {
        let sent = self.queue.send(self.protocol.encode_message(channel, bytes)).await;
        sent.map_err(|_| io::ErrorKind::BrokenPipe.into())
    }
}

/// Runs a session over the WebSocket channel protocol, then flushes the send queue.
///
/// When the client leaves, sending fails and the incoming messages end. The session then has a limited time
/// to pass on those that it has received.
pub async fn channels<F: Future<Output = ()>>(
    upgraded: Upgraded,
    protocol: Protocol,
    work: impl FnOnce(mpsc::Receiver<(u8, Bytes)>, Outgoing) -> F,
) {
    let (mut sink, source) = websocket_from_upgrade(upgraded).await.split();
    let (queue, outgoing) = mpsc::channel(OUTGOING_MAX);
    let (received, incoming) = mpsc::channel(INCOMING_MAX);

    // A fused future releases its end of the channels as soon as it completes.
    let mut read = pin!(receive_messages(source, protocol, received).fuse());
    let mut work = pin!(work(incoming, Outgoing { queue, protocol }).fuse());
    {
        let mut write = pin!(send_and_close(&mut sink, ReceiverStream::new(outgoing)).map(drop));
        tokio::select! {
            () = &mut work => {
                // Keep reading: a client that is blocked on a write may not read our remaining output.
                tokio::select! {
                    () = &mut read => {}
                    () = &mut write => drop(timeout(LINGER, read).await),
                }
                return;
            }
            () = &mut read => {}
            () = &mut write => {}
        }
    }

    // After a failed write, the socket may still hold messages.
    let keep_reading = read.then(|()| std::future::pending::<()>());
    tokio::select! {
        _ = timeout(DRAIN_TIMEOUT, work) => {}
        () = keep_reading => {}
    }

    // The close is answered only now, so a client that waits for the answer knows that its input arrived.
    timeout(LINGER, sink.close()).await.ok();
}

async fn receive_messages(
    mut source: SplitStream<Socket>,
    protocol: Protocol,
    received: mpsc::Sender<(u8, Bytes)>,
) {
    while let Some(Ok(message)) = source.next().await {
        if message.is_close() {
            return;
        }
        if let Some(message) = protocol.decode_message(&message) {
            // Client messages that arrive after the session has finished are discarded.
            received.send(message).await.ok();
        }
    }
}

#[async_trait]
impl Outputs for Outgoing {
    async fn send(&mut self, channel: Channel, bytes: Bytes) -> io::Result<()> {
        let channel = match channel {
            Channel::Stdout => STDOUT,
            Channel::Stderr => STDERR,
            Channel::Result => RESULT,
        };
        Self::send(self, channel, &bytes).await
    }

    fn disconnected(&self) -> BoxFuture<'static, ()> {
        let queue = self.queue.clone();
        async move { queue.closed().await }.boxed()
    }
}

/// Serves exec or attach over a WebSocket.
pub async fn serve<F: Future<Output = ()>>(
    upgraded: Upgraded,
    protocol: Protocol,
    options: session::StreamOptions,
    work: impl FnOnce(Client) -> F,
) {
    channels(upgraded, protocol, |mut incoming, outgoing| async move {
        // An empty message tells the client that the session is established.
        let first = match (options.stdout, options.stderr) {
            (true, _) => STDOUT,
            (false, true) => STDERR,
            (false, false) => RESULT,
        };
        outgoing.send(first, &[]).await.ok();

        let (stdin_sender, stdin) = mpsc::channel(1);
        let (resize_sender, sizes) = mpsc::channel(1);
        let sizes = ReceiverStream::new(sizes).boxed();
        let version = protocol.version;
        let client = Client { stdin, sizes, outputs: Box::new(outgoing), version };

        let dispatch = async {
            let mut stdin_sender = Some(stdin_sender);
            while let Some((channel, bytes)) = incoming.recv().await {
                match (channel, &stdin_sender) {
                    (STDIN, Some(to)) if !bytes.is_empty() => drop(to.send(bytes).await),
                    (RESIZE, _) => {
                        let size = serde_json::from_slice(&bytes).ok();
                        if let Some(size) = size.as_ref().and_then(session::size) {
                            resize_sender.send(size).await.ok();
                        }
                    }
                    (CLOSE, _) if version >= 5 && bytes.first() == Some(&STDIN) => {
                        stdin_sender = None
                    }
                    _ => {}
                }
            }

            // The session delivers the rest of the input, and ends by itself.
            drop(stdin_sender);
            std::future::pending().await
        };
        tokio::select! {
            () = work(client) => {}
            () = dispatch => {}
        }
    })
    .await;
}

/// Streams a log as messages without a channel byte, until it ends or the client disconnects.
pub async fn send_log(
    upgraded: Upgraded,
    base64: bool,
    log: BoxStream<'static, io::Result<Bytes>>,
) {
    let chunks = log.take_while(|chunk| std::future::ready(chunk.is_ok()));
    let lines =
        chunks.flat_map(|chunk| futures::stream::iter(lines_of(&chunk.unwrap_or_default())));
    let messages = lines.map(move |bytes| match base64 {
        true => Message::text(BASE64.encode(&bytes)),
        false => Message::binary(bytes),
    });
    send_stream(TokioIo::new(upgraded), messages).await;
}

/// Splits a chunk of a log into its messages, because a client may show each message as a line.
fn lines_of(chunk: &Bytes) -> Vec<Bytes> {
    let lines = chunk.split_inclusive(|byte| *byte == b'\n');
    let pieces = lines.flat_map(|line| line.chunks(LOG_MESSAGE_BYTES_MAX));
    pieces.map(|piece| chunk.slice_ref(piece)).collect()
}

/// Adapts a WebSocket to a byte stream, ignoring message boundaries.
pub async fn tunnel(upgraded: Upgraded) -> (impl AsyncRead + Unpin, impl AsyncWrite + Unpin) {
    let (sink, source) = websocket_from_upgrade(upgraded).await.split();
    let bytes = source.filter_map(|message| {
        std::future::ready(match message {
            Ok(Message::Binary(bytes)) => Some(Ok(bytes)),
            Ok(Message::Text(_)) => Some(Err(io::Error::other("invalid message type received"))),
            Ok(_) => None,
            Err(error) => Some(Err(io::Error::other(error))),
        })
    });
    (StreamReader::new(bytes), TunnelWriter { sink, closing: false })
}

struct TunnelWriter {
    sink: SplitSink<Socket, Message>,
    closing: bool,
}

impl AsyncWrite for TunnelWriter {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        ready!(self.sink.poll_ready_unpin(context)).map_err(io::Error::other)?;
        let message = Message::binary(Bytes::copy_from_slice(bytes));
        self.sink.start_send_unpin(message).map_err(io::Error::other)?;
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.sink.poll_flush_unpin(context).map_err(io::Error::other)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !self.closing {
            ready!(self.sink.poll_ready_unpin(context)).map_err(io::Error::other)?;
            self.sink.start_send_unpin(normal_close_frame()).map_err(io::Error::other)?;
            self.closing = true;
        }
        Pin::new(&mut self.sink).poll_flush(context).map_err(io::Error::other)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn choose_subprotocol(offered: &[&str]) -> Option<&'static str> {
        let offered: Vec<String> = offered.iter().map(|name| (*name).to_owned()).collect();
        Protocol::choose(&offered, 5).map(Protocol::name)
    }

    #[test]
    fn a_message_has_one_line_of_a_log_or_a_piece_of_it() {
        let long = "x".repeat(LOG_MESSAGE_BYTES_MAX);
        let chunk = Bytes::from(format!("a\n{long}y\nb"));
        assert_eq!(lines_of(&chunk), ["a\n", &long, "y\n", "b"]);
    }

    #[test]
    fn the_newest_common_protocol_is_chosen_and_frames_round_trip() {
        assert_eq!(
            choose_subprotocol(&["v4.channel.k8s.io", "v5.channel.k8s.io"]),
            Some("v5.channel.k8s.io")
        );
        assert_eq!(choose_subprotocol(&["x"]), None);
        assert_eq!(choose_subprotocol(&[]), Some(""));
        for protocol in PROTOCOLS {
            let message = protocol.encode_message(STDERR, b"\xffhi");
            let (channel, bytes) = protocol.decode_message(&message).unwrap();
            assert_eq!((channel, bytes.as_ref()), (STDERR, b"\xffhi".as_slice()));
        }
    }
}
