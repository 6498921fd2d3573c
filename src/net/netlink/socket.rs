//! A blocking netlink socket for requests, dumps and transactional batches.
//!
//! The kernel does the work inside `send`, so async I/O would gain nothing. Async callers must use a
//! blocking thread.

use std::io;

use netlink_sys::{
    AsyncSocket, AsyncSocketExt, Socket as Inner, SocketAddr, TokioSocket, protocols,
};
use socket2::{SockFilter, SockRef};

use super::wire::{HEADER, Message, Received, attrs, messages, read_native_u16, read_native_u32};

const NLMSG_ERROR: u16 = 2;
const NLMSG_DONE: u16 = 3;
const NLM_F_REQUEST: u16 = 1;
const NLM_F_ACK: u16 = 4;
const NLM_F_DUMP: u16 = 0x300;
const NLM_F_DUMP_INTR: u16 = 0x10;
const NLM_F_ACK_TLVS: u16 = 0x200;
const NLMSGERR_ATTR_MSG: u16 = 1;
const GENL_ID_CTRL: u16 = 0x10;
const CTRL_CMD_GETFAMILY: u8 = 3;
const CTRL_ATTR_FAMILY_ID: u16 = 1;
const CTRL_ATTR_FAMILY_NAME: u16 = 2;

/// Size of the receive buffer. The kernel sends at most 32 KiB of a dump at a time.
const RECEIVE_BYTES: usize = 256 * 1024;
/// Size of the socket's receive queue. It fits an error for every message of a large batch.
const RECEIVE_QUEUE_BYTES: usize = 8 * 1024 * 1024;
/// Maximum size of a transaction. The kernel rejects larger ones with EMSGSIZE.
const BATCH_BYTES_MAX: usize = 256 * 1024 * 1024;
/// Maximum number of attempts at a netlink dump that is interrupted by concurrent changes
/// (`NLM_F_DUMP_INTR`).
pub const DUMP_ATTEMPTS_MAX: usize = 20;

/// A netlink error.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// An I/O error on the socket.
    #[error("netlink socket: {0}")]
    Socket(#[from] io::Error),
    /// The kernel rejected the request.
    #[error("{doing}: {source}{}{text}", if text.is_empty() { "" } else { ": " })]
    Refused {
        /// A description of the operation.
        doing: String,
        /// The errno returned by the kernel.
        source: io::Error,
        /// The kernel's extended ACK message, or empty.
        text: String,
    },
    /// Every attempt at a dump was interrupted by concurrent changes.
    #[error("{0}: netlink dump was interrupted {DUMP_ATTEMPTS_MAX} times by concurrent changes")]
    Unsteady(String),
}

impl Error {
    /// Builds an error from the kernel's negative errno and its extended ACK attributes.
    pub fn refused(operation: &str, code: i32, extra: &[u8]) -> Self {
        let text = attrs(extra).find(|attr| attr.kind == NLMSGERR_ATTR_MSG);
        Self::Refused {
            doing: operation.to_owned(),
            source: io::Error::from_raw_os_error(-code),
            text: text.map(|attr| attr.text().to_owned()).unwrap_or_default(),
        }
    }

    /// Returns the errno, if there is one.
    pub(crate) fn errno(&self) -> Option<i32> {
        match self {
            Self::Refused { source, .. } => source.raw_os_error(),
            Self::Socket(error) => error.raw_os_error(),
            Self::Unsteady(_) => None,
        }
    }
}

/// The result of a netlink operation.
pub type Result<T> = std::result::Result<T, Error>;

/// Treats a table or set that cannot be read as empty. Logs any cause other than that it does not exist.
pub(in crate::net) fn default_if_unreadable<T: Default>(result: Result<T>) -> T {
    result.unwrap_or_else(|error| {
        if error.errno() != Some(libc::ENOENT) {
            tracing::debug!(%error, "failed to read from nftables");
        }
        T::default()
    })
}

