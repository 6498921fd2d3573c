//! Signal handling, process limits and systemd notification, shared by servers and agents.

pub(crate) mod exit_code;
pub(crate) mod health;
pub(crate) mod log_output;
mod log_queue;
pub(crate) mod read_ahead;
pub(crate) mod watchdog;

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::stdx::os::systemd;

/// The limit of open files to ask for, as in the kubelet.
const DESCRIPTORS: u64 = 1_000_000;
/// The kubelet's `oom_score_adj`, which is below that of every pod.
const OOM_SCORE: &str = "-999";
/// How often the systemd start timeout is extended during startup. Each extension is three times this
/// interval.
const START_EXTENSION_INTERVAL: Duration = Duration::from_secs(20);

/// Whether systemd has been told that the service is ready or stopping.
static STARTUP_ENDED: AtomicBool = AtomicBool::new(false);

/// Raises the soft limit of open files. The usual 1,024 is less than a master's connections may need.
pub fn raise_descriptor_limit() {
    let limit = getrlimit(Resource::Nofile);
    let wanted = limit.maximum.unwrap_or(DESCRIPTORS).min(DESCRIPTORS);
    if limit.current.is_some_and(|current| current < wanted)
        && let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: Some(wanted), ..limit })
    {
        tracing::warn!(%error, "failed to raise the limit of open files");
    }
}

/// Makes the kernel's OOM killer choose pods before clusterd, unless the administrator has set a score.
pub fn lower_oom_score() {
    const PATH: &str = "/proc/self/oom_score_adj";
    // Without CAP_SYS_RESOURCE, the kubelet takes this score as the lowest that Docker can give a container.
    let may_lower = rustix::thread::capabilities(None)
        .is_ok_and(|sets| sets.effective.contains(rustix::thread::CapabilitySet::SYS_RESOURCE));
    if may_lower
        && std::fs::read_to_string(PATH).is_ok_and(|score| score.trim() == "0")
        && let Err(error) = std::fs::write(PATH, OOM_SCORE)
    {
        tracing::debug!(%error, "failed to lower the OOM score");
    }
}

/// Runs `service`, and extends systemd's start timeout until it is ready: it may wait for a quorum or a
/// master for as long as other machines are down.
pub async fn extend_start_timeout_during<T>(service: impl Future<Output = T>) -> T {
    let mut service = std::pin::pin!(service);
    while systemd::is_supervising() && !STARTUP_ENDED.load(Ordering::Relaxed) {
        let extension = 3 * START_EXTENSION_INTERVAL;
        notify_systemd(&format!("EXTEND_TIMEOUT_USEC={}", extension.as_micros()));
        if let Ok(end) = tokio::time::timeout(START_EXTENSION_INTERVAL, &mut service).await {
            return end;
        }
    }
    service.await
}

/// The signals that start a graceful shutdown: SIGTERM and SIGINT.
pub struct ShutdownSignals {
    terminate: Signal,
    interrupt: Signal,
}

impl ShutdownSignals {
    /// Installs the handlers, which replace the default action of terminating the process.
    pub fn new() -> std::io::Result<Self> {
        let terminate = signal(SignalKind::terminate())?;
        Ok(Self { terminate, interrupt: signal(SignalKind::interrupt())? })
    }

    /// Waits for the next signal.
    pub async fn next(&mut self) {
        tokio::select! {
            _ = self.terminate.recv() => {}
            _ = self.interrupt.recv() => {}
        }
    }
}

/// Sends `state` to systemd, if it supervises this process.
pub fn notify_systemd(state: &str) {
    if state.contains("READY=1") || state.contains("STOPPING=1") {
        STARTUP_ENDED.store(true, Ordering::Relaxed);
    }
    systemd::notify(state);
}
