//! Connects a client to a process in a container until the process exits or the client disconnects.
//!
//! WebSocket and SPDY differ only in framing, so ordering, backpressure and shutdown are implemented here
//! once for both.

use std::io;
use std::pin::{Pin, pin};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::future::{BoxFuture, maybe_done, try_join};
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt};
use serde_json::{Value, json};
use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::read_ahead::{self, Watched};
use crate::runtime::SharedHost;
use crate::runtime::engine::{EngineError, ExecSpec, Output, OutputStream, Session, SharedEngine};
use crate::stdx::net::relay::DRAIN_TIMEOUT;
use crate::stdx::tasks::backoff::Backoff;
use crate::stdx::tasks::retry::Retry;

/// Maximum number of attempts to resize a TTY; Docker responds before the process has started.
const RESIZE_ATTEMPTS: u32 = 10;
const RESIZE_BACKOFF: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(500));

/// Process output that arrives within this time after the client disconnects is assumed to have been
/// written before the disconnect.
const IN_FLIGHT_WINDOW: Duration = Duration::from_secs(1);

/// How long an exec may take to finish with the last input of a client that has left, before the session
/// ends. Clients wait a few seconds for that end, and then expect to find the command's effects.
const EXIT_GRACE: Duration = Duration::from_secs(2);

type Input = Pin<Box<dyn AsyncWrite + Send>>;

/// An output channel to the client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Channel {
    /// Standard output, or TTY output.
    Stdout,
    /// Standard error.
    Stderr,
    /// The exit status; upstream calls it the error stream.
    Result,
}

/// Sends output to a client, independently of the protocol.
#[async_trait]
pub trait Outputs: Send {
    /// Sends bytes on a channel, waiting if the client applies backpressure.
    async fn send(&mut self, channel: Channel, bytes: Bytes) -> io::Result<()>;

    /// Completes when the client has left. By default, only a failed send shows that.
    fn disconnected(&self) -> BoxFuture<'static, ()> {
        std::future::pending().boxed()
    }
}

/// Columns and rows of a terminal.
pub type Size = (u16, u16);

/// Parses a resize message such as `{"Width":80,"Height":24}`.
pub fn size(value: &Value) -> Option<Size> {
    let of = |name: &str| value.get(name)?.as_u64().and_then(|number| u16::try_from(number).ok());
    Some((of("Width")?, of("Height")?))
}

/// The streams of an exec or attach client.
pub struct Client {
    /// The client's stdin; closed at EOF.
    pub stdin: mpsc::Receiver<Bytes>,
    /// Terminal resize events.
    pub sizes: BoxStream<'static, Size>,
    /// The client's output channels.
    pub outputs: Box<dyn Outputs>,
    /// The remote command protocol version. From version 4, the exit status is sent as a Status object.
    pub version: u8,
}

/// The streams that a client has requested.
#[derive(Clone, Copy, Debug, Default)]
pub struct StreamOptions {
    /// The client sends stdin.
    pub stdin: bool,
    /// The client receives stdout.
    pub stdout: bool,
    /// The client receives stderr.
    pub stderr: bool,
    /// The client requests a TTY.
    pub tty: bool,
}

/// The process that a session connects to.
#[derive(Clone, Debug)]
pub enum Process {
    /// A new process (exec).
    New {
        /// The container id.
        container: String,
        /// The program and its arguments.
        command: Vec<String>,
    },
    /// The container's main process (attach).
    Own {
        /// The container id.
        container: String,
        /// Whether the container has a TTY, regardless of what the client requested.
        tty: bool,
    },
}

/// The outcome of an exec or attach session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SessionOutcome {
    /// The process exited with this code.
    Code(i32),
    /// Starting the process or reading its output failed.
    Failed(String),
}

fn nonzero_exit_message(code: i32) -> String {
    format!("command terminated with non-zero exit code: exit status {code}")
}

impl SessionOutcome {
    /// Encodes the exit status for the error stream in the given protocol version. Returns `None` if
    /// nothing is to be sent.
    pub fn result(&self, version: u8) -> Option<Vec<u8>> {
        match (version, self) {
            (4.., end) => Some(end.to_api_status().to_string().into_bytes()),
            (_, Self::Code(0)) => None,
            (_, Self::Code(code)) => Some(nonzero_exit_message(*code).into_bytes()),
            (_, Self::Failed(error)) => Some(error.clone().into_bytes()),
        }
    }

