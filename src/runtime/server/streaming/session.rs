//! A session: a process in a container and a client, joined until one of them ends.
//!
//! Why it knows no protocol: WebSocket messages and SPDY streams differ in framing only, and what
//! must never differ (order, back-pressure, who ends whom) is here once.

use std::io;
use std::pin::Pin;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::StreamExt;
use futures::stream::BoxStream;
use serde_json::{Value, json};
use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio::sync::mpsc;

use crate::runtime::SharedHost;
use crate::runtime::engine::{EngineError, ExecSpec, Output, OutputStream, Session, SharedEngine};
use crate::stdx::backoff::Backoff;

/// How often a terminal's size is set again: the engine answers before the process has begun.
const RESIZE_ATTEMPTS: u32 = 10;
const RESIZE_BACKOFF: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(500));

/// How long output that a client did not wait for may be on its way from the process.
const ON_THE_WAY: Duration = Duration::from_secs(1);

type Input = Pin<Box<dyn AsyncWrite + Send>>;

/// Where bytes for the client go.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Channel {
    /// Standard output, or the terminal.
    Stdout,
    /// Standard error.
    Stderr,
    /// The result.
    Result,
}

/// The way to a client.
#[async_trait]
pub trait Outputs: Send {
    /// Sends bytes; waits while the client is slow.
    async fn send(&mut self, channel: Channel, bytes: Bytes) -> io::Result<()>;
}

/// Columns and rows of a terminal.
pub type Size = (u16, u16);

/// Reads a size as clients send it.
pub fn size(value: &Value) -> Option<Size> {
    let of = |name: &str| value.get(name)?.as_u64().and_then(|number| u16::try_from(number).ok());
    Some((of("Width")?, of("Height")?))
}

/// A client.
pub struct Client {
    /// What it types; ends with the end of its input.
    pub stdin: mpsc::Receiver<Bytes>,
    /// How large its terminal is.
    pub sizes: BoxStream<'static, Size>,
    /// What it gets.
    pub outputs: Box<dyn Outputs>,
    /// The version of its protocol: from 4 on the result is a Status.
    pub version: u8,
}

/// What a session connects.
#[derive(Clone, Copy, Debug, Default)]
pub struct Wiring {
    /// The client sends input.
    pub stdin: bool,
    /// It wants output.
    pub stdout: bool,
    /// It wants errors.
    pub stderr: bool,
    /// It has a terminal.
    pub tty: bool,
}

/// The process to talk to.
#[derive(Clone, Debug)]
pub enum Process {
    /// A new one.
    New {
        /// In this container.
        container: String,
        /// This command.
        command: Vec<String>,
    },
    /// The container's own.
    Own {
        /// The container.
        container: String,
        /// It runs in a terminal, whatever the client thinks.
        tty: bool,
    },
}

/// How a session ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum End {
    /// The process ended with this code.
    Code(i32),
    /// It could not be talked to.
    Failed(String),
}

fn nonzero(code: i32) -> String {
    format!("command terminated with non-zero exit code: exit status {code}")
}

impl End {
    /// The result as a client of this version expects it; `None` for "nothing to say".
    pub fn result(&self, version: u8) -> Option<Vec<u8>> {
        match (version, self) {
            (4.., end) => Some(end.status().to_string().into_bytes()),
            (_, Self::Code(0)) => None,
            (_, Self::Code(code)) => Some(nonzero(*code).into_bytes()),
            (_, Self::Failed(error)) => Some(error.clone().into_bytes()),
        }
    }

    fn status(&self) -> Value {
        match self {
            Self::Code(0) => json!({"metadata": {}, "status": "Success"}),
            Self::Code(code) => json!({
                "metadata": {},
                "status": "Failure",
                "message": nonzero(*code),
                "reason": "NonZeroExitCode",
                "details": {"causes": [{"reason": "ExitCode", "message": code.to_string()}]},
            }),
            Self::Failed(error) => json!({
                "metadata": {},
                "status": "Failure",
                "message": format!("Internal error occurred: {error}"),
                "reason": "InternalError",
                "details": {"causes": [{"message": error}]},
                "code": 500,
            }),
        }
    }
}

/// Joins the process and the client until the process, or its output, ends.
pub async fn run(host: &SharedHost, process: &Process, wiring: Wiring, client: Client) {
    let Client { mut stdin, mut sizes, mut outputs, version } = client;
    let end = match start(host, process, wiring).await {
        Ok(session) => {
            let id = session.id.clone();
            let mut joined = Joined::new(host, process, wiring, session);
            let (output, input) = (&mut joined.output, &mut joined.input);
            let feed = async {
                while let Some(bytes) = stdin.recv().await {
                    // A process that reads no more may still print; what it would get is dropped.
                    if wiring.stdin && input.write_all(&bytes).await.is_ok() {
                        input.flush().await.ok();
                    }
                }
                // A terminal knows no end of input; the engine would take it for the command's end.
                if wiring.stdin && !wiring.tty {
                    input.shutdown().await.ok();
                }
            };
            let resize = async {
                while let Some(size) = sizes.next().await {
                    resize(host, process, &id, size).await;
                }
            };
            let print = print(output, wiring, outputs.as_mut());
            let both = async { tokio::join!(feed, resize, std::future::pending::<()>()) };
            let printed = tokio::select! {
                printed = print => printed,
                _ = both => return,
            };
            match printed {
                // The client is gone.
                Err(None) => return,
                Err(Some(error)) => failed(process, &error),
                Ok(()) => {
                    joined.exec = None;
                    exit(host, process, &id).await
                }
            }
        }
        Err(error) => failed(process, &error),
    };
    if let Some(result) = end.result(version) {
        outputs.send(Channel::Result, result.into()).await.ok();
    }
}

