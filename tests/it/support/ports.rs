//! Ports for servers that a test starts later.

use std::net::TcpListener;
use std::ops::Range;
use std::sync::atomic::{AtomicU32, Ordering};

/// Below the ephemeral range, from which the kernel could give a port to another socket before the server
/// binds it.
const PORTS: Range<u32> = 16_000..20_000;

/// Returns a free loopback port that no other test of this process has been given.
pub fn free_port() -> u16 {
    static TRIED: AtomicU32 = AtomicU32::new(0);
    // Processes that run at the same time start far apart.
    let start = std::process::id() * 397;
    let count = PORTS.end - PORTS.start;
    (0..count)
        .map(|_| (PORTS.start + (start + TRIED.fetch_add(1, Ordering::Relaxed)) % count) as u16)
        .find(|port| TcpListener::bind(("127.0.0.1", *port)).is_ok())
        .expect("no port is free")
}
