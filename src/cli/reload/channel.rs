//! The messages between the processes of a reload: JSON, each in one packet with at most one descriptor.
//!
//! The two ends may be of different releases. An incompatible change needs a new [`VERSION`].

use std::io;
use std::os::fd::{AsFd, AsRawFd as _, BorrowedFd, OwnedFd};
use std::path::PathBuf;

use rustix::net::{AddressFamily, RecvFlags, SocketFlags, SocketType};
use serde::{Deserialize, Serialize};
use tokio::io::Interest;
use tokio::net::UnixStream;

use crate::config::merge::SavedSettings;
use crate::stdx::net::sockets::Purpose;
use crate::stdx::os::descriptors::{self, Packet};

pub(super) const VERSION: u32 = 1;
/// The variable that names a new process's end of its channel, as `DESCRIPTOR:INODE`.
pub(super) const VARIABLE: &str = "CLUSTERD_RELOAD_CHANNEL";

#[derive(Debug, Deserialize, Serialize)]
#[serde(tag = "type", rename_all = "camelCase")]
pub(super) enum Message {
    /// From `clusterd reload`.
    Reload,
    /// To `clusterd reload`.
    Reloaded { pid: u32, version: String },
    /// To `clusterd reload`, or from a new process to the old one.
    Failed { reason: String },
    /// To a new process, with a listening socket.
    Socket { purpose: Purpose },
    /// To a new process, after the sockets. With `settings`, it ignores its configuration.
    Start { executable: PathBuf, settings: Option<SavedSettings> },
    /// From a new process.
    Ready,
    /// To a ready process, with the channel to a process that still drains.
    Draining,
    /// To a ready process, with the channel to the keeper.
    Keeper,
    /// To a ready process, last.
    TakeOver,
    /// From a process that has taken over.
    TookOver,
    /// From the keeper, which has received a signal.
    Stop,
    /// To the keeper.
    Exit { code: i32 },
    /// A message of a later release.
    #[serde(other)]
    Unknown,
}

pub(super) struct Received {
    pub message: Message,
    pub descriptor: Option<OwnedFd>,
}

impl Received {
    /// Fails with `UnexpectedEof` if the other process has closed the channel.
    pub(super) fn parse(packet: Packet) -> io::Result<Self> {
        if packet.bytes.is_empty() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        Ok(Self { message: serde_json::from_slice(&packet.bytes)?, descriptor: packet.descriptor })
    }
}

/// One end of a `SOCK_SEQPACKET` connection. Its closing tells the other process that this one has exited.
pub(super) struct Channel(UnixStream);

impl Channel {
    pub(super) fn new(socket: OwnedFd) -> io::Result<Self> {
        let socket = std::os::unix::net::UnixStream::from(socket);
        socket.set_nonblocking(true)?;
        UnixStream::from_std(socket).map(Self)
    }

    /// Returns a channel and its other end, which blocks.
    pub(super) fn pair() -> io::Result<(Self, OwnedFd)> {
        let flags = SocketFlags::CLOEXEC;
        let (own, other) =
            rustix::net::socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, flags, None)?;
        Ok((Self::new(own)?, other))
    }

    pub(super) async fn send(&self, message: &Message) -> io::Result<()> {
        self.send_packet(message, None).await
    }

    pub(super) async fn send_with(
        &self,
        message: &Message,
        descriptor: impl AsFd,
    ) -> io::Result<()> {
        self.send_packet(message, Some(descriptor.as_fd())).await
    }

    async fn send_packet(
        &self,
        message: &Message,
        descriptor: Option<BorrowedFd<'_>>,
    ) -> io::Result<()> {
        let bytes = serde_json::to_vec(message)?;
        self.0.async_io(Interest::WRITABLE, || descriptors::send(&self.0, &bytes, descriptor)).await
    }

    /// Receives the next message. Cancelling it loses none.
    pub(super) async fn receive(&self) -> io::Result<Received> {
        loop {
            match self.0.async_io(Interest::READABLE, || descriptors::receive(&self.0)).await {
                // Reported once if the other end left messages unread. Its own may still be queued.
                Err(error) if error.kind() == io::ErrorKind::ConnectionReset => {}
                packet => return Received::parse(packet?),
            }
        }
    }

    /// Discards messages until the other end is closed.
    pub(super) async fn closed(&self) {
        while self.receive().await.is_ok() {}
    }

    pub(super) fn is_closed(&self) -> bool {
        let peeked = rustix::net::recv(&self.0, &mut [0], RecvFlags::PEEK);
        matches!(peeked, Ok((0, _)) | Err(rustix::io::Errno::CONNRESET))
    }
}

impl From<UnixStream> for Channel {
    fn from(accepted: UnixStream) -> Self {
        Self(accepted)
    }
}

impl AsFd for Channel {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

/// Returns the value of [`VARIABLE`] for a process that inherits `socket`.
pub(super) fn describe(socket: BorrowedFd<'_>) -> io::Result<String> {
    Ok(format!("{}:{}", socket.as_raw_fd(), descriptors::inode(socket)?))
}

/// Takes the socket that [`VARIABLE`] names. The process's own children have the variable, but no socket.
pub(super) fn inherited() -> Option<OwnedFd> {
    let value = std::env::var(VARIABLE).ok()?;
    let (number, inode) = value.split_once(':')?;
    descriptors::adopt_socket(number.parse().ok()?, inode.parse().ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_last_message_of_a_process_arrives_although_it_left_some_unread() {
        let (own, other) = Channel::pair().unwrap();
        let other = Channel::new(other).unwrap();
        own.send(&Message::Stop).await.unwrap();
        other.send_with(&Message::Exit { code: 3 }, std::io::stderr()).await.unwrap();
        assert!(!other.is_closed());
        drop(other);

        let received = own.receive().await.unwrap();
        assert!(matches!(received.message, Message::Exit { code: 3 }));
        assert!(received.descriptor.is_some());
        own.closed().await;
        assert!(own.is_closed());
    }

    #[test]
    fn messages_and_fields_of_later_releases_are_tolerated() {
        let parse = |text| serde_json::from_str::<Message>(text).unwrap();
        assert!(matches!(parse(r#"{"type":"later","with":1}"#), Message::Unknown));
        assert!(matches!(parse(r#"{"type":"ready","with":1}"#), Message::Ready));
    }
}
