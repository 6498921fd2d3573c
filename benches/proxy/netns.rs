//! A network namespace kept alive by a worker thread, and a helper to run commands.

use std::io::Write as _;
use std::process::{Command, Stdio};
use std::sync::mpsc;

use anyhow::Context as _;
use rustix::thread::UnshareFlags;

type Job = Box<dyn FnOnce() + Send>;

/// A network namespace with a worker thread that runs closures in it.
pub struct Netns {
    jobs: mpsc::Sender<Job>,
}

impl Netns {
    /// Creates an isolated namespace.
    pub fn new() -> anyhow::Result<Self> {
        let (jobs, job_queue) = mpsc::channel::<Job>();
        let (sender, receiver) = mpsc::channel();
        std::thread::spawn(move || {
            #[allow(deprecated)] // safe here: no file descriptors or memory are unshared
            let result = rustix::thread::unshare(UnshareFlags::NEWNET);
            let _ = sender.send(result);
            job_queue.into_iter().for_each(|job| job());
        });
        receiver.recv()?.context("failed to create a network namespace (are you root?)")?;
        Ok(Self { jobs })
    }

    /// Runs `work` in the namespace and returns its result.
    pub fn run<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        let (sender, receiver) = mpsc::channel();
        let job = Box::new(move || sender.send(work()).expect("send the result"));
        self.jobs.send(job).expect("send the job");
        receiver.recv().expect("the job panicked")
    }
}

/// Runs a program with `input` on stdin and asserts success.
pub fn command(program: &str, arguments: &[&str], input: &str) {
    let mut child = Command::new(program)
        .args(arguments)
        .stdin(Stdio::piped())
        .spawn()
        .unwrap_or_else(|error| panic!("{program}: {error}"));
    let mut stdin = child.stdin.take().expect("a pipe");
    stdin.write_all(input.as_bytes()).expect("write");
    drop(stdin);
    assert!(child.wait().expect("wait").success(), "{program} {arguments:?}");
}
