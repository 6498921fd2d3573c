//! `ctl attach`: the process that a container runs, joined to this terminal.
//!
//! Why keys to leave: ending the session must not need to end the process.

use clap::Args;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};

use crate::ctl::resource::pods;
use crate::ctl::session::Session;
use crate::ctl::streaming::remote_command;
use crate::ctl::streaming::terminal::{self, Raw};
use crate::object::{Value, meta};

/// ctrl-p, ctrl-q: leaves a terminal as it is.
const LEAVE: [u8; 2] = [0x10, 0x11];
/// Bytes of standard input read at once.
const INPUT_BYTES: usize = 4096;

/// Join the process that a container runs
#[derive(Args, Clone, Debug)]
pub struct Attach {
    /// The pod, or a workload whose first running pod is meant, as in deploy/web
    #[arg(value_name = "POD | TYPE/NAME")]
    pod: String,
    /// The container
    #[arg(long, short = 'c', value_name = "NAME", default_value = "", hide_default_value = true)]
    container: String,
    /// Pass standard input on
    #[arg(long, short = 'i')]
    stdin: bool,
    /// Standard input is a terminal
    #[arg(long, short = 't')]
    tty: bool,
    /// Say nothing of our own
    #[arg(long, short = 'q')]
    quiet: bool,
}

impl Attach {
    /// Runs the verb.
    pub async fn run(&self, session: &Session) -> anyhow::Result<i32> {
        let pods = pods::meant(session, &self.pod).await?;
        let pod = &pods[0];
        let phase = meta::text(pod, &["status", "phase"]);
        anyhow::ensure!(
            !["Succeeded", "Failed"].contains(&phase),
            "cannot attach a container in a completed pod; current phase is {phase}"
        );
        let container = pods::container(pod, &self.container)?;
        if self.tty && !has_terminal(pod, &container) && !self.quiet {
            eprintln!("error: Unable to use a TTY - container {container} did not allocate one");
        }
        join(session, pod, &container, self.stdin, self.quiet).await?;
        Ok(0)
    }
}

/// Joins this terminal to the process of a container until it ends or is left.
pub async fn join(
    session: &Session,
    pod: &Value,
    container: &str,
    stdin: bool,
    quiet: bool,
) -> anyhow::Result<()> {
    let has_tty = has_terminal(pod, container);
    // A terminal that only shows what a process prints stays as it is.
    let raw = has_tty && stdin && terminal::is_input();
    if !quiet {
        eprintln!(
            "All commands and output from this session will be recorded in container logs, \
             including credentials and sensitive information passed through the command prompt."
        );
        eprintln!("If you don't see a command prompt, try pressing enter.");
    }
    let socket = remote_command::connect(session, pod, container, (stdin, has_tty), None).await?;
    let mut ends = remote_command::Ends::own(stdin, raw);
    let guard = if raw { Some(Raw::new()?) } else { None };
    let result = if raw {
        let (typed, input) = tokio::io::duplex(INPUT_BYTES);
        ends.input = Some(Box::new(input));
        ends.redraw = true;
        tokio::select! {
            result = remote_command::talk(socket, ends) => Some(result),
            left = pass(typed) => { left?; None }
        }
    } else {
        Some(remote_command::talk(socket, ends).await)
    };
    drop(guard);
    if let Some(status) = result {
        remote_command::exit_code(&status?)?;
    }
    if raw && !quiet {
        println!(
            "Session ended, resume using 'clusterd ctl attach {} -c {container} -i -t' command \
             when the pod is running",
            meta::name(pod)
        );
    }
    Ok(())
}

fn has_terminal(pod: &Value, container: &str) -> bool {
    ["containers", "initContainers", "ephemeralContainers"]
        .iter()
        .filter_map(|list| meta::at(pod, &["spec", list])?.as_array())
        .flatten()
        .any(|one| meta::text(one, &["name"]) == container && one["tty"] == true)
}

/// Passes on what is typed; returns when the keys to leave were.
async fn pass(mut to: DuplexStream) -> anyhow::Result<()> {
    let mut input = tokio::io::stdin();
    let mut buffer = vec![0; INPUT_BYTES];
    let mut first = false;
    loop {
        let read = input.read(&mut buffer).await?;
        if read == 0 {
            to.shutdown().await?;
            std::future::pending::<()>().await;
        }
        let (bytes, left) = without_leave(&buffer[..read], &mut first);
        to.write_all(&bytes).await?;
        if left {
            return Ok(());
        }
    }
}

/// What of `typed` is for the process, and whether the keys to leave are in it. `first` says that
/// the first of them came last and is held back.
fn without_leave(typed: &[u8], first: &mut bool) -> (Vec<u8>, bool) {
    let mut bytes = Vec::with_capacity(typed.len() + 1);
    for &byte in typed {
        if *first && byte == LEAVE[1] {
            return (bytes, true);
        }
        if std::mem::take(first) {
            bytes.push(LEAVE[0]);
        }
        if byte == LEAVE[0] {
            *first = true;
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
    fn only_both_keys_in_a_row_leave() {
        let mut first = false;
        assert_eq!(without_leave(b"a\x10", &mut first), (b"a".to_vec(), false));
        assert_eq!(without_leave(b"b\x10\x10", &mut first), (b"\x10b\x10".to_vec(), false));
        assert_eq!(without_leave(b"\x11c", &mut first), (Vec::new(), true));
    }
}
