//! The ARP frames of floating addresses, and a socket for them.
//!
//! A hello is an ARP probe (RFC 5227): its sender address is 0.0.0.0, so it changes no ARP cache. Its own
//! fields take the place of the padding that fills every ARP frame to Ethernet's minimum size.

use std::io::{self, Read as _};
use std::net::Ipv4Addr;

use socket2::{Domain, SockAddr, SockAddrStorage, SockFilter, Socket, Type};

use super::election::{Fitness, Hello, Mac, Standing};

const FRAME_BYTES: usize = 60;
/// The EtherType, and ARP's hardware type, protocol type and address lengths.
const ARP_FOR_IPV4: [u8; 8] = [0x08, 0x06, 0, 1, 0x08, 0, 6, 4];
const REQUEST: u8 = 1;
const REPLY: u8 = 2;
const BROADCAST: Mac = [0xff; 6];

const SENDER_ADDRESS_OFFSET: u32 = 28;
const TARGET_ADDRESS_OFFSET: u32 = 38;

/// Starts a hello. The last byte is the version. A host that does not know the version still sees whether
/// the address is in use, by the answers of the owner's kernel.
const HELLO_MAGIC: [u8; 4] = *b"cld\x01";
const IS_OWNER: u8 = 1;
const IS_ALONE: u8 = 2;
const WAS_ALONE: u8 = 4;
/// The values of fitness, by their number in a hello.
const FITNESS: [Fitness; 4] = [Fitness::Leaving, Fitness::Idle, Fitness::CutOff, Fitness::Serving];

/// Holds the frames of the most addresses for a few steps. The kernel allocates only what is queued.
const RECEIVE_QUEUE_BYTES: usize = 2 << 20;

/// A received frame.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Heard {
    pub(super) address: Ipv4Addr,
    pub(super) sender: Mac,
    pub(super) content: Content,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Content {
    /// The sender has the address.
    InUse,
    Hello {
        cluster: u32,
        hello: Hello,
    },
}

fn frame(operation: u8, mac: Mac, sender: Ipv4Addr, target: Ipv4Addr) -> Vec<u8> {
    // Linux takes a reply as gratuitous only if both hardware addresses are equal.
    let target_mac = if operation == REPLY { mac } else { Mac::default() };

    let mut frame = Vec::with_capacity(FRAME_BYTES);
    frame.extend(BROADCAST);
    frame.extend(mac);
    frame.extend(ARP_FOR_IPV4);
    frame.extend([0, operation]);
    frame.extend(mac);
    frame.extend(sender.octets());
    frame.extend(target_mac);
    frame.extend(target.octets());
    frame
}

fn padded(mut frame: Vec<u8>) -> Vec<u8> {
    frame.resize(FRAME_BYTES, 0);
    frame
}

/// Returns gratuitous ARP in both forms, because some devices accept only one.
pub(super) fn announcements(mac: Mac, address: Ipv4Addr) -> [Vec<u8>; 2] {
    [REQUEST, REPLY].map(|operation| padded(frame(operation, mac, address, address)))
}

pub(super) fn hello(mac: Mac, address: Ipv4Addr, cluster: u32, hello: &Hello) -> Vec<u8> {
    let flags = (u8::from(hello.is_owner) * IS_OWNER)
        | (u8::from(hello.is_alone) * IS_ALONE)
        | (u8::from(hello.was_alone) * WAS_ALONE);
    let Standing { fitness, rank, epoch } = hello.standing;

    let mut frame = frame(REQUEST, mac, Ipv4Addr::UNSPECIFIED, address);
    frame.extend(HELLO_MAGIC);
    frame.extend(cluster.to_be_bytes());
    frame.extend(epoch.to_be_bytes());
    frame.extend([flags, fitness as u8, rank]);
    padded(frame)
}

/// Removes the first `N` bytes.
fn take<const N: usize>(bytes: &mut &[u8]) -> Option<[u8; N]> {
    let (taken, rest) = bytes.split_first_chunk()?;
    *bytes = rest;
    Some(*taken)
}

fn parse(mut frame: &[u8]) -> Option<Heard> {
    let _ethernet_addresses: [u8; 12] = take(&mut frame)?;
    take(&mut frame).filter(|header| *header == ARP_FOR_IPV4)?;
    let _operation: [u8; 2] = take(&mut frame)?;
    let sender: Mac = take(&mut frame)?;
    let sender_address = Ipv4Addr::from(take::<4>(&mut frame)?);
    let _target: Mac = take(&mut frame)?;
    let target_address = Ipv4Addr::from(take::<4>(&mut frame)?);

    match sender_address.is_unspecified() {
        true => Some(Heard { address: target_address, sender, content: parse_hello(frame)? }),
        false => Some(Heard { address: sender_address, sender, content: Content::InUse }),
    }
}

fn parse_hello(mut padding: &[u8]) -> Option<Content> {
    take(&mut padding).filter(|magic| *magic == HELLO_MAGIC)?;
    let cluster = u32::from_be_bytes(take(&mut padding)?);
    let epoch = u32::from_be_bytes(take(&mut padding)?);
    let [flags, fitness, rank] = take(&mut padding)?;

    let hello = Hello {
        standing: Standing { fitness: *FITNESS.get(usize::from(fitness))?, rank, epoch },
        is_owner: flags & IS_OWNER != 0,
        is_alone: flags & IS_ALONE != 0,
        was_alone: flags & WAS_ALONE != 0,
    };
    Some(Content::Hello { cluster, hello })
}