/// Enables extended ACKs and enlarges the socket's receive queue.
pub fn prepare(socket: &mut Inner) -> Result<()> {
    socket.set_cap_ack(true)?;
    socket.set_ext_ack(true)?;
    // Enlarging the receive buffer needs CAP_NET_ADMIN. Failure is ignored: a smaller buffer only risks
    // ENOBUFS later.
    let _ = rustix::net::sockopt::set_socket_recv_buffer_size_force(socket, RECEIVE_QUEUE_BYTES);
    Ok(())
}

/// A netlink socket, bound to the network namespace of the thread that opened it.
pub struct Socket {
    inner: Inner,
    sequence: u32,
    buffer: Vec<u8>,
}

impl Socket {
    /// Opens a socket for netfilter requests.
    pub fn open() -> Result<Self> {
        Self::open_protocol(protocols::NETLINK_NETFILTER)
    }

    /// Opens a socket for generic netlink requests.
    pub(crate) fn open_generic() -> Result<Self> {
        Self::open_protocol(protocols::NETLINK_GENERIC)
    }

    fn open_protocol(protocol: isize) -> Result<Self> {
        let mut inner = Inner::new(protocol)?;
        inner.bind_auto()?;
        prepare(&mut inner)?;
        Ok(Self { inner, sequence: 0, buffer: Vec::with_capacity(RECEIVE_BYTES) })
    }

    /// Returns the message type of a generic netlink family, after loading its kernel module. Fails with
    /// ENOENT if the kernel does not have the family.
    pub(crate) fn family_id(&mut self, name: &str) -> Result<u16> {
        let mut message = Message::new(GENL_ID_CTRL, 0, &[CTRL_CMD_GETFAMILY, 1, 0, 0]);
        message.text(CTRL_ATTR_FAMILY_NAME, name);

        let mut id = 0;
        self.query(&format!("find the netlink family {name}"), message, |reply| {
            let mut found = attrs(reply.payload.get(4..).unwrap_or(&[]));
            let found = found.find(|attr| attr.kind == CTRL_ATTR_FAMILY_ID);
            id = found.map_or(id, |attr| read_native_u16(attr.value, 0));
        })?;
        Ok(id)
    }

    /// Returns the socket's port ID, which appears in the notifications that its requests cause.
    pub fn port(&self) -> Result<u32> {
        let mut address = SocketAddr::new(0, 0);
        self.inner.get_address(&mut address)?;
        Ok(address.port_number())
    }

    /// Sends one request and waits for its acknowledgement.
    pub fn request(&mut self, operation: &str, message: Message) -> Result<()> {
        self.query(operation, message, |_| {})
    }

