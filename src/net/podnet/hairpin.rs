//! A datagram that a pod sends to its own address by way of the host.
//!
//! It comes back only if the host forwards it, through the same links and firewall rules as the pod's real
//! traffic. No NetworkPolicy applies to it, and it passes the pod's own routes and firewall by.

use std::io::{self, Read as _};
use std::net::IpAddr;

use socket2::{Domain, SockFilter, Socket, Type};

use super::attached::AttachedPod;
use super::links::{POD_INTERFACE, host_end_mac, naming_address, pod_end_mac};
use super::veth::in_namespace;
use crate::net::host_files::read_or_empty;
use crate::net::packet_address::packet_address;
use crate::stdx::net::checksum::internet_checksum;
use crate::stdx::net::ip::to_octets;

/// From port 8 to port 9, "discard". With equal ports, conntrack would take the datagram for a reply.
const PORTS: [u8; 4] = [0, 8, 0, 9];
const UDP: u8 = 17;
const UDP_HEADER_BYTES: u8 = 8;
const HOP_LIMIT: u8 = 64;
const READS_MAX: usize = 16;

/// The socket with which one pod's forwarding is probed. It keeps the pod's network namespace alive, and
/// dropping it blocks for some milliseconds.
pub(in crate::net) struct Hairpin {
    /// The index of the host's end of the pod's link.
    pub(in crate::net) link: u32,
    socket: Socket,
    frame: Vec<u8>,
}

impl Hairpin {
    /// Opens a socket in the pod's network namespace. Returns `None` if the pod is not suitable. Blocks.
    pub(in crate::net) fn open(pod: &AttachedPod) -> io::Result<Option<Self>> {
        let Some(netns) = pod.open_namespace() else { return Ok(None) };

        in_namespace(&netns, || {
            // The pod's kernel discards an IPv4 packet from its own address, and would log each.
            if pod.addresses.primary().is_ipv4() && logs_martians() {
                return Ok(None);
            }
            Self::open_in_namespace(pod).map(Some)
        })?
    }

    fn open_in_namespace(pod: &AttachedPod) -> io::Result<Self> {
        use libc::{BPF_ABS, BPF_JEQ, BPF_JMP, BPF_LD, BPF_RET, BPF_W};

        let address = pod.addresses.primary();
        let ether_type = if address.is_ipv4() { libc::ETH_P_IP } else { libc::ETH_P_IPV6 } as u16;

        let named = naming_address(pod.addresses);
        let mut frame = [host_end_mac(named), pod_end_mac(named)].concat();
        frame.extend(ether_type.to_be_bytes());
        frame.extend(ip_header(address));
        let ports_offset = frame.len() as u32;
        frame.extend(udp_header(address));

        let socket = Socket::new(Domain::PACKET, Type::RAW.nonblocking(), None)?;
        socket.attach_filter(&[
            SockFilter::new((BPF_LD | BPF_W | BPF_ABS) as u16, 0, 0, ports_offset),
            SockFilter::new((BPF_JMP | BPF_JEQ) as u16, 0, 1, u32::from_be_bytes(PORTS)),
            SockFilter::new(BPF_RET as u16, 0, 0, 1),
            SockFilter::new(BPF_RET as u16, 0, 0, 0),
        ])?;

        let interface = rustix::net::netdevice::name_to_index(&socket, POD_INTERFACE)?;
        socket.bind(&packet_address(interface, ether_type))?;
        Ok(Self { link: pod.link, socket, frame })
    }

    pub(in crate::net) fn send(&self) -> io::Result<()> {
        self.socket.send(&self.frame).map(drop)
    }

    /// Whether a datagram has come back since the last call.
    pub(in crate::net) fn has_returned(&self) -> bool {
        (0..READS_MAX).take_while(|_| (&self.socket).read(&mut [0]).is_ok()).count() > 0
    }
}

fn logs_martians() -> bool {
    ["all", POD_INTERFACE].iter().any(|link| {
        read_or_empty(format!("/proc/sys/net/ipv4/conf/{link}/log_martians")).trim() == "1"
    })
}

fn ip_header(address: IpAddr) -> Vec<u8> {
    let mut header = match address {
        IpAddr::V4(_) => vec![0x45, 0, 0, 20 + UDP_HEADER_BYTES, 0, 0, 0, 0, HOP_LIMIT, UDP, 0, 0],
        IpAddr::V6(_) => vec![0x60, 0, 0, 0, 0, UDP_HEADER_BYTES, UDP, HOP_LIMIT],
    };
    header.extend(to_octets(address).repeat(2));

    if address.is_ipv4() {
        let checksum = internet_checksum(&header);
        header[10..12].copy_from_slice(&checksum.to_be_bytes());
    }
    header
}

fn udp_header(address: IpAddr) -> Vec<u8> {
    let mut header = PORTS.to_vec();
    header.extend([0, UDP_HEADER_BYTES]);

    // The pseudo-headers of both families have this sum.
    let mut covered = to_octets(address).repeat(2);
    covered.extend([0, UDP, 0, UDP_HEADER_BYTES]);
    covered.extend(&header);

    header.extend(internet_checksum(&covered).to_be_bytes());
    header
}
