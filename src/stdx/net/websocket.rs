//! The server's side of a WebSocket: the handshake, and a socket that only sends.

use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use futures::{Sink, SinkExt, Stream, StreamExt};
use http::{HeaderMap, HeaderValue, Response, StatusCode, header};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::{Instant, interval_at, timeout};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;
use tokio_tungstenite::tungstenite::protocol::frame::coding::CloseCode;
use tokio_tungstenite::tungstenite::protocol::{CloseFrame, Message, Role, WebSocketConfig};

use super::spdy::LINGER;

/// Interval between pings, which detect a dead client through a failed write.
const PING_INTERVAL: Duration = Duration::from_secs(30);
/// The read buffer of a socket that expects only control frames. The default is 128 KiB.
const CONTROL_BUFFER_BYTES: usize = 1024;
/// The largest message that a client may send to a socket that ignores messages.
const IGNORED_MESSAGE_BYTES_MAX: usize = 64 * 1024;
/// Messages that are ready are joined into one write until it has this size.
const WRITE_BYTES: usize = 32 * 1024;

/// Returns the configuration of a socket that receives much data.
///
/// A read returns at most one TLS record of 16 KiB, and tungstenite first fills its whole read buffer with
/// zeros. With the default of 128 KiB, it would write eight zeros for each byte that it receives.
pub(crate) fn bulk_config() -> WebSocketConfig {
    WebSocketConfig::default().read_buffer_size(16 * 1024)
}

/// Why a request cannot be upgraded to a WebSocket.
#[derive(Debug, thiserror::Error)]
pub(crate) enum HandshakeError {
    #[error("missing Sec-WebSocket-Key")]
    MissingKey,
    #[error("invalid WebSocket subprotocol")]
    Protocol(#[from] header::InvalidHeaderValue),
}

/// Returns the items of a comma-separated header.
fn header_items(headers: &HeaderMap, name: header::HeaderName) -> impl Iterator<Item = &str> {
    let lines = headers.get_all(name).into_iter().filter_map(|value| value.to_str().ok());
    lines.flat_map(|line| line.split(',')).map(str::trim).filter(|item| !item.is_empty())
}

/// Returns whether a request asks for a WebSocket.
pub(crate) fn is_requested(headers: &HeaderMap) -> bool {
    header_items(headers, header::UPGRADE).any(|item| item.eq_ignore_ascii_case("websocket"))
}

/// Returns the subprotocols that a client offers.
pub(crate) fn offered_protocols(headers: &HeaderMap) -> impl Iterator<Item = &str> {
    header_items(headers, header::SEC_WEBSOCKET_PROTOCOL)
}

/// Builds the response that completes a handshake. An empty `protocol` selects no subprotocol.
pub(crate) fn handshake(
    request: &HeaderMap,
    protocol: &str,
) -> Result<Response<()>, HandshakeError> {
    let key = request.get(header::SEC_WEBSOCKET_KEY).ok_or(HandshakeError::MissingKey)?;

    let mut response = Response::new(());
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;

    let headers = response.headers_mut();
    headers.insert(header::UPGRADE, HeaderValue::from_static("websocket"));
    headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(header::SEC_WEBSOCKET_ACCEPT, derive_accept_key(key.as_bytes()).try_into()?);
    if !protocol.is_empty() {
        headers.insert(header::SEC_WEBSOCKET_PROTOCOL, protocol.try_into()?);
    }
    Ok(response)
}

/// A close frame with the Normal code. client-go treats any other code, or none, as an error.
pub(crate) fn normal_close_frame() -> Message {
    Message::Close(Some(CloseFrame { code: CloseCode::Normal, reason: Default::default() }))
}

/// Sends `messages` on an upgraded connection, until they end or the client leaves. What the client sends
/// is ignored, except for pings and the close.
pub(crate) async fn send_stream(
    connection: impl AsyncRead + AsyncWrite + Unpin,
    messages: impl Stream<Item = Message>,
) {
    let config = WebSocketConfig::default()
        .read_buffer_size(CONTROL_BUFFER_BYTES)
        .write_buffer_size(WRITE_BYTES)
        .max_message_size(Some(IGNORED_MESSAGE_BYTES_MAX))
        .max_frame_size(Some(IGNORED_MESSAGE_BYTES_MAX));
    let socket = WebSocketStream::from_raw_socket(connection, Role::Server, Some(config)).await;
    let (sink, mut source) = socket.split();

    // Reading is also what answers the client's pings and its close.
    let mut reading = pin!(async { while let Some(Ok(_)) = source.next().await {} });

    tokio::select! {
        () = &mut reading => {}
        _ = send_and_close(sink, messages) => {
            timeout(LINGER, reading).await.ok();
        }
    }
}

/// Sends all messages, with pings between them, and then a close frame.
pub(crate) async fn send_and_close<S: Sink<Message> + Unpin>(
    mut sink: S,
    messages: impl Stream<Item = Message>,
) -> Result<(), S::Error> {
    let mut messages = pin!(messages);
    let mut pings = interval_at(Instant::now() + PING_INTERVAL, PING_INTERVAL);
    pings.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);

