//! The counters of a network interface.

/// The traffic counters of a network interface.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Interface {
    /// The interface name, such as "eth0".
    pub name: String,
    /// Received bytes, packets, errors and dropped packets.
    pub received: [u64; 4],
    /// Transmitted bytes, packets, errors and dropped packets.
    pub sent: [u64; 4],
}

impl Interface {
    /// Whether this is the host's end of a pod's or a Docker container's interface.
    pub(super) fn leads_to_container(&self) -> bool {
        self.name.starts_with("cld") || self.name.starts_with("veth")
    }
}
