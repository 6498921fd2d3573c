//! The client side of the remote command protocol (`v5.channel.k8s.io` over WebSocket), used by `exec`,
//! `attach` and `cp`.

use anyhow::Context;
use bytes::Bytes;
use futures::{FutureExt, SinkExt, Stream, StreamExt};
use http::{Request, Response, StatusCode, header};
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::signal::unix::{SignalKind, signal};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::handshake::client::generate_key;
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;
use tokio_tungstenite::tungstenite::protocol::Role;
use tokio_tungstenite::tungstenite::{self, Message};

use crate::cli::ctl::session::Session;
use crate::cli::ctl::streaming::local::{Input, Output};
use crate::cli::ctl::streaming::terminal;
use crate::client::http::{escape, object_path, status_from_response};
use crate::model::view::pods::Pod;
use crate::object::status::Status;
use crate::object::well_known::channel::{CLOSE, RESIZE, RESULT, STDERR, STDIN, STDOUT};
use crate::stdx::net::websocket::bulk_config;
use crate::stdx::tasks::Tasks;

pub const PROTOCOL: &str = "v5.channel.k8s.io";
/// How many messages that have arrived are joined into one write. Each has up to 32 KiB.
const JOINED_MESSAGES_MAX: usize = 16;
/// Maximum size of an error response body.
const ERROR_BODY_BYTES_MAX: usize = 1024 * 1024;

/// A WebSocket connection to a process in a container.
pub type Socket = WebSocketStream<TokioIo<Upgraded>>;

/// The local streams to connect to the remote process.
pub struct Streams {
    /// The input to forward to the remote process, or `None` if stdin is not forwarded.
    pub stdin: Option<Input>,
    pub stdout: Output,
    pub stderr: Output,
    /// Send the size of the local terminal, initially and on every resize.
    pub tty: bool,
    /// Send an extra resize first, so that a running full-screen program redraws.
    pub redraw: bool,
}

impl Streams {
    /// Returns streams connected to this process's own stdin, stdout and stderr.
    pub fn stdio(stdin: bool, tty: bool) -> Self {
        Self {
            stdin: stdin.then(Input::standard),
            stdout: Output::standard(),
            stderr: Output::writer(tokio::io::stderr()),
            tty,
            redraw: false,
        }
    }
}

/// What the remote process is connected to, besides standard output.
#[derive(Clone, Copy)]
pub struct StreamOptions {
    pub stdin: bool,
    pub tty: bool,
}

impl StreamOptions {
    /// Returns the parameters of a request for these streams.
    pub fn parameters<'a>(
        self,
        container: &'a str,
        command: &'a [String],
    ) -> Vec<(&'static str, &'a str)> {
        let mut query = vec![("container", container), ("stdout", "true")];
        query.extend(self.stdin.then_some(("stdin", "true")));
        query.push(if self.tty { ("tty", "true") } else { ("stderr", "true") });
        query.extend(command.iter().map(|arg| ("command", arg.as_str())));
        query
    }
}

/// Opens an `exec` session if `command` is given, and otherwise an `attach` session.
pub async fn connect(
    session: &Session,
    pod: &Pod,
    container: &str,
    options: StreamOptions,
    command: Option<&[String]>,
) -> anyhow::Result<Socket> {
    let kind = session.kind("pods").await?;
    let verb = if command.is_some() { "exec" } else { "attach" };
    let target = session.target(kind, &pod.metadata.namespace, &pod.metadata.name).sub(verb);

    let query = options.parameters(container, command.unwrap_or_default());
    let query: Vec<String> =
        query.iter().map(|(name, value)| format!("{name}={}", escape(value))).collect();
    let head = Request::builder().uri(format!("{}?{}", object_path(&target)?, query.join("&")));
    open_websocket(session, head, PROTOCOL).await
}

