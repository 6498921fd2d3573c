//! Runs `--floating-address-hook`, which asks a provider to route a floating address to this host.
//!
//! The program runs only while this host owns the address, and once at a time for each address. It is
//! repeated after a success too, at growing intervals: a host that this one never hears may have drawn the
//! address away, or a former owner's request may arrive late.
//!
//! The program inherits no environment variables, and its output is discarded. Either may hold a token.

use std::net::IpAddr;
use std::path::PathBuf;
use std::process::ExitStatus;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use sha2::{Digest as _, Sha256};
use tokio::process::Command;
use tokio::sync::{Notify, Semaphore, watch};

use super::election::Mac;
use crate::stdx::os::program::{self, RunError, SEARCH_PATH};
use crate::stdx::tasks::Tasks;
use crate::stdx::tasks::background_job::{BackgroundJob, JobKind};
use crate::stdx::tasks::backoff::Backoff;
use crate::stdx::tasks::retry::Retry;

const TIME_LIMIT: Duration = Duration::from_secs(30);
const AFTER_FAILURE: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));
const AFTER_SUCCESS: Backoff = Backoff::new(Duration::from_secs(15), Duration::from_secs(300));
/// The shortest pause between two runs of the hook. Providers limit the rate of requests, and on a bad
/// network, hosts can keep competing for an address.
const PAUSE_MIN: Duration = Duration::from_secs(3);
/// A new owner lets another host try after this many failures.
const ATTEMPTS: u32 = 3;
/// How long a failure counts after the address has left. That is long enough for the alert.
const FAILURE_MEMORY: Duration = Duration::from_secs(600);

/// Limits how many hooks run at once. A host can gain hundreds of floating addresses at the same moment.
static RUNNING: Semaphore = Semaphore::const_new(4);

#[derive(Clone)]
pub(crate) struct Hook {
    pub(crate) program: PathBuf,
    pub(crate) node_name: String,
}

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error(transparent)]
    Run(#[from] RunError),
    #[error("it ended with {0}: run it by hand on the address's owner to see its output")]
    Exit(ExitStatus),
}

impl Hook {
    /// Stands for this host in an election in which it has no MAC address.
    pub(super) fn host_id(&self) -> Mac {
        let digest = Sha256::digest(self.node_name.as_bytes());
        std::array::from_fn(|index| digest[index])
    }

    async fn run(&self, address: IpAddr) -> Result<(), Error> {
        let mut command = Command::new(&self.program);
        command.arg(address.to_string()).arg(&self.node_name).current_dir("/");
        command.env_clear().env("PATH", SEARCH_PATH).env("HOME", "/root");

        let _turn = RUNNING.acquire().await;
        let status = program::run(command, String::new(), TIME_LIMIT).await?.status;
        if status.success() { Ok(()) } else { Err(Error::Exit(status)) }
    }
}

/// The provider's route for one address. Dropping it kills the program.
pub(super) struct Route {
    is_owner: watch::Sender<bool>,
    keeper: Arc<Keeper>,
}

impl Route {
    /// Starts the task that runs the hook for `address`. `is_adopted` says that the previous process owned
    /// the address.
    pub(super) fn start(hook: &Hook, address: IpAddr, is_adopted: bool, tasks: &Tasks) -> Self {
        let (is_owner, ownership) = watch::channel(is_adopted);
        let keeper = Arc::new(Keeper {
            hook: hook.clone(),
            address,
            job: BackgroundJob::with_target(JobKind::FLOATING_ADDRESS_HOOK, address),
            doubted: Notify::new(),
            is_unobtainable: AtomicBool::new(false),
        });

        let stop = tasks.stop_token();
        let work = keeper.clone().follow(ownership, is_adopted);
        tasks.spawn_once("floating address hook", async move {
            stop.run_until_cancelled(work).await;
        });
        Self { is_owner, keeper }
    }

    pub(super) fn set_owner(&self, is_owner: bool) {
        self.is_owner.send_if_modified(|old| std::mem::replace(old, is_owner) != is_owner);
    }

    /// Runs the program again soon, because another host may have run its own.
    pub(super) fn doubt(&self) {
        self.keeper.doubted.notify_waiters();
    }

    /// Whether this host has lately tried in vain to get the address routed to it.
    pub(super) fn is_unobtainable(&self) -> bool {
        self.keeper.is_unobtainable.load(Ordering::Relaxed)
    }
}

struct Keeper {
    hook: Hook,
    address: IpAddr,
    job: BackgroundJob,
    doubted: Notify,
    is_unobtainable: AtomicBool,
}

impl Keeper {
    async fn follow(self: Arc<Self>, mut ownership: watch::Receiver<bool>, mut is_adopted: bool) {
        loop {
            let is_owner = *ownership.borrow_and_update();
            tokio::select! {
                biased;
                changed = ownership.changed() => if changed.is_err() { return },
                () = self.keep_routed(is_adopted), if is_owner => {}
                () = self.stand_by(), if !is_owner => {}
            }
            is_adopted = false;
        }
    }

    async fn stand_by(&self) {
        // A wrong path must not stay unnoticed until the owner fails.
        if let Err(error) = tokio::fs::metadata(&self.hook.program).await {
            self.fail(&Error::Run(error.into()));
        }

        tokio::time::sleep(FAILURE_MEMORY).await;
        self.is_unobtainable.store(false, Ordering::Relaxed);
        self.job.clear_failure();
    }

    /// Runs the hook again and again, and never returns. Once the address has been routed here, this host
    /// keeps it even if later runs fail: during an outage of the provider's API, no other host could get it.
    async fn keep_routed(&self, mut was_routed: bool) {
        let mut retry = Retry::new(AFTER_FAILURE);
        let mut repetition = Retry::new(AFTER_SUCCESS);

        loop {
            let doubted = self.doubted.notified();
            if let Err(error) = self.hook.run(self.address).await {
                self.fail(&error);
                let delay = retry.next_delay();
                if !was_routed && retry.failures() >= ATTEMPTS {
                    self.is_unobtainable.store(true, Ordering::Relaxed);
                }
                tokio::time::sleep(delay).await;
                continue;
            }

            was_routed = true;
            retry.reset();
            self.is_unobtainable.store(false, Ordering::Relaxed);
            self.job.succeeded();

            tokio::time::sleep(PAUSE_MIN).await;
            if tokio::time::timeout(repetition.next_delay(), doubted).await.is_ok() {
                repetition.reset();
            }
        }
    }

    fn fail(&self, error: &Error) {
        let Hook { program, node_name } = &self.hook;
        let message = format!("`{} {} {node_name}`: {error}", program.display(), self.address);
        tracing::warn!("--floating-address-hook failed: {message}");
        self.job.failed(message);
    }
}
