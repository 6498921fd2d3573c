//! Runs one restic command, and ends it if it gets nowhere. On its own, restic retries a request for 15
//! minutes.

use std::collections::VecDeque;
use std::io::{self, BufRead, BufReader, Read};
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, SyncSender};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal};
use serde::Deserialize;

use super::error::{Cause, Error, RETRY_SIGN, Result};
use crate::stdx::os::memory::private_bytes;
use crate::volume_worker::limits;
use crate::volume_worker::tree::At;

/// A restore looks at the free space this often.
const TICK: Duration = Duration::from_millis(50);
/// For how long the first command of a job may do nothing. It is short, to find a dead server early.
pub(super) const QUERY_PATIENCE: Duration = Duration::from_secs(60);
/// The time that an interrupted restic gets to remove its lock.
const EXIT_GRACE: Duration = Duration::from_secs(5);
/// With restic's backoff, this many failures of one request take 10 to 30 seconds.
const FAILURES_MAX: usize = 6;
/// Go's runtime reads and writes a little even while the program waits.
const ACTIVITY_BYTES_MIN: u64 = 64 << 10;
/// `restic backup` has saved a snapshot that lacks some files. Other commands use the code for other faults.
const EXIT_UNREAD_FILES: i32 = 3;

const LINES_KEPT: usize = 64;
const LINES_SHOWN: usize = 3;
const LINE_CHARACTERS_MAX: usize = 400;

