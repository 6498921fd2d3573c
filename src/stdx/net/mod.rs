//! Addresses, listeners, outbound connections and the protocols that run on them.
//!
//! | module | contents |
//! |---|---|
//! | `ip` | addresses, CIDRs and settings of either family |
//! | `sockets` | listening sockets, which the next process inherits in a reload |
//! | `port_holds` | who listens on a port of the host, and sockets that keep a published port |
//! | `accept`, `http2` | the accept loop and graceful shutdown; our additions to hyper |
//! | `handover` | ending the API's connections for a reload |
//! | `connector`, `tls` | outbound connections, and which servers they trust |
//! | `websocket`, `spdy`, `relay` | upgraded connections, and copying one to another |
//! | `checksum`, `socket_table` | ICMP's checksum; the sockets listed in /proc |

pub mod accept;
pub(crate) mod checksum;
pub(crate) mod connector;
pub(crate) mod handover;
pub mod http2;
pub mod ip;
pub(crate) mod port_holds;
pub(crate) mod relay;
pub(crate) mod socket_table;
pub(crate) mod sockets;
pub mod spdy;
pub(crate) mod tls;
pub(crate) mod websocket;

use std::net::Ipv4Addr;

pub(crate) const DNS_PORT: u16 = 53;
/// The host's resolver configuration.
pub(crate) const RESOLV_CONF: &str = "/etc/resolv.conf";
/// The address of Docker's embedded DNS server. A node listens there in the pods of stacks.
pub(crate) const DOCKER_RESOLVER: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);