/// Sends a request that offers only this subprotocol, and returns the upgraded connection.
pub async fn open_websocket(
    session: &Session,
    head: http::request::Builder,
    protocol: &str,
) -> anyhow::Result<Socket> {
    let key = generate_key();
    let request = head
        .header(header::CONNECTION, "Upgrade")
        .header(header::UPGRADE, "websocket")
        .header(header::SEC_WEBSOCKET_VERSION, "13")
        .header(header::SEC_WEBSOCKET_KEY, &key)
        .header(header::SEC_WEBSOCKET_PROTOCOL, protocol)
        .body(Full::<Bytes>::default())?;
    let response = session.http.send(request).await?;
    let response = ensure_upgraded(response).await?;

    let header_value = |name: header::HeaderName| {
        response.headers().get(name).and_then(|value| value.to_str().ok()).unwrap_or("").to_owned()
    };
    anyhow::ensure!(
        header_value(header::SEC_WEBSOCKET_ACCEPT) == derive_accept_key(key.as_bytes())
            && header_value(header::SEC_WEBSOCKET_PROTOCOL) == protocol,
        "the server does not support the {protocol} protocol"
    );

    let upgraded = hyper::upgrade::on(response).await.context("upgrading the connection")?;
    Ok(WebSocketStream::from_raw_socket(TokioIo::new(upgraded), Role::Client, Some(bulk_config()))
        .await)
}

/// Returns the response if it is `101 Switching Protocols`, and otherwise the error in its body.
pub async fn ensure_upgraded(response: Response<Incoming>) -> anyhow::Result<Response<Incoming>> {
    if response.status() == StatusCode::SWITCHING_PROTOCOLS {
        return Ok(response);
    }

    let code = response.status().as_u16();
    let body = Limited::new(response.into_body(), ERROR_BODY_BYTES_MAX).collect().await;
    let body = body.map_err(|error| anyhow::anyhow!(error))?.to_bytes();
    Err(status_from_response(code, &body).into())
}

/// Copies data in both directions until the server sends the final status of the process.
pub async fn relay_until_exit(socket: Socket, streams: Streams) -> anyhow::Result<Status> {
    // The main thread hears of the socket only through a worker thread, so each event would wake both.
    // Dropping `status` ends the task.
    let (relaying, status) = relay(socket, streams).remote_handle();
    let tasks = Tasks::new();
    tasks.spawn_once("remote command", relaying);
    status.await
}

async fn relay(
    socket: WebSocketStream<impl AsyncRead + AsyncWrite + Unpin>,
    streams: Streams,
) -> anyhow::Result<Status> {
    let Streams { stdin: input, stdout, stderr, tty, redraw } = streams;
    let (mut sink, stream) = socket.split();

    let send = async move {
        let mut open = input.is_some();
        let mut input = input.unwrap_or_else(|| Input::pipe().0);
        let mut resized = signal(SignalKind::window_change())?;
        if tty && redraw {
            send_or_wait(&mut sink, resize_message(1)).await;
        }
        if tty {
            send_or_wait(&mut sink, resize_message(0)).await;
        }

        loop {
            tokio::select! {
                next = input.next_message(), if open => {
                    let next = next?;
                    open = next.is_some();
                    let message = Message::binary(next.unwrap_or_else(|| vec![CLOSE, STDIN]));
                    send_or_wait(&mut sink, message).await;
                }
                _ = resized.recv(), if tty => send_or_wait(&mut sink, resize_message(0)).await,
                else => std::future::pending::<()>().await,
            }
        }
    };

    tokio::select! {
        result = receive_until_exit(stream, stdout, stderr) => result,
        // The send loop ends only on a local error, not when stdin is exhausted.
        sent = send => {
            let sent: anyhow::Result<()> = sent;
            sent?;
            anyhow::bail!("the connection closed before the command exited")
        }
    }
}

/// Writes the output of the process in the order in which it arrives, and returns the final status.
async fn receive_until_exit(
    messages: impl Stream<Item = tungstenite::Result<Message>> + Unpin,
    mut stdout: Output,
    mut stderr: Output,
) -> anyhow::Result<Status> {
    let mut batches = messages.ready_chunks(JOINED_MESSAGES_MAX);
    let mut output = Vec::new();

    'connection: while let Some(batch) = batches.next().await {
        for message in batch {
            if let Ok(Message::Binary(data)) = &message
                && data.first() == Some(&STDOUT)
            {
                output.push(data.slice(1..));
                continue;
            }

            // Whatever else has arrived, even an error, comes after the output before it.
            stdout.write(std::mem::take(&mut output)).await?;
            let data = match message? {
                Message::Binary(data) => data,
                Message::Close(_) => break 'connection,
                _ => continue,
            };
            match data.first() {
                Some(&STDERR) => stderr.write(vec![data.slice(1..)]).await?,
                Some(&RESULT) => return Ok(serde_json::from_slice(&data[1..])?),
                _ => {}
            }
        }
        stdout.write(std::mem::take(&mut output)).await?;
    }
    anyhow::bail!("the connection closed before the command exited")
}

