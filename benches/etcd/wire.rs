//! A minimal gRPC client on one HTTP/2 connection, with pre-encoded request headers.
//!
//! On two cores, a gRPC library would dominate the measurement. This client costs a few microseconds per
//! request for any server. It does not decode headers: a call that ends without a message has failed.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::Context as _;
use bytes::{Buf, BytesMut};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// The largest HTTP/2 flow control window, used for receiving.
const WINDOW_MAX: u32 = i32::MAX as u32;
/// The initial HTTP/2 flow control window in bytes.
const WINDOW_INITIAL: i64 = 65_535;
/// A WINDOW_UPDATE is sent after this many received bytes.
const WINDOW_STEP: u32 = 1 << 28;
const FRAME_HEADER_BYTES: usize = 9;
/// The largest frame size that every server must accept.
const FRAME_BYTES_MAX: usize = 16_384;
const READ_BYTES: usize = 256 * 1024;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RESET: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;

const ACK: u8 = 1;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;
const PADDED: u8 = 8;

/// An event on an HTTP/2 stream.
pub enum StreamEvent<'a> {
    /// A chunk of the response body.
    Data(&'a [u8]),
    /// The end of the stream.
    End,
}

/// A connection that calls one gRPC method.
pub struct GrpcConnection {
    tcp: TcpStream,
    head: Vec<u8>,
    next_stream: u32,
    out: BytesMut,
    input: BytesMut,
    /// The remaining send window in bytes.
    window: i64,
    received: u32,
}

fn frame(out: &mut BytesMut, length: usize, kind: u8, flags: u8, stream: u32) {
    out.extend_from_slice(&(length as u32).to_be_bytes()[1..]);
    out.extend_from_slice(&[kind, flags]);
    out.extend_from_slice(&stream.to_be_bytes());
}

/// Encodes the request headers in HPACK, without Huffman coding or the dynamic table.
fn head(path: &str, authority: &str) -> Vec<u8> {
    fn text(out: &mut Vec<u8>, text: &str) {
        out.push(text.len() as u8);
        out.extend_from_slice(text.as_bytes());
    }
    // Static table indexes: 3 is `:method: POST`, 6 `:scheme: http`, 4 `:path`, 1 `:authority`, and 31
    // `content-type`, whose index takes two bytes.
    let mut out = vec![0x83, 0x86, 4];
    text(&mut out, path);
    out.push(1);
    text(&mut out, authority);
    out.extend_from_slice(&[15, 16]);
    text(&mut out, "application/grpc");
    out.push(0);
    text(&mut out, "te");
    text(&mut out, "trailers");
    out
}

impl GrpcConnection {
    /// Connects for calls to `method`, such as `KV/Put`.
    pub async fn connect(address: SocketAddr, method: &str) -> anyhow::Result<Self> {
        let connecting = TcpStream::connect(address);
        let tcp = tokio::time::timeout(CONNECT_TIMEOUT, connecting).await??;
        tcp.set_nodelay(true)?;
        let mut out = BytesMut::from(PREFACE);
        // Disable server push (setting 2) and maximize the initial stream window (setting 4).
        frame(&mut out, 12, SETTINGS, 0, 0);
        out.extend_from_slice(&[0, 2, 0, 0, 0, 0, 0, 4]);
        out.extend_from_slice(&WINDOW_MAX.to_be_bytes());
        frame(&mut out, 4, WINDOW_UPDATE, 0, 0);
        out.extend_from_slice(&(WINDOW_MAX - WINDOW_INITIAL as u32).to_be_bytes());
        Ok(Self {
            tcp,
            head: head(&format!("/etcdserverpb.{method}"), &address.to_string()),
            next_stream: 1,
            out,
            input: BytesMut::with_capacity(READ_BYTES),
            window: WINDOW_INITIAL,
            received: 0,
        })
    }

    /// Returns whether the send window has space for a message of this size.
    pub fn can_send(&self, bytes: usize) -> bool {
        self.window >= bytes as i64 + 5
    }

    /// Queues a call with one message and returns its stream ID. If `more` is set, the stream stays open.
    pub fn call(&mut self, message: &[u8], more: bool) -> u32 {
        let stream = self.next_stream;
        self.next_stream += 2;
        frame(&mut self.out, self.head.len(), HEADERS, END_HEADERS, stream);
        self.out.extend_from_slice(&self.head);
        let mut framed = Vec::with_capacity(message.len() + 5);
        framed.push(0);
        framed.extend_from_slice(&(message.len() as u32).to_be_bytes());
        framed.extend_from_slice(message);
        let mut chunks = framed.chunks(FRAME_BYTES_MAX).peekable();
        while let Some(chunk) = chunks.next() {
            let last = chunks.peek().is_none() && !more;
            frame(&mut self.out, chunk.len(), DATA, if last { END_STREAM } else { 0 }, stream);
            self.out.extend_from_slice(chunk);
        }
        self.window -= message.len() as i64 + 5;
        stream
    }

    /// Flushes queued frames, reads once from the socket, and passes each stream event to `on_event`.
    pub async fn poll_events(
        &mut self,
        mut on_event: impl FnMut(u32, StreamEvent<'_>),
    ) -> anyhow::Result<()> {
        if !self.out.is_empty() {
            self.tcp.write_all(&self.out).await?;
            self.out.clear();
        }
        self.input.reserve(READ_BYTES);
        let read = self.tcp.read_buf(&mut self.input).await?;
        anyhow::ensure!(read > 0, "the server closed the connection");
        while self.input.len() >= FRAME_HEADER_BYTES {
            let length = u32::from_be_bytes([0, self.input[0], self.input[1], self.input[2]]);
            let length = length as usize;
            if self.input.len() < FRAME_HEADER_BYTES + length {
                break;
            }
            let (kind, flags) = (self.input[3], self.input[4]);
            let stream = u32::from_be_bytes(self.input[5..9].try_into()?);
            self.input.advance(FRAME_HEADER_BYTES);
            let payload = self.input.split_to(length);
            self.handle_frame(kind, flags, stream, &payload, &mut on_event)?;
        }
        Ok(())
    }

    fn handle_frame(
        &mut self,
        kind: u8,
        flags: u8,
        stream: u32,
        payload: &[u8],
        on_event: &mut impl FnMut(u32, StreamEvent<'_>),
    ) -> anyhow::Result<()> {
        match kind {
            DATA => {
                anyhow::ensure!(flags & PADDED == 0, "padded frames are not supported");
                self.received += payload.len() as u32;
                if self.received >= WINDOW_STEP {
                    frame(&mut self.out, 4, WINDOW_UPDATE, 0, 0);
                    self.out.extend_from_slice(&self.received.to_be_bytes());
                    self.received = 0;
                }
                on_event(stream, StreamEvent::Data(payload));
            }
            SETTINGS if flags & ACK == 0 => frame(&mut self.out, 0, SETTINGS, ACK, 0),
            PING if flags & ACK == 0 => {
                frame(&mut self.out, payload.len(), PING, ACK, 0);
                self.out.extend_from_slice(payload);
            }
            WINDOW_UPDATE if stream == 0 => {
                let more = payload.try_into().context("invalid WINDOW_UPDATE length")?;
                self.window += i64::from(u32::from_be_bytes(more));
            }
            RESET => anyhow::bail!("the server has reset a call"),
            GOAWAY => anyhow::bail!("the server sent GOAWAY: {}", String::from_utf8_lossy(payload)),
            _ => {}
        }
        if matches!(kind, DATA | HEADERS) && flags & END_STREAM != 0 {
            on_event(stream, StreamEvent::End);
        }
        Ok(())
    }
}