    let mut needs_flush = false;
    loop {
        // The flush comes last, so that it happens only when no further message is ready.
        let message = tokio::select! {
            biased;
            next = messages.next() => match next {
                Some(message) => message,
                None => return sink.send(normal_close_frame()).await,
            },
            _ = pings.tick() => Message::Ping(Bytes::new()),
            flushed = sink.flush(), if needs_flush => {
                flushed?;
                needs_flush = false;
                continue;
            }
        };

        sink.feed(message).await?;
        needs_flush = true;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::stream;
    use tokio::io::{DuplexStream, duplex};

    async fn connected() -> (WebSocketStream<DuplexStream>, DuplexStream) {
        let (client, server) = duplex(1024);
        (WebSocketStream::from_raw_socket(client, Role::Client, None).await, server)
    }

    #[test]
    fn the_handshake_matches_the_example_of_rfc_6455() {
        let mut request = HeaderMap::new();
        request.insert(header::UPGRADE, HeaderValue::from_static("h2c, WebSocket"));
        assert!(is_requested(&request));
        assert!(matches!(handshake(&request, ""), Err(HandshakeError::MissingKey)));

        let key = HeaderValue::from_static("dGhlIHNhbXBsZSBub25jZQ==");
        request.insert(header::SEC_WEBSOCKET_KEY, key);
        let response = handshake(&request, "chat").unwrap();
        assert_eq!(response.headers()["sec-websocket-accept"], "s3pPLMBiTxaQ9kYGzzhZRbK+xOo=");
        assert_eq!(response.headers()["sec-websocket-protocol"], "chat");
    }

    #[tokio::test(start_paused = true)]
    async fn the_last_message_is_followed_by_a_normal_close() {
        let (client, server) = connected().await;
        let large = Message::binary(vec![7; 100_000]);
        let messages = [Message::text("a"), large.clone()];

        let receiving = client.map(Result::unwrap).take(3).collect::<Vec<_>>();
        let ((), received) = tokio::join!(send_stream(server, stream::iter(messages)), receiving);
        assert_eq!(received, [Message::text("a"), large, normal_close_frame()]);
    }

    #[tokio::test(start_paused = true)]
    async fn an_idle_socket_pings_and_answers_a_ping_and_a_close() {
        let (mut client, server) = connected().await;
        let talking = async {
            client.send(Message::text("ignored")).await.unwrap();
            client.send(Message::Ping("x".into())).await.unwrap();
            assert_eq!(client.next().await.unwrap().unwrap(), Message::Pong("x".into()));
            assert!(client.next().await.unwrap().unwrap().is_ping());

            client.send(normal_close_frame()).await.unwrap();
            assert_eq!(client.next().await.unwrap().unwrap(), normal_close_frame());
        };
        tokio::join!(send_stream(server, stream::pending()), talking);
    }
}