pub(super) enum Event<'a> {
    /// A line of standard output that is no progress report.
    Line(&'a str),
    /// A line of standard error, which may hold secrets.
    Warning(&'a str),
    /// The bytes of files that are backed up or restored so far.
    Processed(u64),
    /// The bytes that the process has written so far.
    Written(u64),
}

/// An error ends the command.
pub(super) type Observer<'a> = &'a mut dyn FnMut(Event<'_>) -> Result<()>;

enum Line {
    Output(String),
    Error(String),
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(default)]
struct Status {
    message_type: String,
    files_done: u64,
    #[serde(alias = "bytes_restored")]
    bytes_done: u64,
}

/// `secrets` are removed from errors. `patience` is for how long the command may do nothing.
pub(super) fn run(
    command: &mut Command,
    secrets: &[&str],
    patience: Duration,
    observer: Observer<'_>,
) -> Result<()> {
    let is_backup = command.get_args().next().is_some_and(|name| name == "backup");
    let mut process = Process::start(command)?;
    let mut complaints = Complaints { secrets, lines: VecDeque::new() };

    if let Err(error) = process.follow(&mut complaints, patience, is_backup, observer) {
        process.interrupt();
        return Err(error);
    }

    match process.child.wait()? {
        status if status.success() => Ok(()),
        status => Err(complaints.explain_exit(status, is_backup)),
    }
}

/// Like [`run`], and returns what the command prints.
pub(super) fn output(
    command: &mut Command,
    secrets: &[&str],
    patience: Duration,
) -> Result<String> {
    let mut text = String::new();
    run(command, secrets, patience, &mut |event| {
        if let Event::Line(line) = event {
            text.extend([line, "\n"]);
        }
        Ok(())
    })?;
    Ok(text)
}

struct Process {
    child: Child,
    lines: Receiver<Line>,
}

impl Process {
    fn start(command: &mut Command) -> io::Result<Self> {
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let (sender, lines) = mpsc::sync_channel(64);
        let child = command.spawn().at("run", Path::new(command.get_program()))?;

        let mut process = Self { child, lines };
        forward_lines(process.child.stdout.take(), Line::Output, sender.clone())?;
        forward_lines(process.child.stderr.take(), Line::Error, sender)?;
        Ok(process)
    }

    /// Returns at the end of the output.
    fn follow(
        &self,
        complaints: &mut Complaints<'_>,
        patience: Duration,
        is_backup: bool,
        observer: Observer<'_>,
    ) -> Result<()> {
        let mut activity = Activity::new(self.child.id());
        let mut last_tick = Instant::now();
        let memory_limit = limits::memory_bytes()?;

        loop {
            match self.lines.recv_timeout(TICK) {
                Ok(Line::Output(line)) => observer(activity.note_output(&line))?,
                Ok(Line::Error(line)) => {
                    complaints.add(&line)?;
                    observer(Event::Warning(&line))?;
                }
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return Ok(()),
            }

            if last_tick.elapsed() >= TICK {
                last_tick = Instant::now();
                let written = activity.measure();

                // A volume's first backup follows no query, and prints nothing until the repository is open.
                let is_opening = is_backup && activity.printed_bytes == 0;
                let patience = if is_opening { patience.min(QUERY_PATIENCE) } else { patience };
                if activity.has_stalled(patience) {
                    return Err(Error::Stalled(patience));
                }

                // Go maps its heap over a reservation, and the kernel's limit lets one such step pass.
                if private_bytes(self.child.id()).is_some_and(|bytes| bytes > memory_limit) {
                    return Err(Error::OutOfMemory);
                }

                observer(Event::Written(written.unwrap_or(0)))?;
            }
        }
    }

    fn interrupt(self) {
        let _ = rustix::process::kill_process(Pid::from_child(&self.child), Signal::INT);

        let deadline = Instant::now() + EXIT_GRACE;
        while let Some(left) = deadline.checked_duration_since(Instant::now())
            && self.lines.recv_timeout(left).is_ok()
        {}
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // Neither does anything if the process has been waited for.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn forward_lines(
    pipe: Option<impl Read + Send + 'static>,
    kind: fn(String) -> Line,
    sender: SyncSender<Line>,
) -> io::Result<()> {
    let lines = BufReader::new(pipe.ok_or(io::ErrorKind::BrokenPipe)?).split(b'\n');

    std::thread::Builder::new().spawn(move || {
        let mut lines = lines.map_while(io::Result::ok);
        lines.try_for_each(|line| sender.send(kind(String::from_utf8_lossy(&line).into_owned())))
    })?;
    Ok(())
}

/// Tells a slow process from one that waits for a dead server.
struct Activity {
    pid: u32,
    last_seen: Instant,
    status: Status,
    printed_bytes: u64,
    moved_bytes: u64,
    runnable: Duration,
}

impl Activity {
    fn new(pid: u32) -> Self {
        let last_seen = Instant::now();
        Self {
            pid,
            last_seen,
            status: Status::default(),
            printed_bytes: 0,
            moved_bytes: 0,
            runnable: Duration::ZERO,
        }
    }

    /// Deriving the key needs no I/O, and takes long with a low priority on a busy host.
    fn has_stalled(&mut self, patience: Duration) -> bool {
        if self.last_seen.elapsed() <= patience {
            return false;
        }

        let before = std::mem::replace(&mut self.runnable, runnable_time(self.pid));
        self.last_seen = Instant::now();
        self.runnable.saturating_sub(before) < patience / 2
    }

    fn note_output<'a>(&mut self, line: &'a str) -> Event<'a> {
        self.printed_bytes += line.len() as u64 + 1;

        let parsed = serde_json::from_str::<Status>(line).ok();
        let Some(status) = parsed.filter(|it| it.message_type == "status") else {
            return Event::Line(line);
        };

        if status != self.status {
            self.status = status;
            self.last_seen = Instant::now();
        }
        Event::Processed(self.status.bytes_done)
    }

    /// Looks at the kernel's counters, and returns the bytes written.
    fn measure(&mut self) -> Option<u64> {
        let Ok(counters) = std::fs::read_to_string(format!("/proc/{}/io", self.pid)) else {
            // A kernel may have none, and then nothing shows a stall.
            self.last_seen = Instant::now();
            return None;
        };

        let written = counter(&counters, "wchar: ")?.saturating_sub(self.printed_bytes);
        let moved = written + counter(&counters, "rchar: ")?;
        if moved >= self.moved_bytes + ACTIVITY_BYTES_MIN {
            self.moved_bytes = moved;
            self.last_seen = Instant::now();
        }
        Some(written)
    }
}

/// Returns for how long the threads of a process have run or waited for a CPU, if the kernel counts that.
fn runnable_time(pid: u32) -> Duration {
    let mut total = Duration::ZERO;
    for thread in std::fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten() {
        let text = std::fs::read_to_string(thread.path().join("schedstat")).unwrap_or_default();
        let times = text.split(' ').take(2).filter_map(|field| field.parse::<u64>().ok());
        total += Duration::from_nanos(times.sum());
    }

    total
}

fn counter(counters: &str, prefix: &str) -> Option<u64> {
    counters.lines().find_map(|line| line.strip_prefix(prefix))?.parse().ok()
}

/// The last lines of standard error.
struct Complaints<'a> {
    secrets: &'a [&'a str],
    lines: VecDeque<String>,
}

/// An error as `--json` prints it, with the text at either level.
#[derive(Deserialize)]
struct JsonError {
    message: Option<String>,
    error: Option<Box<JsonError>>,
}