    fn to_api_status(&self) -> Value {
        match self {
            Self::Code(0) => json!({"metadata": {}, "status": "Success"}),
            Self::Code(code) => json!({
                "metadata": {},
                "status": "Failure",
                "message": nonzero_exit_message(*code),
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

/// Runs a session until the process's output ends, or the client has left and its input is delivered.
pub async fn run(host: &SharedHost, process: &Process, options: StreamOptions, mut client: Client) {
    let started = start(host, process, options).await;
    if let Some(outcome) = relay(host, process, options, started, &mut client).await {
        report(&mut client, &outcome).await;
    }
}

/// Like [`run`], for a process that the caller has started. Returns `None` if the client has left.
pub(super) async fn relay(
    host: &SharedHost,
    process: &Process,
    options: StreamOptions,
    started: Result<Session, EngineError>,
    client: &mut Client,
) -> Option<SessionOutcome> {
    Some(match started {
        Ok(session) => {
            let id = session.id.clone();
            let mut streams = ProcessStreams::new(host, process, options, session);

            let mut sizes = std::mem::replace(&mut client.sizes, futures::stream::empty().boxed());
            let resize = async {
                while let Some(size) = sizes.next().await {
                    resize_terminal(host, process, &id, size).await;
                }
                std::future::pending().await
            };
            let watched = Watched { host, process, id: &id };
            let copied = tokio::select! {
                copied = copy_streams(&mut streams, &watched, options, client) => copied,
                never = resize => never,
            };

            match copied {
                Err(CopyError::ClientDisconnected) => return None,
                Err(CopyError::Engine(error)) => engine_error_outcome(process, &error),
                Ok(()) => {
                    streams.exec = None;
                    wait_for_exit(host, process, &id).await
                }
            }
        }
        Err(error) => engine_error_outcome(process, &error),
    })
}

/// Sends the outcome, which ends the session.
pub(super) async fn report(client: &mut Client, outcome: &SessionOutcome) {
    if let Some(result) = outcome.result(client.version) {
        client.outputs.send(Channel::Result, result.into()).await.ok();
    }
}

/// Copies in both directions until the process's output ends. If the client leaves first, what it has sent
/// still reaches the process.
async fn copy_streams(
    streams: &mut ProcessStreams,
    watched: &Watched<'_>,
    options: StreamOptions,
    client: &mut Client,
) -> Result<(), CopyError> {
    let is_exec = streams.exec.is_some();
    let disconnected = client.outputs.disconnected();
    let send_failed = CancellationToken::new();

    let outputs = client.outputs.as_mut();
    let (sender, queued) = read_ahead::queue();
    let reading_output = watched.pump(&mut streams.output, sender).map(Ok);
    let copying_output =
        try_join(reading_output, copy_output(queued, options, outputs, &send_failed));
    let copying_input = copy_input(&mut client.stdin, options, &mut streams.input);

    let serving_client = async {
        let mut copying_input = pin!(maybe_done(copying_input));
        tokio::select! {
            () = copying_input.as_mut().then(|()| std::future::pending::<()>()) => {}
            () = disconnected => {}
            () = send_failed.cancelled() => {}
        }

        if options.stdin {
            tokio::time::timeout(DRAIN_TIMEOUT, copying_input).await.ok();
        }
        // A terminal is hung up at once, since its shell would never exit.
        if options.stdin && is_exec && !options.tty {
            tokio::time::sleep(EXIT_GRACE).await;
        }
    };

    tokio::select! {
        copied = copying_output => Ok(copied.map(drop)?),
        () = serving_client => Err(CopyError::ClientDisconnected),
    }
}

/// Copies the client's input to the process, and then closes it.
async fn copy_input(stdin: &mut mpsc::Receiver<Bytes>, options: StreamOptions, input: &mut Input) {
    while let Some(bytes) = stdin.recv().await {
        // Discard input after a write error: a process that has closed stdin may still write output.
        if options.stdin && input.write_all(&bytes).await.is_ok() {
            input.flush().await.ok();
        }
    }

    // Do not send EOF to a TTY: Docker would treat it as the end of the command.
    if options.stdin && !options.tty {
        input.shutdown().await.ok();
    }
}

/// The stdio streams of a container process. Dropping them while an exec is running means that the client
/// has disconnected, so the process is signalled. Otherwise it could block forever on stdin or stdout.
struct ProcessStreams {
    host: SharedHost,
    exec: Option<String>,
    tty: bool,
    output: OutputStream,
    input: Input,
}

impl ProcessStreams {
    fn new(host: &SharedHost, process: &Process, options: StreamOptions, session: Session) -> Self {
        let Session { id, output, input } = session;
        let exec = matches!(process, Process::New { .. }).then_some(id);
        Self { host: host.clone(), exec, tty: options.tty, output: output.fuse().boxed(), input }
    }
}

impl Drop for ProcessStreams {
    fn drop(&mut self) {
        let Some(exec) = self.exec.take() else { return };
        let output = std::mem::replace(&mut self.output, futures::stream::empty().boxed());
        let input = std::mem::replace(&mut self.input, Box::pin(tokio::io::sink()));

        let engine = self.host.engine.clone();
        let tty = self.tty;
        super::spawn_session(&self.host, "exec hangup".to_owned(), async move {
            if let Err(error) = signal_disconnected_exec(engine, &exec, tty, output, input).await {
                tracing::debug!(%error, "failed to signal an exec after its client disconnected");
            }
        });
    }
}

/// Signals an exec whose client has disconnected, as the kernel would: SIGHUP with a TTY, otherwise
/// SIGPIPE at its next write.
async fn signal_disconnected_exec(
    engine: SharedEngine,
    exec: &str,
    tty: bool,
    mut output: OutputStream,
    mut input: Input,
) -> Result<(), EngineError> {
    if tty {
        // Signal before closing the streams: Docker may then consider the exec finished and lose its pid.
        return engine.exec_unread(exec, tty).await;
    }

    input.shutdown().await.ok();
    let since = tokio::time::Instant::now();
    loop {
        match output.next().await {
            // Ignore output that the process probably wrote before the client disconnected.
            Some(Ok(_)) if since.elapsed() < IN_FLIGHT_WINDOW => {}
            Some(Ok(_)) => return engine.exec_unread(exec, tty).await,
            _ => return Ok(()),
        }
    }
}

async fn start(
    host: &SharedHost,
    process: &Process,
    options: StreamOptions,
) -> Result<Session, EngineError> {
    match process {
        Process::New { container, command } => {
            let spec = ExecSpec {
                command: command.clone(),
                tty: options.tty,
                stdin: options.stdin,
                ..ExecSpec::default()
            };
            host.engine.exec(container, &spec).await
        }
        Process::Own { container, tty } => host.engine.attach(container, options.stdin, *tty).await,
    }
}

fn engine_error_outcome(process: &Process, error: &EngineError) -> SessionOutcome {
    SessionOutcome::Failed(match process {
        Process::New { .. } => format!("error executing command in container: {error}"),
        Process::Own { .. } => format!("error attaching to container: {error}"),
    })
}

/// Why a process's output could not be copied to the client.
#[derive(Debug, thiserror::Error)]
enum CopyError {
    #[error("the client disconnected")]
    ClientDisconnected,
    #[error(transparent)]
    Engine(#[from] EngineError),
}

/// Copies the process's output to the client. Output that cannot be sent is discarded, because a process
/// that is blocked on its output would not read the rest of its input.
async fn copy_output(
    mut output: OutputStream,
    options: StreamOptions,
    outputs: &mut dyn Outputs,
    send_failed: &CancellationToken,
) -> Result<(), EngineError> {
    while let Some(chunk) = output.next().await {
        let (wanted, channel, bytes) = match chunk? {
            Output::Stdout(bytes) => (options.stdout, Channel::Stdout, bytes),
            Output::Stderr(bytes) => (options.stderr, Channel::Stderr, bytes),
        };
        if wanted && outputs.send(channel, bytes).await.is_err() {
            send_failed.cancel();
        }
    }
    Ok(())
}

async fn wait_for_exit(host: &SharedHost, process: &Process, id: &str) -> SessionOutcome {
    match process {
        Process::Own { .. } => SessionOutcome::Code(0),
        Process::New { .. } => match host.engine.exec_exit(id).await {
            Ok(code) => SessionOutcome::Code(code),
            Err(error) => engine_error_outcome(process, &error),
        },
    }
}

async fn resize_terminal(host: &SharedHost, process: &Process, id: &str, (width, height): Size) {
    let mut retry = Retry::new(RESIZE_BACKOFF);
    while retry.failures() < RESIZE_ATTEMPTS {
        let done = match process {
            Process::New { .. } => host.engine.exec_resize(id, width, height).await,
            Process::Own { .. } => host.engine.attach_resize(id, width, height).await,
        };
        let Err(error) = done else { return };

        tracing::debug!(%error, "failed to resize TTY");
        retry.sleep().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_exit_status_is_encoded_for_each_protocol_version() {
        assert_eq!(SessionOutcome::Code(0).result(1), None);
        assert!(SessionOutcome::Code(3).result(1).unwrap().ends_with(b"exit status 3"));
        let status: Value =
            serde_json::from_slice(&SessionOutcome::Code(3).result(5).unwrap()).unwrap();
        assert_eq!(status["reason"], "NonZeroExitCode");
        assert_eq!(status["details"]["causes"][0], json!({"reason": "ExitCode", "message": "3"}));
        let success = SessionOutcome::Code(0).result(4).unwrap();
        assert_eq!(success, br#"{"metadata":{},"status":"Success"}"#);
    }
}
