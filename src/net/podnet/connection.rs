//! A blocking wrapper around `rtnetlink`, driven by a private single-threaded runtime.
//!
//! A netlink socket belongs to the network namespace of the thread that opened it, and callers are
//! blocking threads that may have entered a pod's namespace. The runtime runs only on the caller's
//! thread, and its file descriptors are closed with their owner.

use std::future::Future;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use futures::StreamExt as _;
use futures::channel::mpsc::UnboundedReceiver;
use netlink_packet_core::{
    ErrorMessage, NLM_F_DUMP, NLM_F_DUMP_INTR, NLM_F_REQUEST, NetlinkMessage, NetlinkPayload,
};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_sys::{AsyncSocket as _, SocketAddr};
use rtnetlink::{Handle, MulticastGroup};
use tokio::runtime::{Builder, Runtime};

use crate::net::netlink::{DUMP_ATTEMPTS_MAX, Error, HEADER, Result, prepare};
use crate::stdx::tasks::Tasks;

/// A stream of rtnetlink notifications.
pub type NotificationStream = UnboundedReceiver<(NetlinkMessage<RouteNetlinkMessage>, SocketAddr)>;
type Driver = rtnetlink::proto::Connection<RouteNetlinkMessage>;

/// An rtnetlink connection in the network namespace of the thread that opened it. Its methods block and
/// must not be called from an async task.
pub struct Connection {
    handle: Handle,
    /// Set when the task that drives the netlink socket has exited, after which requests get no response.
    ended: Arc<AtomicBool>,
    changes: AtomicUsize,
    runtime: Runtime,
}

impl Connection {
    /// Opens a socket in this thread's network namespace.
    pub fn open() -> Result<Self> {
        let runtime = new_tokio_runtime()?;

        let entered = runtime.enter();
        let (mut driver, handle, _) = rtnetlink::new_connection()?;
        // Receive `NLMSG_DONE` too: it may carry `NLM_F_DUMP_INTR`, which marks a dump as interrupted.
        driver.set_forward_done(true);
        let ended = spawn_driver(driver)?;
        drop(entered);

        Ok(Self { handle, ended, changes: AtomicUsize::new(0), runtime })
    }

    /// Returns the `rtnetlink` handle for building requests.
    pub fn handle(&self) -> &Handle {
        &self.handle
    }

    /// Returns how many requests of [`Self::run`] the kernel has accepted.
    pub(super) fn changes(&self) -> usize {
        self.changes.load(Ordering::Relaxed)
    }

    /// Sends a request and waits for its acknowledgement.
    pub fn run(
        &self,
        operation: &str,
        request: impl Future<Output = std::result::Result<(), rtnetlink::Error>>,
    ) -> Result<()> {
        match self.runtime.block_on(request) {
            // `rtnetlink` reports success if the connection closes before a response arrives.
            Ok(()) if self.ended.load(Ordering::Acquire) => Err(connection_closed_error(operation)),
            Ok(()) => {
                self.changes.fetch_add(1, Ordering::Relaxed);
                Ok(())
            }
            Err(rtnetlink::Error::NetlinkError(error)) => Err(kernel_error(operation, &error)),
            Err(other) => Err(io::Error::other(format!("{operation}: {other}")).into()),
        }
    }

    /// Dumps a kernel table. Restarts the dump if a concurrent change interrupts it, which the list
    /// functions of `rtnetlink` do not detect.
    pub fn dump(
        &self,
        operation: &str,
        request: &RouteNetlinkMessage,
    ) -> Result<Vec<RouteNetlinkMessage>> {
        for _ in 0..DUMP_ATTEMPTS_MAX {
            if let Some(found) =
                self.runtime.block_on(self.dump_once(operation, request.clone()))?
            {
                return Ok(found);
            }
        }
        Err(Error::Unsteady(operation.to_owned()))
    }

