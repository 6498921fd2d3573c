//! The files by which the running process is found: its id, and the socket that takes reload requests.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::Duration;

use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType};
use tokio::net::UnixListener;

use super::channel::{Channel, Message};
use crate::cluster::membership::self_reload::PID_FILE;
use crate::stdx::net::sockets;
use crate::stdx::tasks::retry::Retry;

const SOCKET_FILE: &str = "reload.sock";
const BACKLOG: i32 = 16;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
const ACCEPT_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Writes this process's id, once it has locked the data directory. In a reload, the takeover does.
pub(crate) fn record_process(data_dir: &Path) {
    if sockets::are_shared_with_predecessor() {
        return;
    }

    // Not synced, because the id means nothing after a power cut.
    let path = data_dir.join(PID_FILE);
    let temporary = path.with_extension("pid.new");
    let written = fs::write(&temporary, format!("{}\n", std::process::id()));
    if let Err(error) = written.and_then(|()| fs::rename(&temporary, &path)) {
        tracing::warn!(path = %path.display(), %error, "failed to write the process id");
        // No id is better than that of another process.
        let _ = fs::remove_file(&temporary);
        let _ = fs::remove_file(&path);
    }
}

/// Removes the file with the process id, unless it names another process.
pub(super) fn forget_process(data_dir: &Path) {
    let path = data_dir.join(PID_FILE);
    if fs::read_to_string(&path).is_ok_and(|id| id.trim().parse() == Ok(std::process::id())) {
        let _ = fs::remove_file(path);
    }
}

/// The socket for reload requests. If it could not be created, no request ever arrives.
#[derive(Default)]
pub(super) struct ControlSocket(Option<UnixListener>);

impl ControlSocket {
    pub(super) fn open(data_dir: &Path) -> Self {
        let warn = |error: &io::Error| {
            let path = data_dir.join(SOCKET_FILE);
            tracing::warn!(path = %path.display(), %error, "cannot listen, so `clusterd reload` will not work");
        };
        Self(listen(data_dir).inspect_err(warn).ok())
    }

    /// Closes the socket and removes its file.
    pub(super) fn remove(&mut self, data_dir: &Path) {
        if self.0.take().is_some() {
            let _ = fs::remove_file(data_dir.join(SOCKET_FILE));
        }
    }

    /// Waits for a request from root or from this process's user.
    pub(super) async fn next_request(&self) -> Request {
        let Some(listener) = &self.0 else { return std::future::pending().await };
        let mut retry = Retry::every(ACCEPT_RETRY_DELAY);

        loop {
            let Ok((stream, _)) = listener.accept().await else {
                retry.sleep().await;
                continue;
            };

            let allowed = [0, rustix::process::geteuid().as_raw()];
            if !stream.peer_cred().is_ok_and(|peer| allowed.contains(&peer.uid())) {
                continue;
            }

            let client = Channel::from(stream);
            if let Ok(Ok(received)) = tokio::time::timeout(REQUEST_TIMEOUT, client.receive()).await
                && matches!(received.message, Message::Reload)
            {
                return Request(client);
            }
        }
    }

    /// Runs `work`, and refuses the requests that arrive meanwhile.
    pub(super) async fn refuse_during<T>(&self, work: impl Future<Output = T>) -> T {
        let refuse = async {
            loop {
                self.next_request().await.fail("another reload is in progress".to_owned()).await;
            }
        };
        tokio::select! {
            end = work => end,
            never = refuse => never,
        }
    }
}

/// A `clusterd reload` that waits for its answer. The reload goes on if it has left.
pub(super) struct Request(Channel);

impl Request {
    pub(super) async fn succeed(self, pid: u32, version: String) {
        let _ = self.0.send(&Message::Reloaded { pid, version }).await;
    }

    pub(super) async fn fail(self, reason: String) {
        let _ = self.0.send(&Message::Failed { reason }).await;
    }
}

/// Connects to the process that runs on `data_dir`.
pub(super) fn connect(data_dir: &Path) -> io::Result<Channel> {
    let directory = File::open(data_dir)?;
    let socket = new_socket()?;
    rustix::net::connect(&socket, &address_in(&directory)?)?;
    Channel::new(socket)
}

fn listen(data_dir: &Path) -> io::Result<UnixListener> {
    let path = data_dir.join(SOCKET_FILE);
    if let Err(error) = fs::remove_file(&path)
        && error.kind() != io::ErrorKind::NotFound
    {
        return Err(error);
    }

    let directory = File::open(data_dir)?;
    let socket = new_socket()?;
    rustix::net::bind(&socket, &address_in(&directory)?)?;
    fs::set_permissions(&path, Permissions::from_mode(0o600))?;
    rustix::net::listen(&socket, BACKLOG)?;
    UnixListener::from_std(socket.into())
}

fn new_socket() -> io::Result<OwnedFd> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    Ok(rustix::net::socket_with(AddressFamily::UNIX, SocketType::SEQPACKET, flags, None)?)
}

/// Names the socket by a descriptor of its directory, because an address has at most 108 bytes.
fn address_in(directory: &File) -> io::Result<SocketAddrUnix> {
    Ok(SocketAddrUnix::new(format!("/proc/self/fd/{}/{SOCKET_FILE}", directory.as_raw_fd()))?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_second_request_is_refused_also_in_a_directory_with_a_long_path() {
        let root = tempfile::tempdir().unwrap();
        let data_dir = root.path().join("d".repeat(200));
        fs::create_dir(&data_dir).unwrap();
        let mut control = ControlSocket::open(&data_dir);

        let client = connect(&data_dir).unwrap();
        client.send(&Message::Reload).await.unwrap();
        let answer = control.refuse_during(client.receive()).await.unwrap().message;
        assert!(matches!(answer, Message::Failed { reason } if reason.contains("in progress")));

        control.remove(&data_dir);
        assert_eq!(fs::read_dir(&data_dir).unwrap().count(), 0);
    }
}
