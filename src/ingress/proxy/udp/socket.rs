//! Receives datagrams together with their destination address, and replies from that address.
//!
//! A socket that is bound to all addresses would otherwise reply from the one that the kernel prefers, and
//! clients of a floating or second address would discard the reply.

use std::io::{self, IoSlice};
use std::mem::offset_of;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsRawFd as _;

use libc::{c_int, cmsghdr, in_pktinfo, in6_pktinfo, sockaddr_in, sockaddr_in6};
use socket2::{MsgHdr, SockAddr, SockRef};
use tokio::net::UdpSocket;

/// Enough for an IPv6 socket address, and for one control message with packet information.
const FIELD_BYTES: usize = 64;
/// Where the data of a control message begins.
const DATA: usize = size_of::<cmsghdr>();
const IPV4_ADDRESS: usize = DATA + offset_of!(in_pktinfo, ipi_spec_dst);
const IPV6_ADDRESS: usize = DATA + offset_of!(in6_pktinfo, ipi6_addr);

/// The two ends of a client's datagrams, in the socket's address family.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Flow {
    pub client: SocketAddr,
    pub local_ip: IpAddr,
}

/// Makes the kernel tell [`receive`] the destination address.
pub(super) fn report_destinations(socket: &UdpSocket) -> io::Result<()> {
    let (level, option) = match socket.local_addr()? {
        SocketAddr::V4(_) => (libc::IPPROTO_IP, libc::IP_PKTINFO),
        SocketAddr::V6(_) => (libc::IPPROTO_IPV6, libc::IPV6_RECVPKTINFO),
    };
    let enabled: c_int = 1;
    let length = size_of::<c_int>() as libc::socklen_t;

    // SAFETY: the descriptor is borrowed, and the kernel reads `length` bytes of `enabled`.
    #[allow(unsafe_code)]
    let status = unsafe {
        libc::setsockopt(socket.as_raw_fd(), level, option, (&raw const enabled).cast(), length)
    };
    if status == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Reads one datagram without waiting, and returns its length.
pub(super) fn receive(socket: &UdpSocket, buffer: &mut [u8]) -> io::Result<(usize, Flow)> {
    let mut name = [0_u8; FIELD_BYTES];
    let mut control = [0_u8; FIELD_BYTES];
    let mut data = libc::iovec { iov_base: buffer.as_mut_ptr().cast(), iov_len: buffer.len() };

    // SAFETY: zeros are a valid `msghdr`. Its pointers refer to buffers that outlive the call, and the kernel
    // writes at most the given lengths.
    #[allow(unsafe_code)]
    let length = unsafe {
        let mut message: libc::msghdr = std::mem::zeroed();
        message.msg_name = name.as_mut_ptr().cast();
        message.msg_namelen = FIELD_BYTES as _;
        message.msg_iov = &raw mut data;
        message.msg_iovlen = 1;
        message.msg_control = control.as_mut_ptr().cast();
        message.msg_controllen = FIELD_BYTES as _;
        libc::recvmsg(socket.as_raw_fd(), &raw mut message, 0)
    };
    let length = usize::try_from(length).map_err(|_| io::Error::last_os_error())?;

    Ok((length, decode_flow(&name, &control)))
}

fn field<const N: usize>(bytes: &[u8; FIELD_BYTES], offset: usize) -> [u8; N] {
    std::array::from_fn(|index| bytes[offset + index])
}

/// The socket has asked for one control message, so that is the first.
fn decode_flow(name: &[u8; FIELD_BYTES], control: &[u8; FIELD_BYTES]) -> Flow {
    let family = u16::from_ne_bytes(field(name, offset_of!(sockaddr_in, sin_family)));
    let port = u16::from_be_bytes(field(name, offset_of!(sockaddr_in, sin_port)));

    if c_int::from(family) == libc::AF_INET {
        let client = field::<4>(name, offset_of!(sockaddr_in, sin_addr));
        let local_ip = field::<4>(control, IPV4_ADDRESS).into();
        return Flow { client: (client, port).into(), local_ip };
    }

    let ip = field::<16>(name, offset_of!(sockaddr_in6, sin6_addr)).into();
    let scope = u32::from_ne_bytes(field(name, offset_of!(sockaddr_in6, sin6_scope_id)));
    let client = std::net::SocketAddrV6::new(ip, port, 0, scope).into();
    Flow { client, local_ip: field::<16>(control, IPV6_ADDRESS).into() }
}

/// Sends one datagram to a flow's client, without waiting.
pub(super) fn reply(socket: &UdpSocket, flow: Flow, data: &[u8]) -> io::Result<usize> {
    let mut control = [0_u8; FIELD_BYTES];
    let mut put = |offset: usize, bytes: &[u8]| {
        control[offset..offset + bytes.len()].copy_from_slice(bytes);
    };

    let (level, kind, length) = match flow.local_ip {
        IpAddr::V4(ip) => {
            put(IPV4_ADDRESS, &ip.octets());
            (libc::IPPROTO_IP, libc::IP_PKTINFO, DATA + size_of::<in_pktinfo>())
        }
        IpAddr::V6(ip) => {
            put(IPV6_ADDRESS, &ip.octets());
            (libc::IPPROTO_IPV6, libc::IPV6_PKTINFO, DATA + size_of::<in6_pktinfo>())
        }
    };

    // For the kernel, the header begins with the length as a `size_t`.
    put(0, &length.to_ne_bytes());
    put(offset_of!(cmsghdr, cmsg_level), &level.to_ne_bytes());
    put(offset_of!(cmsghdr, cmsg_type), &kind.to_ne_bytes());

    let client = SockAddr::from(flow.client);
    let buffers = [IoSlice::new(data)];
    let message =
        MsgHdr::new().with_addr(&client).with_buffers(&buffers).with_control(&control[..length]);
    SockRef::from(socket).sendmsg(&message, 0)
}

#[cfg(test)]
mod tests {
    use tokio::io::Interest;

    use super::*;

    #[tokio::test]
    async fn a_reply_comes_from_the_address_that_the_client_used() {
        for any in ["0.0.0.0:0", "[::]:0"] {
            let server = match UdpSocket::bind(any).await {
                Ok(server) => server,
                // The host has no IPv6.
                Err(_) if any.starts_with('[') => continue,
                Err(error) => panic!("{error}"),
            };
            report_destinations(&server).unwrap();

            let client = UdpSocket::bind("127.0.0.1:0").await.unwrap();
            let second = SocketAddr::from(([127, 0, 0, 2], server.local_addr().unwrap().port()));
            client.send_to(b"ping", second).await.unwrap();

            let mut buffer = [0; 16];
            let reading = server.async_io(Interest::READABLE, || receive(&server, &mut buffer));
            let (length, flow) = reading.await.unwrap();
            assert_eq!(&buffer[..length], b"ping");
            assert_eq!(flow.local_ip.to_canonical(), second.ip());

            reply(&server, flow, b"pong").unwrap();
            assert_eq!(client.recv_from(&mut buffer).await.unwrap(), (4, second));
        }
    }
}
