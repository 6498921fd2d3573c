//! A process in a container and the streams of this one, over a WebSocket (`v5.channel.k8s.io`).
//!
//! Why apart from exec: attach and cp talk to processes in the same way, only with other ends here.

use anyhow::Context;
use bytes::Bytes;
use futures::{SinkExt, StreamExt};
use http::{Request, Response, StatusCode, header};
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::signal::unix::{SignalKind, signal};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::handshake::client::generate_key;
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;
use tokio_tungstenite::tungstenite::protocol::Role;

use crate::client::http::{escape, failure, object_path};
use crate::ctl::session::Session;
use crate::ctl::streaming::terminal;
use crate::object::status::Status;
use crate::object::{Value, meta};

const PROTOCOL: &str = "v5.channel.k8s.io";
const STDIN: u8 = 0;
const STDOUT: u8 = 1;
const STDERR: u8 = 2;
const RESULT: u8 = 3;
const RESIZE: u8 = 4;
const CLOSE: u8 = 255;
/// Bytes of standard input sent at once.
const INPUT_BYTES: usize = 32 * 1024;
/// Largest refusal that is read, in bytes.
const REFUSAL_BYTES_MAX: usize = 1024 * 1024;

/// A connection to a process.
pub type Socket = WebSocketStream<TokioIo<Upgraded>>;

/// What a process is joined to here.
pub struct Ends {
    /// What it reads, if anything.
    pub input: Option<Box<dyn AsyncRead + Send + Unpin>>,
    /// Where its output goes.
    pub output: Box<dyn AsyncWrite + Send + Unpin>,
    /// Where its errors go.
    pub errors: Box<dyn AsyncWrite + Send + Unpin>,
    /// It has a terminal: ours.
    pub tty: bool,
    /// It has drawn its screen already and is made to do it again, by a change of size.
    pub redraw: bool,
}

impl Ends {
    /// The streams of this process.
    pub fn own(stdin: bool, tty: bool) -> Self {
        Self {
            input: stdin.then(|| Box::new(tokio::io::stdin()) as Box<_>),
            output: Box::new(tokio::io::stdout()),
            errors: Box::new(tokio::io::stderr()),
            tty,
            redraw: false,
        }
    }
}

/// Connects to a container's process (`attach`) or to a new one (`exec` with a command).
pub async fn connect(
    session: &Session,
    pod: &Value,
    container: &str,
    (stdin, tty): (bool, bool),
    command: Option<&[String]>,
) -> anyhow::Result<Socket> {
    let kind = session.kind("pods").await?;
    let verb = if command.is_some() { "exec" } else { "attach" };
    let target = session.target(kind, meta::namespace(pod), meta::name(pod)).sub(verb);
    let mut query = vec![("container", container), ("stdout", "true")];
    query.extend(stdin.then_some(("stdin", "true")));
    query.push(if tty { ("tty", "true") } else { ("stderr", "true") });
    query.extend(command.into_iter().flatten().map(|word| ("command", word.as_str())));
    let query: Vec<String> =
        query.iter().map(|(name, value)| format!("{name}={}", escape(value))).collect();
    open(session, &format!("{}?{}", object_path(&target)?, query.join("&"))).await
}

async fn open(session: &Session, path: &str) -> anyhow::Result<Socket> {
    let key = generate_key();
    let request = Request::builder()
        .uri(path)
        .header(header::CONNECTION, "Upgrade")
        .header(header::UPGRADE, "websocket")
        .header(header::SEC_WEBSOCKET_VERSION, "13")
        .header(header::SEC_WEBSOCKET_KEY, &key)
        .header(header::SEC_WEBSOCKET_PROTOCOL, PROTOCOL)
        .body(Full::<Bytes>::default())?;
    let answer = session.http.send(request).await?;
    let answer = switched(answer).await?;
    let given = |name: header::HeaderName| {
        answer.headers().get(name).and_then(|value| value.to_str().ok()).unwrap_or("").to_owned()
    };
    anyhow::ensure!(
        given(header::SEC_WEBSOCKET_ACCEPT) == derive_accept_key(key.as_bytes())
            && given(header::SEC_WEBSOCKET_PROTOCOL) == PROTOCOL,
        "the server does not speak {PROTOCOL}"
    );
    let upgraded = hyper::upgrade::on(answer).await.context("upgrading the connection")?;
    Ok(WebSocketStream::from_raw_socket(TokioIo::new(upgraded), Role::Client, None).await)
}

