//! Applies the desired state to the nftables table, one transaction per sync.
//!
//! Startup also applies only a diff, so the previous process's rules keep working. The table is replaced
//! if its chains, rules or sets are not what this release would create: after an upgrade, a change of a
//! CIDR, a flush, or a restore by nft. The replacement is atomic and keeps the Services and their session
//! affinity.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use super::layout::{self, ClusterCidrs, EndpointSelectionChain, SETS, Set, Variant};
use super::plan::{Elements, Value};
use super::table::{self, Delta, Table};
use super::{affinity, all_ports, ipvs};
use crate::net::netlink::{Error, Result, Socket, default_if_unreadable};
use crate::net::nft::ruleset::{self, Element, TableId};
use crate::net::nft::{self, TABLE, Transaction, Verdict};
use crate::reconcile::ObjectKey;

/// The table in which kernel features are probed. It exists only within a transaction.
pub(crate) const PROBE_TABLE: &str = "clusterd-trial";

/// The number of elements from which a table keeps unused endpoint selection chains.
const LARGE_TABLE_ELEMENTS: usize = 20_000;
/// Beyond this number, the unused chains are deleted.
const UNUSED_CHAINS_MAX: usize = 256;

/// Manages the nftables table in the network namespace of the thread that created it.
pub struct Kernel {
    socket: Socket,
    ranges: ClusterCidrs,
    /// In IPVS mode, the local address through which packets are routed to IPVS.
    ipvs_placeholder: Option<Ipv4Addr>,
    variant: Variant,
    /// The endpoint selection chains that exist in the kernel.
    picks: BTreeSet<EndpointSelectionChain>,
}

impl Kernel {
    /// Creates the table's sets and static rules if needed. Keeps elements left by a previous process.
    pub fn open(ranges: ClusterCidrs) -> Result<Self> {
        Self::open_for_mode(ranges, None, Variant::default())
    }

    /// Like [`Kernel::open`]. With an `ipvs_placeholder` address, the table has the rules of IPVS mode.
    pub(super) fn open_for_mode(
        ranges: ClusterCidrs,
        ipvs_placeholder: Option<Ipv4Addr>,
        variant: Variant,
    ) -> Result<Self> {
        let socket = Socket::open()?;
        let mut kernel = Self { socket, ranges, ipvs_placeholder, variant, picks: BTreeSet::new() };

        if !kernel.has_expected_layout()? && !kernel.is_leaving_ipvs_mode()? {
            let existing = kernel.read_existing_services();
            if let Err(error) = kernel.replace_table(&existing) {
                tracing::debug!(%error, "failed to migrate nftables Service rules; starting empty");
                kernel.replace_table(&Table::default())?;
            }
        }

        Ok(kernel)
    }

    /// Returns whether the table is still that of IPVS mode. It lacks the endpoints, so it must remain
    /// until the first resync.
    fn is_leaving_ipvs_mode(&mut self) -> Result<bool> {
        let chains = nft::chains(&mut self.socket, TABLE)?;
        Ok(self.ipvs_placeholder.is_none()
            && chains.iter().any(|chain| chain == ipvs::rules::PREROUTING_CHAIN))
    }

    fn add_pick_chain(&self, transaction: &mut Transaction, pick: EndpointSelectionChain) {
        layout::add_pick_chain(transaction, &self.ranges, pick);
        if self.ipvs_placeholder.is_some() {
            ipvs::rules::add_mark_rule(transaction, &pick.to_string());
        }
    }

    /// Returns the netlink port ID that identifies our own transactions in notifications.
    pub fn port(&self) -> Result<u32> {
        self.socket.port()
    }

    /// Probes whether nftables supports the `socket` expression, which may need a kernel module.
    pub fn supports_socket_match(&mut self) -> bool {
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
        let mut transaction = Transaction::on(TABLE);
        self.write_changes(&mut transaction, &self.picks, table, delta);
        let invalidates_affinity = affinity::write_timeouts(&mut transaction, delta);
        transaction.commit(&mut self.socket, "update service rules")?;

        self.picks = chains_to_keep(&self.picks, table);
        if invalidates_affinity {
            affinity::delete_invalid_entries(&mut self.socket, table)?;
        }
        Ok(())
    }

    /// Adds the changes of chains and elements, starting from the endpoint selection chains `existing`.
    fn write_changes(
        &self,
        transaction: &mut Transaction,
        existing: &BTreeSet<EndpointSelectionChain>,
        table: &Table,
        delta: &Delta,
    ) {
        let wanted = chains_to_keep(existing, table);
        for pick in wanted.difference(existing) {
            self.add_pick_chain(transaction, *pick);
        }

        if affinity::rule_variants(&wanted) != affinity::rule_variants(existing) {
            affinity::add_rules(transaction.flush_chain(affinity::CHAIN), &wanted);
        }

        table::write(transaction, delta);
        for pick in existing.difference(&wanted) {
            transaction.delete_chain(&pick.to_string());
        }
    }

    /// Compares the whole nftables table with the desired state and repairs it. Returns the number of
    /// changed set elements.
    pub fn resync(&mut self, table: &Table) -> Result<usize> {
        if self.has_expected_layout()? {
            let elements = match self.read_elements() {
                // A change of any table interrupts the reading, which takes seconds in a large cluster.
                Err(Error::Unsteady(_)) => return self.replace_table(table),
                result => result?,
            };
            if self.has_affinity_timeouts_of(&elements)? {
                let delta = table.difference(&elements);
                self.apply(table, &delta)?;
                affinity::delete_invalid_entries(&mut self.socket, table)?;
                return Ok(delta.len());
            }
        }

        if !self.is_leaving_ipvs_mode()? {
            tracing::info!(
                "recreating the nftables table `ip {TABLE}`, which was changed externally"
            );
        }
        self.replace_table(table)
    }