impl Complaints<'_> {
    /// Fails if there is no point in letting restic go on.
    fn add(&mut self, line: &str) -> Result<()> {
        if is_out_of_memory(line) {
            return Err(Error::OutOfMemory);
        }

        let is_stack_trace = line.starts_with('\t') || !line.contains([' ', '{']);
        let is_location = self.lines.back().is_some_and(|last| last.ends_with("location?"));
        if is_stack_trace && !is_location {
            return Ok(());
        }

        if self.lines.len() == LINES_KEPT {
            self.lines.pop_front();
        }
        let json = serde_json::from_str::<JsonError>(line).ok();
        let message = json.and_then(|it| it.message.or_else(|| it.error?.message));
        self.lines.push_back(message.unwrap_or_else(|| line.to_owned()));

        let Some((request, reason)) = line.split_once(RETRY_SIGN) else { return Ok(()) };
        if line.starts_with('{') {
            // The words are in the name of a file.
            return Ok(());
        }

        let cause = Cause::of(line);
        let failures = self.lines.iter().filter(|it| it.starts_with(request)).count();
        if failures < FAILURES_MAX && !matches!(cause, Cause::Full | Cause::Overtaken) {
            return Ok(());
        }

        let without_delay = reason.split_once(": ").map_or(reason, |(_, rest)| rest);
        Err(Error::Restic { cause, message: self.quote(&format!("{request}: {without_delay}")) })
    }

    fn explain_exit(mut self, status: ExitStatus, is_backup: bool) -> Error {
        let cause = match status.code() {
            Some(EXIT_UNREAD_FILES) if is_backup => Cause::UnreadFiles,
            _ => Cause::of(&self.lines.make_contiguous().join("\n")),
        };

        if self.lines.is_empty() || status.code().is_none() {
            self.lines.push_back(status.to_string());
        }

        // The first lines have the cause, and the last one has the outcome.
        if self.lines.len() > LINES_SHOWN {
            self.lines.drain(LINES_SHOWN - 1..self.lines.len() - 1);
        }
        let mut shown: Vec<_> = self.lines.iter().map(|line| self.quote(line)).collect();
        shown.dedup();
        Error::Restic { cause, message: shown.join("; ") }
    }

    fn quote(&self, line: &str) -> String {
        let mut line = line.to_owned();
        for secret in self.secrets {
            line = line.replace(secret, "***");
        }

        // A long line has a path in its middle, and the reason at its end.
        let mut characters: Vec<_> = line.replace(char::is_control, " ").trim().chars().collect();
        if characters.len() > LINE_CHARACTERS_MAX {
            let half = LINE_CHARACTERS_MAX / 2;
            characters.splice(half..characters.len() - half, ['…']);
        }
        characters.into_iter().collect()
    }
}

/// Recognizes the first line of a crash of Go's runtime.
fn is_out_of_memory(line: &str) -> bool {
    let signs = ["out of memory", "cannot allocate", "pthread_create failed"];
    (line.starts_with("fatal error: ") || line.starts_with("runtime"))
        && signs.iter().any(|sign| line.contains(sign))
}

#[cfg(test)]
mod tests {
    use super::*;

    const LONG: Duration = Duration::from_secs(60);

    fn run_script(script: &str, patience: Duration) -> Result<()> {
        run(Command::new("sh").args(["-c", script]), &["hunter2"], patience, &mut |_| Ok(()))
    }

    #[test]
    fn only_repeated_failures_of_one_request_end_a_command() {
        let script = "for n in $(seq 20); do
            echo \"Save(<data/$n>) returned error, retrying after 1s: dial tcp: hunter2\" >&2; done";
        run_script(script, LONG).unwrap();

        let error = run_script(&script.replace("$n", "1"), LONG).unwrap_err();
        assert!(error.is(Cause::Unreachable), "{error}");
        assert!(error.to_string().ends_with("(restic: Save(<data/1>): dial tcp: ***)"), "{error}");
    }

    #[test]
    fn a_command_that_does_nothing_is_ended() {
        assert!(matches!(run_script("exec sleep 60", TICK), Err(Error::Stalled(_))));
    }

    #[test]
    fn a_process_that_computes_has_not_stalled() {
        let mut activity = Activity::new(std::process::id());
        let patience = Duration::from_micros(1);
        activity.last_seen -= patience * 2;

        assert_eq!(activity.has_stalled(patience), !Path::new("/proc/self/schedstat").exists());
    }

    #[test]
    fn a_command_that_outgrows_the_memory_limit_is_ended() {
        // dd fills its buffer, and then waits for a reader.
        let block = limits::memory_bytes().unwrap() + (8 << 20);
        let directory = tempfile::tempdir().unwrap();
        let script = format!(
            "cd '{}'; mkfifo full; exec dd if=/dev/zero bs={block} count=1 iflag=fullblock 1<>full",
            directory.path().display()
        );

        assert!(matches!(run_script(&script, LONG), Err(Error::OutOfMemory)));
    }

    #[test]
    fn a_lack_of_memory_names_the_setting() {
        let error = run_script("echo fatal error: runtime: out of memory >&2", LONG).unwrap_err();
        assert!(error.to_string().contains("CLUSTERD_VOLUME_WORKER_MEMORY_MIB"), "{error}");
    }
}
