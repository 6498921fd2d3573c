//! `ctl attach`: connects the local terminal to a container's main process.
//!
//! A detach key sequence ends the session without stopping the process.

use clap::Args;
use tokio::io::AsyncReadExt;

use crate::cli::ctl::output::notice;
use crate::cli::ctl::resource::pods;
use crate::cli::ctl::session::Session;
use crate::cli::ctl::streaming::local::{Input, InputWriter};
use crate::cli::ctl::streaming::remote_command;
use crate::cli::ctl::streaming::terminal::{self, RawMode};
use crate::model::view::pods::Pod;

/// Ctrl-P, Ctrl-Q: detaches and leaves the process running.
const DETACH_KEYS: [u8; 2] = [0x10, 0x11];
/// Size of the stdin read buffer.
const INPUT_BYTES: usize = 4096;

/// Arguments of `ctl attach`, which `ctl exec` has too.
#[derive(Args, Clone, Debug)]
pub struct Attach {
    /// Pod name, or a workload such as deploy/web (uses its first running pod)
    #[arg(value_name = "POD | TYPE/NAME")]
    pub(super) pod: String,
    /// Container name [default: the pod's default container]
    #[arg(long, short = 'c', value_name = "NAME", default_value = "", hide_default_value = true)]
    pub(super) container: String,
    /// Forward stdin to the container
    #[arg(long, short = 'i')]
    pub(super) stdin: bool,
    /// Treat stdin as a TTY
    #[arg(long, short = 't')]
    pub(super) tty: bool,
    /// Print only the container's output
    #[arg(long, short = 'q')]
    pub(super) quiet: bool,
}

impl Attach {
    pub async fn run(&self, session: &Session) -> anyhow::Result<i32> {
        let pods = pods::resolve_pod_reference(session, &self.pod).await?;
        let pod = &pods[0];
        let phase = &pod.status.phase;
        anyhow::ensure!(
            !pod.is_finished(),
            "cannot attach a container in a completed pod; current phase is {phase}"
        );

        let container = pods::container(pod, &self.container)?;
        if self.tty && !container_has_tty(pod, &container) && !self.quiet {
            notice!("error: Unable to use a TTY - container {container} did not allocate one");
        }

        attach(session, pod, &container, self.stdin, self.quiet).await?;
        Ok(0)
    }
}

/// Attaches to a container until its process exits or the user detaches.
pub async fn attach(
    session: &Session,
    pod: &Pod,
    container: &str,
    stdin: bool,
    quiet: bool,
) -> anyhow::Result<()> {
    let has_tty = container_has_tty(pod, container);
    // Put the local terminal in raw mode only if stdin is forwarded.
    let raw = has_tty && stdin && terminal::stdin_is_terminal();

    if !quiet {
        notice!(
            "All commands and output from this session will be recorded in container logs, \
             including credentials and sensitive information passed through the command prompt."
        );
        notice!("If you don't see a command prompt, try pressing enter.");
    }

    let options = remote_command::StreamOptions { stdin, tty: has_tty };
    let socket = remote_command::connect(session, pod, container, options, None).await?;
    let mut streams = remote_command::Streams::stdio(stdin && !raw, raw);
    let guard = if raw { Some(RawMode::new()?) } else { None };

    let result = if raw {
        let (input, writer) = Input::pipe();
        streams.stdin = Some(input);
        streams.redraw = true;
        tokio::select! {
            result = remote_command::relay_until_exit(socket, streams) => Some(result),
            detached = forward_stdin(writer) => { detached?; None }
        }
    } else {
        Some(remote_command::relay_until_exit(socket, streams).await)
    };
    drop(guard);

    if let Some(status) = result {
        remote_command::exit_code(&status?)?;
    }
    if raw && !quiet {
        crate::cli::ctl::output::print(&format!(
            "Session ended, resume using 'clusterd ctl attach {} -c {container} -i -t' command \
             when the pod is running\n",
            pod.metadata.name
        ))?;
    }
    Ok(())
}

fn container_has_tty(pod: &Pod, name: &str) -> bool {
    let lists = [&pod.spec.containers, &pod.spec.init_containers, &pod.spec.ephemeral_containers];
    lists.into_iter().flatten().any(|container| container.name == name && container.tty)
}

/// Forwards stdin until the detach sequence is typed.
async fn forward_stdin(writer: InputWriter) -> anyhow::Result<()> {
    let mut input = tokio::io::stdin();
    let mut buffer = vec![0; INPUT_BYTES];
    let mut escape_pending = false;
    loop {
        let read = input.read(&mut buffer).await?;
        if read == 0 {
            drop(writer);
            return std::future::pending().await;
        }

        let (bytes, detached) = strip_detach_keys(&buffer[..read], &mut escape_pending);
        if !bytes.is_empty() {
            // This fails only when the session has ended, which reports its own result.
            writer.send(&bytes).await.ok();
        }
        if detached {
            return Ok(());
        }
    }
}

/// Returns the bytes to forward and whether `input` completes the detach sequence. `escape_pending` is
/// set while the first key of the sequence is being held back.
fn strip_detach_keys(input: &[u8], escape_pending: &mut bool) -> (Vec<u8>, bool) {
    let mut bytes = Vec::with_capacity(input.len() + 1);
    for &byte in input {
        if *escape_pending && byte == DETACH_KEYS[1] {
            return (bytes, true);
        }

        if std::mem::take(escape_pending) {
            bytes.push(DETACH_KEYS[0]);
        }
        if byte == DETACH_KEYS[0] {
            *escape_pending = true;
        } else {
            bytes.push(byte);
        }
    }
    (bytes, false)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detaches_only_on_both_keys_in_sequence() {
        let mut escape_pending = false;
        assert_eq!(strip_detach_keys(b"a\x10", &mut escape_pending), (b"a".to_vec(), false));
        assert_eq!(
            strip_detach_keys(b"b\x10\x10", &mut escape_pending),
            (b"\x10b\x10".to_vec(), false)
        );
        assert_eq!(strip_detach_keys(b"\x11c", &mut escape_pending), (Vec::new(), true));
    }
}