    /// Sends one request, and passes each reply before the acknowledgement to `each`.
    pub(crate) fn query(
        &mut self,
        operation: &str,
        mut message: Message,
        mut each: impl FnMut(Received<'_>),
    ) -> Result<()> {
        message.flag(NLM_F_REQUEST | NLM_F_ACK);
        let sequence = self.next_sequence();
        self.inner.send(&message.finish(sequence), 0)?;

        loop {
            self.receive(0)?;
            for received in messages(&self.buffer).filter(|reply| reply.sequence == sequence) {
                if received.kind == NLMSG_ERROR {
                    return check_ack(operation, &received);
                }
                each(received);
            }
        }
    }

    /// Dumps a kernel table, passing each entry to `each` to collect results. Restarts the dump if a
    /// concurrent change interrupts it.
    pub fn dump<T>(
        &mut self,
        operation: &str,
        message: &Message,
        mut each: impl FnMut(&mut Vec<T>, Received<'_>),
    ) -> Result<Vec<T>> {
        for _ in 0..DUMP_ATTEMPTS_MAX {
            let mut entries = Vec::new();
            if self.dump_once(operation, message.clone(), &mut |received| {
                each(&mut entries, received)
            })? {
                return Ok(entries);
            }
        }
        Err(Error::Unsteady(operation.to_owned()))
    }

    fn dump_once(
        &mut self,
        operation: &str,
        mut message: Message,
        each: &mut dyn FnMut(Received<'_>),
    ) -> Result<bool> {
        message.flag(NLM_F_REQUEST | NLM_F_DUMP);
        let sequence = self.next_sequence();
        self.inner.send(&message.finish(sequence), 0)?;

        let mut consistent = true;
        loop {
            self.receive(0)?;
            for received in messages(&self.buffer) {
                if received.sequence != sequence {
                    continue;
                }
                consistent &= received.flags & NLM_F_DUMP_INTR == 0;
                match received.kind {
                    NLMSG_DONE | NLMSG_ERROR => {
                        return check_ack(operation, &received).map(|()| consistent);
                    }
                    _ => each(received),
                }
            }
        }
    }

    /// Sends messages in one buffer, which nftables applies as one transaction. The last message before
    /// the batch end marker requests an ACK, to confirm success. Returns the first error.
    pub fn batch(&mut self, operation: &str, mut parts: Vec<Message>) -> Result<()> {
        if let Some(last) = parts.len().checked_sub(2) {
            parts[last].flag(NLM_F_ACK);
        }

        let mut bytes = Vec::with_capacity(parts.iter().map(Message::size).sum());
        let first = self.sequence.wrapping_add(1);
        for mut part in parts {
            part.flag(NLM_F_REQUEST);
            let sequence = self.next_sequence();
            bytes.extend_from_slice(&part.finish(sequence));
        }

        // The whole batch must fit in the send buffer.
        let needed_bytes = (bytes.len() + 4096).min(BATCH_BYTES_MAX);
        if rustix::net::sockopt::socket_send_buffer_size(&self.inner).map_err(io::Error::from)?
            < needed_bytes
        {
            rustix::net::sockopt::set_socket_send_buffer_size_force(&self.inner, needed_bytes)
                .map_err(io::Error::from)?;
        }
        self.inner.send(&bytes, 0)?;

        // The kernel has queued all replies by now, so an empty queue ends the batch.
        let mut acknowledged = false;
        loop {
            match self.receive(libc::MSG_DONTWAIT) {
                Err(error) if error.errno() == Some(libc::EAGAIN) && acknowledged => return Ok(()),
                other => other?,
            }

            for received in messages(&self.buffer) {
                if received.kind != NLMSG_ERROR || received.sequence.wrapping_sub(first) > 1 << 30 {
                    continue;
                }
                let index = received.sequence.wrapping_sub(first);
                check_ack(&format!("{operation} (message {index})"), &received)?;
                acknowledged = true;
            }
        }
    }

    fn next_sequence(&mut self) -> u32 {
        self.sequence = self.sequence.wrapping_add(1);
        self.sequence
    }

    fn receive(&mut self, flags: i32) -> Result<()> {
        self.buffer.clear();
        self.inner.recv(&mut self.buffer, flags)?;
        Ok(())
    }
}

/// An async subscription to multicast groups.
pub struct Notifications {
    inner: TokioSocket,
    buffer: Vec<u8>,
}

impl Notifications {
    /// Joins a multicast group of netfilter. Must be called within a tokio runtime.
    pub fn listen(group: u32) -> Result<Self> {
        Self::join(protocols::NETLINK_NETFILTER, &[group])
    }

    /// Like [`Self::listen`], for groups of rtnetlink.
    pub(crate) fn listen_to_routing(groups: &[u32]) -> Result<Self> {
        Self::join(protocols::NETLINK_ROUTE, groups)
    }

    fn join(protocol: isize, groups: &[u32]) -> Result<Self> {
        let mut inner = TokioSocket::new(protocol)?;
        inner.socket_mut().bind_auto()?;
        prepare(inner.socket_mut())?;

        for &group in groups {
            inner.socket_mut().add_membership(group)?;
        }
        Ok(Self { inner, buffer: Vec::with_capacity(RECEIVE_BYTES) })
    }

    /// Makes the kernel discard the notifications that the socket with this port ID causes. Those of a
    /// large transaction would overflow the queue, and the listener would have to read all rules again.
    pub(crate) fn ignore_port(&self, port: u32) {
        self.set_filter(&port_filter(port));
    }

    /// Makes the kernel discard the notifications of one type. Replaces any other filter.
    pub(crate) fn ignore_kind(&self, kind: u16) {
        const KIND_OFFSET: u32 = 4;
        self.set_filter(&header_filter(libc::BPF_H, KIND_OFFSET, kind.to_be().into()));
    }

    fn set_filter(&self, program: &[SockFilter]) {
        if let Err(error) = SockRef::from(self.inner.socket_ref()).attach_filter(program) {
            tracing::debug!(%error, "failed to filter netlink notifications");
        }
    }

    /// Discards the waiting notifications, for a caller that is about to check all of its rules. Otherwise
    /// it would do so once for each datagram of a large transaction.
    pub(crate) fn discard_queued(&mut self) {
        self.buffer.clear();
        while self.inner.socket_ref().recv(&mut self.buffer, libc::MSG_DONTWAIT).is_ok() {
            self.buffer.clear();
        }
    }

    /// Waits for the next notifications. Returns `None` if the queue overflowed and some were lost.
    pub async fn next(&mut self) -> Result<Option<impl Iterator<Item = Received<'_>>>> {
        self.buffer.clear();
        match self.inner.recv(&mut self.buffer).await {
            Err(error) if error.raw_os_error() == Some(libc::ENOBUFS) => return Ok(None),
            other => other?,
        };
        Ok(Some(messages(&self.buffer)))
    }
}

/// Returns a socket filter that drops the messages with this port ID.
fn port_filter(port: u32) -> [SockFilter; 4] {
    const PORT_OFFSET: u32 = 12;

    // All messages of a datagram are from one transaction.
    header_filter(libc::BPF_W, PORT_OFFSET, port.to_be())
}

/// Returns a filter that drops the datagrams with `value` in a field, which BPF loads as big-endian.
fn header_filter(width: u32, offset: u32, value: u32) -> [SockFilter; 4] {
    const JUMP_IF_EQUAL: u16 = (libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K) as u16;
    const KEEP_BYTES: u16 = (libc::BPF_RET | libc::BPF_K) as u16;

    [
        SockFilter::new((libc::BPF_LD | width | libc::BPF_ABS) as u16, 0, 0, offset),
        SockFilter::new(JUMP_IF_EQUAL, 0, 1, value),
        SockFilter::new(KEEP_BYTES, 0, 0, 0),
        SockFilter::new(KEEP_BYTES, 0, 0, u32::MAX),
    ]
}

fn check_ack(operation: &str, received: &Received<'_>) -> Result<()> {
    let code = read_native_u32(received.payload, 0) as i32;
    if code >= 0 {
        return Ok(());
    }

    let has_ext_ack = received.flags & NLM_F_ACK_TLVS != 0 && received.kind == NLMSG_ERROR;
    let extra = if has_ext_ack { received.payload.get(4 + HEADER..).unwrap_or(&[]) } else { &[] };
    Err(Error::refused(operation, code, extra))
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixDatagram;

    use super::*;

    #[test]
    fn only_messages_of_other_ports_pass_the_filter() {
        let (sender, receiver) = UnixDatagram::pair().unwrap();
        SockRef::from(&receiver).attach_filter(&port_filter(7)).unwrap();
        receiver.set_nonblocking(true).unwrap();

        for port in [7_u32, 8, 7] {
            let mut message = Message::new(0, 0, &[]).finish(0);
            message[12..HEADER].copy_from_slice(&port.to_ne_bytes());
            sender.send(&message).unwrap();
        }

        let mut buffer = [0; HEADER];
        receiver.recv(&mut buffer).unwrap();
        assert_eq!(messages(&buffer).next().unwrap().port, 8);
        assert!(receiver.recv(&mut buffer).is_err());
    }
}
