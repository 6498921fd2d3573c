//! A minimal netlink implementation for nftables and conntrack: messages, attributes and a blocking
//! socket.
//!
//! Links, addresses and routes use `rtnetlink`, but the typed nftables crates lack half of the
//! expressions we need. One attribute writer and reader serves both subsystems, and an nftables
//! transaction is one buffer sent in one system call. The kernel handles a request before `send` returns,
//! so a blocking socket is sufficient.

mod socket;
mod wire;

pub(super) use socket::default_if_unreadable;
pub(crate) use socket::{DUMP_ATTEMPTS_MAX, Notifications};
pub use socket::{Error, Result, Socket, prepare};
pub(super) use wire::read_native_u32;
pub(crate) use wire::{Attr, Received};
pub use wire::{HEADER, Message, attrs};
