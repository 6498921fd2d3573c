//! Network namespaces for simulated hosts and pods.
//!
//! Each namespace is anonymous and kept alive by a thread, so a failed test leaves nothing behind.

use std::io;
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::sync::mpsc;
use std::thread::JoinHandle;

use rustix::thread::{LinkNameSpaceType, UnshareFlags, move_into_link_name_space};

use crate::support::process::test_command;
use crate::support::{installed, require, skipped};

type Job = Box<dyn FnOnce() + Send>;

/// A network namespace with a worker thread that runs closures in it.
pub struct Namespace {
    jobs: Option<mpsc::Sender<Job>>,
    thread: Option<JoinHandle<()>>,
    /// The namespace's path, `/proc/PID/task/TID/ns/net`.
    pub path: PathBuf,
}

impl Namespace {
    /// Creates a namespace. Skips the test and returns `None` without the needed privileges.
    pub fn new() -> Option<Self> {
        has_tools().then(|| require("network namespaces", Self::spawn(unshare)))?
    }

    /// Enters the network namespace of a running process.
    pub fn of_process(pid: &str) -> Self {
        let path = format!("/proc/{pid}/ns/net");
        let file = std::fs::File::open(&path).unwrap_or_else(|error| panic!("{path}: {error}"));
        let network = Some(LinkNameSpaceType::Network);
        Self::spawn(move || move_into_link_name_space(file.as_fd(), network)).unwrap()
    }

    /// Spawns the worker thread, which calls `enter` first.
    fn spawn(enter: impl FnOnce() -> rustix::io::Result<()> + Send + 'static) -> io::Result<Self> {
        let (jobs, job_queue) = mpsc::channel::<Job>();
        let (sender, receiver) = mpsc::channel();
        let thread = std::thread::spawn(move || {
            let entered = enter();
            let id = rustix::thread::gettid().as_raw_nonzero();
            sender.send(entered.map(|()| id)).unwrap();
            while let Ok(job) = job_queue.recv() {
                job();
            }
        });
        let id = receiver.recv().unwrap()?;
        let path = format!("/proc/{}/task/{id}/ns/net", std::process::id()).into();
        Ok(Self { jobs: Some(jobs), thread: Some(thread), path })
    }

    /// Returns the ID by which `ip link ... netns` finds the namespace.
    pub fn thread_id(&self) -> String {
        self.path.iter().nth(4).unwrap().to_str().unwrap().to_owned()
    }

    /// Runs a [`command`] in the namespace.
    pub fn command(&self, line: &str) -> String {
        let line = line.to_owned();
        self.run(move || command(&line))
    }

    /// Writes a file below `/proc/sys/net`.
    pub fn set_sysctl(&self, name: &str, value: u8) {
        let path = format!("/proc/sys/net/{name}");
        self.run(move || std::fs::write(path, value.to_string()).unwrap());
    }

    /// Reads a file below `/proc/sys/net`.
    pub fn sysctl(&self, name: &str) -> u8 {
        let path = format!("/proc/sys/net/{name}");
        self.run(move || std::fs::read_to_string(path).unwrap().trim().parse().unwrap())
    }

    /// Starts `work` in the namespace without waiting for it.
    pub fn start<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> Work<T> {
        let (sender, receiver) = mpsc::channel();
        let job = move || {
            let outcome = std::panic::catch_unwind(std::panic::AssertUnwindSafe(work));
            let _ = sender.send(outcome);
        };
        self.jobs.as_ref().unwrap().send(Box::new(job)).unwrap();
        Work { receiver }
    }

    /// Runs `work` in the namespace and returns its result.
    pub fn run<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        self.start(work).join()
    }
}

impl Drop for Namespace {
    fn drop(&mut self) {
        self.jobs.take();
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// A handle to a closure running in a namespace.
pub struct Work<T> {
    receiver: mpsc::Receiver<std::thread::Result<T>>,
}

impl<T> Work<T> {
    /// Waits for the result, propagating a panic.
    pub fn join(self) -> T {
        match self.receiver.recv().unwrap() {
            Ok(value) => value,
            Err(panic) => std::panic::resume_unwind(panic),
        }
    }
}

fn has_tools() -> bool {
    ["ip", "nft", "iptables"].into_iter().all(installed)
}

#[allow(deprecated)] // safe here: no file descriptors or memory are unshared
fn unshare() -> rustix::io::Result<()> {
    rustix::thread::unshare(UnshareFlags::NEWNET)
}

/// Moves the test's thread to a new namespace with only loopback, or reports a skip. Later threads and
/// processes inherit it. Other tests do not, because each test has a new thread.
pub fn enter_new_namespace() -> Option<()> {
    if !has_tools() {
        return None;
    }

    require("network namespaces", unshare())?;
    command("ip link set lo up");
    Some(())
}

/// Returns whether the kernel has IPv6. Skips the test if not.
pub fn has_ipv6() -> bool {
    let has_ipv6 = std::path::Path::new("/proc/sys/net/ipv6").exists();
    if !has_ipv6 {
        skipped("this kernel has no IPv6");
    }
    has_ipv6
}

/// Runs a command, asserts success and returns its stdout.
pub fn command(line: &str) -> String {
    let mut words = line.split_whitespace();
    let output = test_command(words.next().unwrap()).args(words).output().unwrap();
    assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}