/// The answer, when it switches protocols; the refusal in it otherwise.
pub async fn switched(answer: Response<Incoming>) -> anyhow::Result<Response<Incoming>> {
    if answer.status() == StatusCode::SWITCHING_PROTOCOLS {
        return Ok(answer);
    }
    let code = answer.status().as_u16();
    let body = Limited::new(answer.into_body(), REFUSAL_BYTES_MAX).collect().await;
    let body = body.map_err(|error| anyhow::anyhow!(error))?.to_bytes();
    Err(failure(code, &body).into())
}

/// Passes bytes both ways until the server says how the process ended.
pub async fn talk(socket: Socket, ends: Ends) -> anyhow::Result<Status> {
    let Ends { input, output: mut out, errors: mut err, tty, redraw } = ends;
    let (mut sink, mut stream) = socket.split();
    let send = async move {
        let mut open = input.is_some();
        let mut input = input.unwrap_or_else(|| Box::new(tokio::io::empty()));
        let mut resized = signal(SignalKind::window_change())?;
        if tty && redraw {
            sink.send(size(1)).await?;
        }
        if tty {
            sink.send(size(0)).await?;
        }
        let mut buffer = vec![0; INPUT_BYTES];
        loop {
            tokio::select! {
                read = input.read(&mut buffer), if open => {
                    let read = read?;
                    open = read > 0;
                    let message = match open {
                        true => framed(STDIN, &buffer[..read]),
                        false => Message::binary(vec![CLOSE, STDIN]),
                    };
                    sink.send(message).await?;
                }
                _ = resized.recv(), if tty => sink.send(size(0)).await?,
                else => std::future::pending::<()>().await,
            }
        }
    };
    let receive = async {
        while let Some(message) = stream.next().await {
            let data = match message? {
                Message::Binary(data) => data,
                Message::Close(_) => break,
                _ => continue,
            };
            match data.split_first() {
                Some((&STDOUT, bytes)) => {
                    out.write_all(bytes).await?;
                    out.flush().await?;
                }
                Some((&STDERR, bytes)) => {
                    err.write_all(bytes).await?;
                    err.flush().await?;
                }
                Some((&RESULT, bytes)) => return Ok(serde_json::from_slice(bytes)?),
                _ => {}
            }
        }
        anyhow::bail!("the connection ended before the command did")
    };
    tokio::select! {
        result = receive => result,
        // The server may close first and then say why: what is sent no more is no failure yet.
        sent = send => {
            let sent: anyhow::Result<()> = sent;
            sent?;
            anyhow::bail!("the connection ended before the command did")
        }
    }
}

fn framed(channel: u8, bytes: &[u8]) -> Message {
    let mut frame = Vec::with_capacity(bytes.len() + 1);
    frame.push(channel);
    frame.extend_from_slice(bytes);
    Message::binary(frame)
}

/// The terminal's size, made larger by `more`.
fn size(more: u16) -> Message {
    let (width, height) = terminal::size().unwrap_or((80, 24));
    let size = serde_json::json!({"Width": width + more, "Height": height + more}).to_string();
    framed(RESIZE, size.as_bytes())
}

/// The exit code in the server's last word.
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

    #[test]
    fn the_commands_exit_code_is_ours() {
        let status = json!({"status": "Failure", "reason": "NonZeroExitCode", "code": 500,
            "details": {"causes": [{"reason": "ExitCode", "message": "7"}]}});
        assert_eq!(exit_code(&serde_json::from_value(status).unwrap()).unwrap(), 7);
        let success = json!({"status": "Success"});
        assert_eq!(exit_code(&serde_json::from_value(success).unwrap()).unwrap(), 0);
        let failed = json!({"status": "Failure", "reason": "InternalError", "message": "x"});
        assert!(exit_code(&serde_json::from_value(failed).unwrap()).is_err());
    }
}