/// Sends a message, and never returns if that fails. A server closes the connection when the process exits,
/// even if input is left, so the receiving side must still read the rest of the output and the status.
async fn send_or_wait(sink: &mut (impl futures::Sink<Message> + Unpin), message: Message) {
    if sink.send(message).await.is_err() {
        std::future::pending::<()>().await;
    }
}

fn channel_message(channel: u8, bytes: &[u8]) -> Message {
    let mut frame = Vec::with_capacity(bytes.len() + 1);
    frame.push(channel);
    frame.extend_from_slice(bytes);
    Message::binary(frame)
}

/// Returns a resize message with the terminal's width and height, each increased by `extra`.
fn resize_message(extra: u16) -> Message {
    let (width, height) = terminal::size().unwrap_or((80, 24));
    let size = serde_json::json!({"Width": width + extra, "Height": height + extra}).to_string();
    channel_message(RESIZE, size.as_bytes())
}

/// Extracts the remote process's exit code from the Status that ends an exec or attach session.
pub fn exit_code(status: &Status) -> anyhow::Result<i32> {
    if status.status == "Success" {
        return Ok(0);
    }

    let causes = status.details.iter().flat_map(|details| &details.causes);
    let mut codes = causes.filter(|cause| cause.reason == "ExitCode");
    match codes.next().and_then(|cause| cause.message.parse().ok()) {
        Some(code) if status.reason == "NonZeroExitCode" => Ok(code),
        _ => Err(status.clone().into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;
    use tokio::io::AsyncReadExt;

    #[tokio::test]
    async fn the_status_is_read_although_the_server_has_closed_with_input_left() {
        let (near, far) = tokio::io::duplex(1 << 20);
        let mut server = WebSocketStream::from_raw_socket(far, Role::Server, None).await;
        for _ in 0..1000 {
            server.send(channel_message(STDOUT, &[b'x'; 500])).await.unwrap();
        }
        server.send(channel_message(RESULT, br#"{"status":"Success"}"#)).await.unwrap();
        drop(server);
        let (stdout, mut reader) = tokio::io::duplex(100);
        let (input, writer) = Input::pipe();
        writer.send(b"left").await.unwrap();
        let stdin = Some(input);
        let stdout = Output::writer(stdout);
        let stderr = Output::writer(tokio::io::sink());
        let streams = Streams { stdin, stdout, stderr, tty: false, redraw: false };
        let client = WebSocketStream::from_raw_socket(near, Role::Client, None).await;
        let mut output = Vec::new();
        let (status, _) = tokio::join!(relay(client, streams), reader.read_to_end(&mut output));
        assert_eq!((exit_code(&status.unwrap()).unwrap(), output.len()), (0, 500_000));
    }

    #[tokio::test]
    async fn output_that_arrives_together_with_a_failure_is_written() {
        let messages = [(STDOUT, ""), (STDOUT, "a"), (STDERR, "b"), (STDOUT, "c"), (STDOUT, "d")]
            .map(|(channel, text)| Ok(channel_message(channel, text.as_bytes())));
        let messages = messages.into_iter().chain([Err(tungstenite::Error::AlreadyClosed)]);

        let files = [(); 2].map(|()| tempfile::NamedTempFile::new().unwrap());
        let [stdout, stderr] = files.each_ref().map(|file| Output::File(file.reopen().unwrap()));
        assert!(receive_until_exit(futures::stream::iter(messages), stdout, stderr).await.is_err());
        assert_eq!(files.map(|file| std::fs::read_to_string(file).unwrap()), ["acd", "b"]);
    }

    #[test]
    fn exit_code_is_extracted_from_the_status() {
        let status = json!({"status": "Failure", "reason": "NonZeroExitCode", "code": 500,
            "details": {"causes": [{"reason": "ExitCode", "message": "7"}]}});
        assert_eq!(exit_code(&serde_json::from_value(status).unwrap()).unwrap(), 7);
        let success = json!({"status": "Success"});
        assert_eq!(exit_code(&serde_json::from_value(success).unwrap()).unwrap(), 0);
        let failed = json!({"status": "Failure", "reason": "InternalError", "message": "x"});
        assert!(exit_code(&serde_json::from_value(failed).unwrap()).is_err());
    }
}