    async fn dump_once(
        &self,
        operation: &str,
        request: RouteNetlinkMessage,
    ) -> Result<Option<Vec<RouteNetlinkMessage>>> {
        let mut request = NetlinkMessage::from(request);
        request.header.flags = NLM_F_REQUEST | NLM_F_DUMP;
        let mut responses =
            self.handle.clone().request(request).map_err(|_| connection_closed_error(operation))?;

        let mut found = Vec::new();
        let mut consistent = true;
        while let Some(response) = responses.next().await {
            consistent &= response.header.flags & NLM_F_DUMP_INTR == 0;
            match response.payload {
                NetlinkPayload::InnerMessage(entry) => found.push(entry),
                NetlinkPayload::Error(error) => return Err(kernel_error(operation, &error)),
                NetlinkPayload::Done(end) if end.code < 0 => {
                    return Err(Error::refused(operation, end.code, &[]));
                }
                NetlinkPayload::Done(_) => return Ok(consistent.then_some(found)),
                _ => {}
            }
        }

        Err(connection_closed_error(operation))
    }
}

/// A blocking subscription to rtnetlink notifications in the namespace of the thread that opened it.
pub struct Listener {
    notifications: NotificationStream,
    runtime: Runtime,
}

impl Listener {
    /// Joins the multicast group.
    pub fn open(group: MulticastGroup) -> Result<Self> {
        let runtime = new_tokio_runtime()?;

        let entered = runtime.enter();
        let (driver, _, notifications) = rtnetlink::new_multicast_connection(&[group])?;
        spawn_driver(driver)?;
        drop(entered);

        Ok(Self { notifications, runtime })
    }

    /// Receives notifications until `done` returns true. Returns `false` if none arrives within
    /// `timeout`.
    pub fn wait(
        &mut self,
        timeout: Duration,
        mut done: impl FnMut(RouteNetlinkMessage) -> bool,
    ) -> Result<bool> {
        let Self { notifications, runtime } = self;
        runtime.block_on(async {
            loop {
                let Ok(next) = tokio::time::timeout(timeout, notifications.next()).await else {
                    return Ok(false);
                };
                match next.map(|(message, _)| message.payload) {
                    Some(NetlinkPayload::InnerMessage(message)) => {
                        if done(message) {
                            return Ok(true);
                        }
                    }
                    Some(NetlinkPayload::Overrun(_)) => {
                        return Err(io::Error::from_raw_os_error(libc::ENOBUFS).into());
                    }
                    Some(_) => {}
                    None => return Err(connection_closed_error("receive netlink notifications")),
                }
            }
        })
    }
}

/// Subscribes to rtnetlink multicast groups from async code. The stream ends when the task group `tasks`
/// is stopped.
pub fn listen(groups: &[MulticastGroup], tasks: &Tasks) -> Result<NotificationStream> {
    let (mut driver, _, notifications) = rtnetlink::new_multicast_connection(groups)?;
    prepare(driver.socket_mut().socket_mut())?;

    let stop = tasks.stop_token();
    tasks.spawn_once("rtnetlink monitor", async move {
        tokio::select! {
            () = driver => {}
            () = stop.cancelled() => {}
        }
    });

    Ok(notifications)
}

fn new_tokio_runtime() -> Result<Runtime> {
    Ok(Builder::new_current_thread().enable_io().enable_time().build()?)
}

/// Spawns the netlink connection's I/O task on the current Tokio runtime. The returned flag is set when
/// that task exits.
fn spawn_driver(mut driver: Driver) -> Result<Arc<AtomicBool>> {
    prepare(driver.socket_mut().socket_mut())?;

    let ended = Arc::new(AtomicBool::new(false));
    let flag = ended.clone();
    Tasks::new().spawn_once("rtnetlink", async move {
        driver.await;
        flag.store(true, Ordering::Release);
    });
    Ok(ended)
}

fn kernel_error(operation: &str, error: &ErrorMessage) -> Error {
    Error::refused(operation, error.raw_code(), error.header.get(HEADER..).unwrap_or(&[]))
}

fn connection_closed_error(operation: &str) -> Error {
    io::Error::new(io::ErrorKind::BrokenPipe, format!("{operation}: connection closed")).into()
}

/// Runs `work` on a new thread in the caller's network namespace. A connection blocks on its own runtime,
/// which is not allowed on a thread that drives async tasks.
pub(in crate::net) fn on_new_thread<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    std::thread::scope(|scope| match scope.spawn(work).join() {
        Ok(result) => result,
        Err(panic) => std::panic::resume_unwind(panic),
    })
}
