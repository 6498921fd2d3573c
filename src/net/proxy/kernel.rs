//! Applies the desired state to the nftables table, one transaction per sync.
//!
//! Startup also applies only a diff, so the previous process's rules keep working and the session
//! affinity map is preserved. The table is replaced, atomically, only if the layout version or a CIDR
//! changed.

use std::collections::BTreeSet;

use super::layout::{self, ClusterCidrs, EndpointSelectionChain, Set};
use super::plan::{Elements, Value};
use super::table::{self, Delta, Table};
use crate::net::netlink::{Result, Socket};
use crate::net::nft::{self, TABLE, Transaction, Verdict};

/// Manages the nftables table in the network namespace of the thread that created it.
pub struct Kernel {
    socket: Socket,
    ranges: ClusterCidrs,
    /// The endpoint selection chains that exist in the kernel.
    picks: BTreeSet<EndpointSelectionChain>,
}

impl Kernel {
    /// Creates the table's sets and static rules if needed. Keeps elements left by a previous process.
    pub fn open(ranges: ClusterCidrs) -> Result<Self> {
        let mut kernel = Self { socket: Socket::open()?, ranges, picks: BTreeSet::new() };
        if !kernel.read_chains()? {
            kernel.replace_nftables_table()?;
        }
        Ok(kernel)
    }

    /// Returns the netlink port ID that identifies our own transactions in notifications.
    pub fn port(&self) -> Result<u32> {
        self.socket.port()
    }

    /// Probes whether nftables supports the `socket` expression, which may need a kernel module.
    pub fn supports_socket_match(&mut self) -> bool {
        const PROBE_TABLE: &str = "clusterd-trial";
        let mut transaction = Transaction::on(PROBE_TABLE);
        transaction.add_table().add_chain("rule", None).add_rule("rule", |rule| {
            rule.has_local_socket().verdict(Verdict::Accept);
        });
        transaction.delete_table();
        let result = transaction.commit(&mut self.socket, "probe the socket expression");
        result
            .inspect_err(|error| {
                tracing::warn!(%error, "cluster DNS cannot fail over to other nodes: the kernel \
                    rejected the nftables socket expression (is the nft_socket module missing?)");
            })
            .is_ok()
    }

    /// Applies a diff of set elements to nftables. If this fails, the table was probably modified
    /// externally and needs a full resync.
    pub fn apply(&mut self, table: &Table, delta: &Delta) -> Result<()> {
        let wanted = table.picks();
        let mut transaction = Transaction::on(TABLE);
        for pick in wanted.difference(&self.picks) {
            layout::add_pick_chain(&mut transaction, &self.ranges, *pick);
        }
        table::write(&mut transaction, delta);
        for pick in self.picks.difference(&wanted) {
            transaction.delete_chain(&pick.to_string());
        }
        transaction.commit(&mut self.socket, "update service rules")?;
        self.picks = wanted;
        Ok(())
    }

    /// Compares the whole nftables table with the desired state and repairs it. Returns the number of
    /// changed set elements.
    pub fn resync(&mut self, table: &Table) -> Result<usize> {
        if !self.read_chains()? {
            tracing::info!("recreating missing or outdated nftables table `ip {TABLE}`");
            self.replace_nftables_table()?;
        }
        let delta = table.difference(&self.read_elements()?);
        self.apply(table, &delta)?;
        Ok(delta.len())
    }

    /// Reads the elements of all managed sets from the kernel.
    pub fn read_elements(&mut self) -> Result<Elements> {
        let mut found = Elements::new();
        for set in Set::ALL {
            for (key, data) in nft::elements(&mut self.socket, TABLE, set.name())? {
                found.insert((set, key), Value::from_data(&data));
            }
        }
        Ok(found)
    }

    /// Reloads the list of chains. Returns whether the table exists and has the current layout.
    fn read_chains(&mut self) -> Result<bool> {
        let chains = nft::chains(&mut self.socket, TABLE)?;
        self.picks = chains.iter().filter_map(|chain| chain.parse().ok()).collect();
        Ok(chains.contains(&self.ranges.layout_chain()))
    }

    fn replace_nftables_table(&mut self) -> Result<()> {
        let mut transaction = Transaction::on(TABLE);
        layout::replace(&mut transaction, &self.ranges);
        transaction.commit(&mut self.socket, "create table `ip clusterd`")?;
        self.picks.clear();
        Ok(())
    }
}

/// Deletes the table. Returns whether it existed.
pub fn remove() -> Result<bool> {
    let mut socket = Socket::open()?;
    if !exists(&mut socket)? {
        return Ok(false);
    }
    let mut transaction = Transaction::on(TABLE);
    transaction.delete_table();
    transaction.commit(&mut socket, "delete table `ip clusterd`")?;
    Ok(true)
}

/// Returns whether the table exists.
pub fn exists(socket: &mut Socket) -> Result<bool> {
    Ok(nft::tables(socket)?.iter().any(|table| table == TABLE))
}

// Former method names, kept for compatibility.
impl Kernel {
    #[doc(hidden)]
    pub fn can_ask_listeners(&mut self) -> bool {
        self.supports_socket_match()
    }
}
