//! exec and attach over SPDY: a stream each for stdin, stdout, stderr, the result and sizes.
//!
//! Why it waits for all streams first: clients open them one by one, and what a process prints must
//! not be lost before its stream is there.

use std::io;
use std::time::Duration;

use async_trait::async_trait;
use bytes::{Buf, Bytes, BytesMut};
use futures::StreamExt;
use futures::stream::BoxStream;
use serde_json::Value;
use tokio::sync::mpsc;

use super::session::{self, Channel, Client, Outputs, Size, Wiring};
use crate::stdx::spdy::{Connection, Sender, Stream};

/// How long a client may take to open its streams (upstream's).
pub const STREAMS_DEADLINE: Duration = Duration::from_secs(30);
/// Bytes of a terminal's size that is not complete yet; more is dropped.
const SIZE_BYTES_MAX: usize = 4096;

/// The protocols, the newest first; the number in a name is its version.
pub const PROTOCOLS: [&str; 4] =
    ["v4.channel.k8s.io", "v3.channel.k8s.io", "v2.channel.k8s.io", "channel.k8s.io"];

/// The version of a protocol.
pub fn version(protocol: &str) -> u8 {
    match protocol.as_bytes() {
        [b'v', digit, b'.', ..] => digit - b'0',
        _ => 1,
    }
}

/// The streams of a session by their type; `None` when the client goes away or takes too long.
pub async fn client(connection: &mut Connection, wiring: Wiring, version: u8) -> Option<Client> {
    let mut wanted = vec!["error"];
    wanted.extend(wiring.stdin.then_some("stdin"));
    wanted.extend(wiring.stdout.then_some("stdout"));
    wanted.extend(wiring.stderr.then_some("stderr"));
    wanted.extend((wiring.tty && version >= 3).then_some("resize"));
    let mut streams = Vec::<Stream>::new();
    let collect = async {
        while !wanted.is_empty() {
            let stream = connection.next().await?;
            let kind = stream.header("streamType");
            let Some(at) = wanted.iter().position(|name| *name == kind) else {
                tracing::debug!("unexpected stream type: {kind:?}");
                stream.refuse();
                continue;
            };
            stream.accept().await.ok()?;
            wanted.remove(at);
            streams.push(stream);
        }
        Some(())
    };
    tokio::time::timeout(STREAMS_DEADLINE, collect).await.ok()??;
    let mut take = |kind: &str| {
        let at = streams.iter().position(|stream| stream.header("streamType") == kind)?;
        Some(streams.swap_remove(at))
    };
    let (typed, stdin) = match take("stdin") {
        Some(stream) => (Some(stream.sender), stream.receiver),
        None => (None, mpsc::channel(1).1),
    };
    let (resized, sizes) = match take("resize") {
        Some(stream) => (Some(stream.sender), sizes(stream.receiver)),
        None => (None, futures::stream::empty().boxed()),
    };
    let [stdout, stderr, result] =
        ["stdout", "stderr", "error"].map(|kind| take(kind).map(|stream| stream.sender));
    let outputs = Streams { stdout, stderr, result, _inputs: [typed, resized] };
    Some(Client { stdin, sizes, outputs: Box::new(outputs), version })
}

/// Sizes come as one JSON text after the other, without borders.
fn sizes(receiver: mpsc::Receiver<Bytes>) -> BoxStream<'static, Size> {
    let state = (receiver, BytesMut::new());
    futures::stream::unfold(state, |(mut receiver, mut buffer)| async move {
        loop {
            let mut texts = serde_json::Deserializer::from_slice(&buffer).into_iter::<Value>();
            let found = texts.next().and_then(Result::ok);
            let read = texts.byte_offset();
            if let Some(found) = found {
                buffer.advance(read);
                match session::size(&found) {
                    Some(size) => return Some((size, (receiver, buffer))),
                    None => continue,
                }
            }
            if buffer.len() > SIZE_BYTES_MAX {
                buffer.clear();
            }
            buffer.extend_from_slice(&receiver.recv().await?);
        }
    })
    .boxed()
}

/// What the client reads. Dropping it ends the streams in order.
struct Streams {
    stdout: Option<Sender>,
    stderr: Option<Sender>,
    result: Option<Sender>,
    /// Held to the end: clients take their close for the session's.
    _inputs: [Option<Sender>; 2],
}

#[async_trait]
impl Outputs for Streams {
    async fn send(&mut self, channel: Channel, bytes: Bytes) -> io::Result<()> {
        let stream = match channel {
            Channel::Stdout => &self.stdout,
            Channel::Stderr => &self.stderr,
            Channel::Result => &self.result,
        };
        match stream {
            Some(stream) => stream.send(bytes).await,
            None => Ok(()),
        }
    }
}

impl Drop for Streams {
    fn drop(&mut self) {
        let all = [&mut self.stdout, &mut self.stderr, &mut self.result];
        all.into_iter().flatten().for_each(Sender::finish);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn sizes_are_read_without_borders() {
        let (sender, receiver) = mpsc::channel(8);
        let parts = [r#"{"Width":80,"Hei"#, r#"ght":24}{"Width":1,"Height":2}"#, "\n{}"];
        for part in parts {
            sender.send(Bytes::from_static(part.as_bytes())).await.unwrap();
        }
        drop(sender);
        assert_eq!(sizes(receiver).collect::<Vec<_>>().await, [(80, 24), (1, 2)]);
    }

    #[test]
    fn a_protocols_name_tells_its_version() {
        assert_eq!(PROTOCOLS.map(version), [4, 3, 2, 1]);
    }
}