/// The streams of a process. Dropped while a new process runs, which is when its client has gone
/// away, they tell it: a shell would wait for ever for what nobody can type, and a writer for
/// somebody who reads.
struct Joined {
    host: SharedHost,
    exec: Option<String>,
    tty: bool,
    output: OutputStream,
    input: Input,
}

impl Joined {
    fn new(host: &SharedHost, process: &Process, wiring: Wiring, session: Session) -> Self {
        let Session { id, output, input } = session;
        let exec = matches!(process, Process::New { .. }).then_some(id);
        Self { host: host.clone(), exec, tty: wiring.tty, output, input }
    }
}

impl Drop for Joined {
    fn drop(&mut self) {
        let Some(exec) = self.exec.take() else { return };
        let output = std::mem::replace(&mut self.output, futures::stream::empty().boxed());
        let input = std::mem::replace(&mut self.input, Box::pin(tokio::io::sink()));
        let (engine, tty) = (self.host.engine.clone(), self.tty);
        super::spawn(&self.host, "command without a client".to_owned(), async move {
            if let Err(error) = leave(engine, &exec, tty, output, input).await {
                tracing::debug!("command without a client: {error}");
            }
        });
    }
}

/// Ends the streams as the kernel would: the next write after the client has gone fails.
async fn leave(
    engine: SharedEngine,
    exec: &str,
    tty: bool,
    mut output: OutputStream,
    mut input: Input,
) -> Result<(), EngineError> {
    if tty {
        // Before its streams end: the engine then may count the command as over, and lose its pid.
        return engine.exec_unread(exec, tty).await;
    }
    input.shutdown().await.ok();
    let since = tokio::time::Instant::now();
    loop {
        match output.next().await {
            // Written before, and still on its way.
            Some(Ok(_)) if since.elapsed() < ON_THE_WAY => {}
            Some(Ok(_)) => return engine.exec_unread(exec, tty).await,
            _ => return Ok(()),
        }
    }
}

async fn start(
    host: &SharedHost,
    process: &Process,
    wiring: Wiring,
) -> Result<Session, EngineError> {
    match process {
        Process::New { container, command } => {
            let (command, tty) = (command.clone(), wiring.tty);
            host.engine.exec(container, &ExecSpec { command, tty, stdin: wiring.stdin }).await
        }
        Process::Own { container, tty } => host.engine.attach(container, wiring.stdin, *tty).await,
    }
}

fn failed(process: &Process, error: &EngineError) -> End {
    End::Failed(match process {
        Process::New { .. } => format!("error executing command in container: {error}"),
        Process::Own { .. } => format!("error attaching to container: {error}"),
    })
}

/// Passes on what the process prints. `Err(None)` when the client takes no more.
async fn print(
    output: &mut OutputStream,
    wiring: Wiring,
    outputs: &mut dyn Outputs,
) -> Result<(), Option<EngineError>> {
    while let Some(piece) = output.next().await {
        let (wanted, channel, bytes) = match piece.map_err(Some)? {
            Output::Stdout(bytes) => (wiring.stdout, Channel::Stdout, bytes),
            Output::Stderr(bytes) => (wiring.stderr, Channel::Stderr, bytes),
        };
        if wanted {
            outputs.send(channel, bytes).await.map_err(|_| None)?;
        }
    }
    Ok(())
}

async fn exit(host: &SharedHost, process: &Process, id: &str) -> End {
    match process {
        Process::Own { .. } => End::Code(0),
        Process::New { .. } => match host.engine.exec_exit(id).await {
            Ok(code) => End::Code(code),
            Err(error) => failed(process, &error),
        },
    }
}

async fn resize(host: &SharedHost, process: &Process, id: &str, (width, height): Size) {
    for attempt in 1..=RESIZE_ATTEMPTS {
        let done = match process {
            Process::New { .. } => host.engine.exec_resize(id, width, height).await,
            Process::Own { .. } => host.engine.attach_resize(id, width, height).await,
        };
        let Err(error) = done else { return };
        tracing::debug!("a terminal could not be resized: {error}");
        tokio::time::sleep(RESIZE_BACKOFF.delay(attempt)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn results_are_what_each_version_expects() {
        assert_eq!(End::Code(0).result(1), None);
        assert!(End::Code(3).result(1).unwrap().ends_with(b"exit status 3"));
        let status: Value = serde_json::from_slice(&End::Code(3).result(5).unwrap()).unwrap();
        assert_eq!(status["reason"], "NonZeroExitCode");
        assert_eq!(status["details"]["causes"][0], json!({"reason": "ExitCode", "message": "3"}));
        let success = End::Code(0).result(4).unwrap();
        assert_eq!(success, br#"{"metadata":{},"status":"Success"}"#);
    }
}