/// Returns a BPF program that passes the frames from one of `addresses`, and the probes for one.
fn filter(addresses: &[Ipv4Addr]) -> Vec<SockFilter> {
    const LOAD: u16 = (libc::BPF_LD | libc::BPF_W | libc::BPF_ABS) as u16;
    const SKIP_UNLESS_EQUAL: u16 = (libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K) as u16;
    const PASS_BYTES: u16 = (libc::BPF_RET | libc::BPF_K) as u16;

    let mut program = vec![
        SockFilter::new(LOAD, 0, 0, SENDER_ADDRESS_OFFSET),
        SockFilter::new(SKIP_UNLESS_EQUAL, 0, 1, 0),
        SockFilter::new(LOAD, 0, 0, TARGET_ADDRESS_OFFSET),
    ];
    for address in addresses {
        program.push(SockFilter::new(SKIP_UNLESS_EQUAL, 0, 1, address.to_bits()));
        program.push(SockFilter::new(PASS_BYTES, 0, 0, FRAME_BYTES as u32));
    }
    program.push(SockFilter::new(PASS_BYTES, 0, 0, 0));
    program
}

/// Returns the socket address for the ARP frames of a link.
#[allow(unsafe_code)]
fn link_address(link: u32) -> SockAddr {
    let mut storage = SockAddrStorage::zeroed();

    // SAFETY: `sockaddr_ll` is a socket address type, and all zeros are a valid value of it.
    let address = unsafe { storage.view_as::<libc::sockaddr_ll>() };
    address.sll_family = libc::AF_PACKET as u16;
    address.sll_protocol = (libc::ETH_P_ARP as u16).to_be();
    address.sll_ifindex = link.cast_signed();

    // SAFETY: the storage holds an address of this family and length.
    unsafe { SockAddr::new(storage, size_of::<libc::sockaddr_ll>() as libc::socklen_t) }
}

/// A non-blocking packet socket on one link. Firewalls for IP do not affect it.
pub(super) struct ArpSocket(Socket);

impl ArpSocket {
    /// Opens a socket that receives nothing until [`Self::listen_for`] is called.
    pub(super) fn open(link: u32) -> io::Result<Self> {
        let socket = Socket::new(Domain::PACKET, Type::RAW.nonblocking(), None)?;
        socket.attach_filter(&filter(&[]))?;

        // Only the initial user namespace may exceed the system's limit.
        rustix::net::sockopt::set_socket_recv_buffer_size_force(&socket, RECEIVE_QUEUE_BYTES)
            .or_else(|_| socket.set_recv_buffer_size(RECEIVE_QUEUE_BYTES))?;

        socket.bind(&link_address(link))?;
        Ok(Self(socket))
    }

    pub(super) fn listen_for(&self, addresses: &[Ipv4Addr]) -> io::Result<()> {
        self.0.attach_filter(&filter(addresses))
    }

    pub(super) fn send(&self, frame: &[u8]) -> io::Result<()> {
        self.0.send(frame).map(drop)
    }

    /// Reads the frames that have arrived, up to `limit`.
    pub(super) fn receive(&self, limit: usize) -> io::Result<Vec<Heard>> {
        let mut heard = Vec::new();
        let mut frame = [0; FRAME_BYTES];

        for _ in 0..limit {
            match (&self.0).read(&mut frame) {
                Ok(length) => heard.extend(parse(&frame[..length])),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                // The kernel reports once that the link has been down.
                Err(error) if error.kind() == io::ErrorKind::NetworkDown => {}
                Err(error) => return Err(error),
            }
        }
        Ok(heard)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAC: Mac = [2, 0, 0, 0, 0, 7];
    const ADDRESS: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 9);

    #[test]
    fn a_hello_is_a_probe_of_the_minimum_size() {
        for fitness in FITNESS {
            let standing = Standing { fitness, rank: 2, epoch: 0x0102_0304 };
            let sent = Hello { standing, is_owner: true, is_alone: false, was_alone: true };
            let frame = hello(MAC, ADDRESS, 77, &sent);
            assert_eq!(frame[28..42], [0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 192, 0, 2, 9]);

            let content = Content::Hello { cluster: 77, hello: sent };
            assert_eq!(parse(&frame), Some(Heard { address: ADDRESS, sender: MAC, content }));
            assert!((0..57).all(|length| parse(&frame[..length]).is_none()));
        }
    }

    #[test]
    fn announcements_show_use_and_the_probes_of_others_do_not() {
        for announcement in announcements(MAC, ADDRESS) {
            let expected = Heard { address: ADDRESS, sender: MAC, content: Content::InUse };
            assert_eq!(parse(&announcement), Some(expected));
        }
        assert_eq!(parse(&padded(frame(REQUEST, MAC, Ipv4Addr::UNSPECIFIED, ADDRESS))), None);
    }
}