    /// Reads the elements of all managed sets from the kernel.
    pub fn read_elements(&mut self) -> Result<Elements> {
        let mut found = Elements::new();
        for set in Set::ALL {
            for (key, data) in all_ports::read_set(&mut self.socket, set)? {
                found.insert((set, key), Value::from_data(&data));
            }
        }
        Ok(found)
    }

    /// Reads the elements that a table of any release has, so that its Services work until the first sync.
    fn read_existing_services(&mut self) -> Table {
        let mut elements = Elements::new();
        for set in Set::ALL {
            // The table or the set may not exist.
            let found = default_if_unreadable(all_ports::read_set(&mut self.socket, set));
            elements
                .extend(found.into_iter().map(|(key, data)| ((set, key), Value::from_data(&data))));
        }

        elements.retain(|_, value| *value != Value::Foreign);
        let mut table = Table::default();
        table.set(ObjectKey::new("", ""), elements, &mut Delta::new());
        table
    }

    /// Reloads the list of endpoint selection chains. Returns whether the table has the sets, chains and
    /// rules that this release creates for them.
    fn has_expected_layout(&mut self) -> Result<bool> {
        let id = TableId::ip(TABLE);
        if !ruleset::active_tables(&mut self.socket)?.contains(&id) {
            return Ok(false);
        }

        let found = id.chains(&mut self.socket)?;
        self.picks = found.keys().filter_map(|chain| chain.parse().ok()).collect();

        let mut expected = Transaction::on(TABLE);
        layout::replace_for_mode(&mut expected, &self.ranges, self.ipvs_placeholder, self.variant);
        for pick in &self.picks {
            self.add_pick_chain(&mut expected, *pick);
        }
        affinity::add_rules(&mut expected, &self.picks);

        let sets = id.set_names(&mut self.socket)?;
        let mut expected_sets = SETS.iter().chain([&affinity::TIMEOUTS, &all_ports::MAP]);
        Ok(expected_sets.all(|spec| sets.iter().any(|name| name == spec.name))
            && ruleset::have_same_structure(&found, &expected.into_chains()))
    }

    fn has_affinity_timeouts_of(&mut self, elements: &Elements) -> Result<bool> {
        let found = nft::elements(&mut self.socket, TABLE, affinity::TIMEOUTS.name)?;
        let found: BTreeSet<_> = found.into_iter().map(|(key, _)| key).collect();
        let expected = elements.iter().filter_map(|(key, value)| affinity::timeout_key(key, value));
        Ok(found == expected.collect::<BTreeSet<_>>())
    }

    /// Reads the session affinity entries that are valid for `table`, from a table of any release.
    fn read_affinity_entries(&mut self, table: &Table) -> Result<Vec<Element>> {
        // The table or the map may not exist.
        let mut entries = default_if_unreadable(affinity::read_entries(&mut self.socket));

        // In version 2 of the layout, the client's address was the first part of the key.
        let chains = nft::chains(&mut self.socket, TABLE)?;
        if chains.contains(&self.ranges.layout_chain_of_version(2)) {
            entries.retain(|entry| entry.key.len() >= 4);
            entries.iter_mut().for_each(|entry| entry.key.rotate_left(4));
        }

        entries.retain(|entry| entry.expires_in_ms > 0 && affinity::is_valid(entry, table));
        Ok(entries)
    }

    /// Replaces the nftables table in one transaction. Returns the number of set elements.
    fn replace_table(&mut self, table: &Table) -> Result<usize> {
        let everything = table.difference(&Elements::new());

        let mut transaction = Transaction::on(TABLE);
        layout::replace_for_mode(
            &mut transaction,
            &self.ranges,
            self.ipvs_placeholder,
            self.variant,
        );
        self.write_changes(&mut transaction, &BTreeSet::new(), table, &everything);
        affinity::write_timeouts(&mut transaction, &everything);
        transaction.add_expiring_elements(affinity::MAP, &self.read_affinity_entries(table)?);

        transaction.commit(&mut self.socket, "create table `ip clusterd`")?;
        self.picks = table.picks();
        Ok(everything.len())
    }
}

/// Returns the endpoint selection chains that the kernel should have. It checks every element of the map
/// `endpoints` for each new chain, and a rolling update needs the same few chains again and again.
fn chains_to_keep(
    existing: &BTreeSet<EndpointSelectionChain>,
    table: &Table,
) -> BTreeSet<EndpointSelectionChain> {
    let mut chains = table.picks();

    let unused = existing.difference(&chains).count();
    if table.element_count() >= LARGE_TABLE_ELEMENTS && unused <= UNUSED_CHAINS_MAX {
        // Session affinity also has rules that every new connection passes.
        chains.extend(existing.iter().copied().filter(|pick| pick.sticky.is_none()));
    }
    chains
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

#[cfg(test)]
mod tests {
    use super::*;

    fn chains(count: usize) -> BTreeSet<EndpointSelectionChain> {
        let plain = EndpointSelectionChain::default();
        (0..count as u32).map(|slots| EndpointSelectionChain { slots, ..plain }).collect()
    }

    #[test]
    fn only_a_large_table_keeps_unused_chains_up_to_a_limit() {
        let mut table = Table::default();
        assert_eq!(chains_to_keep(&chains(3), &table), chains(0));

        for number in 0..LARGE_TABLE_ELEMENTS {
            let element = (Set::Remote, number.to_be_bytes().to_vec());
            table.set_element(&element, Some(Value::Member), &mut Delta::new());
        }
        assert_eq!(chains_to_keep(&chains(3), &table), chains(3));
        assert_eq!(chains_to_keep(&chains(UNUSED_CHAINS_MAX + 1), &table), chains(0));
    }
}
