//! Applies the desired state to the nftables table of one family, one transaction per sync.
//!
//! Startup also applies only a diff, so the previous process's rules keep working. The table is replaced
//! if its chains, rules or sets are not what this release would create: after an upgrade, a change of a
//! CIDR, a flush, or a restore by nft. The replacement is atomic and keeps the Services and their session
//! affinity.

use std::collections::BTreeSet;

use super::layout::{self, EndpointSelectionChain, Layout, SETS, Set};
use super::merged::{self, Delta, Table};
use super::planner::{Elements, Value};
use super::{affinity, all_ports, ipvs};
use crate::net::netlink::{Error, Result, Socket, default_if_unreadable};
use crate::net::nft::ruleset::{self, Element, TableId};
use crate::net::nft::{TABLE, Transaction, Verdict};
use crate::reconcile::ObjectKey;
use crate::stdx::net::ip::{Family, HasFamily};

/// The table in which kernel features are probed. It exists only within a transaction.
pub(crate) const PROBE_TABLE: &str = "clusterd-trial";

/// The number of elements from which a table keeps unused endpoint selection chains.
const LARGE_TABLE_ELEMENTS: usize = 20_000;
/// Beyond this number, the unused chains are deleted.
const UNUSED_CHAINS_MAX: usize = 256;

/// Manages the table `ip clusterd` or `ip6 clusterd`.
pub(super) struct KernelTable {
    layout: Layout,
    /// The endpoint selection chains that exist in the kernel.
    picks: BTreeSet<EndpointSelectionChain>,
}

impl HasFamily for KernelTable {
    fn family(&self) -> Family {
        self.layout.family()
    }
}

impl KernelTable {
    /// Creates the table's sets and static rules if needed. Keeps elements left by a previous process.
    pub(super) fn open(socket: &mut Socket, layout: Layout) -> Result<Self> {
        let mut kernel = Self { layout, picks: BTreeSet::new() };
        kernel.ensure_layout(socket)?;
        Ok(kernel)
    }

    /// Writes the sets and static rules unless they are intact, and keeps the elements that the table has.
    pub(super) fn ensure_layout(&mut self, socket: &mut Socket) -> Result<()> {
        if !self.has_expected_layout(socket)? && !self.is_leaving_ipvs_mode(socket)? {
            let existing = self.read_existing_services(socket);
            if let Err(error) = self.replace_table(socket, &existing) {
                tracing::debug!(%error, "failed to migrate nftables Service rules; starting empty");
                self.replace_table(socket, &Table::default())?;
            }
        }

        Ok(())
    }

    /// Returns whether the table is still that of IPVS mode. It lacks the endpoints, so it must remain
    /// until the first resync.
    fn is_leaving_ipvs_mode(&self, socket: &mut Socket) -> Result<bool> {
        let chains = self.id().chain_names(socket)?;
        Ok(self.layout.ipvs_placeholder.is_none()
            && chains.iter().any(|chain| chain == ipvs::rules::PREROUTING_CHAIN))
    }

    fn add_pick_chain(&self, transaction: &mut Transaction, pick: EndpointSelectionChain) {
        layout::add_selection_chain(transaction, &self.layout, pick);
        if self.layout.ipvs_placeholder.is_some() {
            ipvs::rules::add_mark_rule(transaction, &pick.to_string());
        }
    }

    fn id(&self) -> TableId {
        TableId::of(self.family(), TABLE)
    }

    /// Probes whether nftables supports the `socket` expression, which may need a kernel module.
    pub(super) fn supports_socket_match(&self, socket: &mut Socket) -> bool {
        let mut transaction = Transaction::of(self.family(), PROBE_TABLE);
        transaction.add_table().add_chain("rule", None).add_rule("rule", |rule| {
            rule.has_local_socket().verdict(Verdict::Accept);
        });
        transaction.delete_table();

        let result = transaction.commit(socket, "probe the socket expression");
        result
            .inspect_err(|error| {
                tracing::warn!(%error, "cluster DNS cannot fail over to other nodes: the kernel \
                    rejected the nftables socket expression (is the nft_socket module missing?)");
            })
            .is_ok()
    }

    /// Applies a diff of set elements to nftables. If this fails, the table was probably modified
    /// externally and needs a full resync.
    pub(super) fn apply(
        &mut self,
        socket: &mut Socket,
        table: &Table,
        delta: &Delta,
    ) -> Result<()> {
        let mut transaction = Transaction::of(self.family(), TABLE);
        self.write_changes(&mut transaction, &self.picks, table, delta);
        let invalidates_affinity = affinity::write_timeouts(&mut transaction, delta);
        transaction.commit(socket, "update service rules")?;

        self.picks = chains_to_keep(&self.picks, table);
        if invalidates_affinity {
            affinity::delete_invalid_entries(socket, self.family(), table)?;
        }
        Ok(())
    }

    /// Adds elements to plain sets, which may have them already. It changes no chain, so the table need not
    /// be in sync.
    pub(super) fn add_members(&self, socket: &mut Socket, additions: &Delta) -> Result<()> {
        let mut transaction = Transaction::of(self.family(), TABLE);
        merged::write(&mut transaction, additions);
        transaction.commit(socket, "add members to sets")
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

        merged::write(transaction, delta);
        for pick in existing.difference(&wanted) {
            transaction.delete_chain(&pick.to_string());
        }
    }

    /// Compares the whole nftables table with the desired state and repairs it. Returns the number of
    /// changed set elements.
    pub(super) fn resync(&mut self, socket: &mut Socket, table: &Table) -> Result<usize> {
        if self.has_expected_layout(socket)? {
            let elements = match self.read_elements(socket) {
                // A change of any table interrupts the reading, which takes seconds in a large cluster.
                Err(Error::Unsteady(_)) => return self.replace_table(socket, table),
                result => result?,
            };
            if self.has_affinity_timeouts_of(socket, &elements)? {
                let delta = table.difference(&elements);
                self.apply(socket, table, &delta)?;
                affinity::delete_invalid_entries(socket, self.family(), table)?;
                return Ok(delta.len());
            }
        }

        if !self.is_leaving_ipvs_mode(socket)? {
            tracing::info!(
                "recreating the nftables table `{}`, which was changed externally",
                self.id()
            );
        }
        self.replace_table(socket, table)
    }

    /// Reads the elements of all managed sets from the kernel.
    pub(super) fn read_elements(&self, socket: &mut Socket) -> Result<Elements> {
        let mut found = Elements::new();
        for set in Set::ALL {
            for (key, data) in all_ports::read_set(socket, self.family(), set)? {
                found.insert((set, key), Value::from_data(&data));
            }
        }
        Ok(found)
    }

    /// Reads the elements that a table of any release has, so that its Services work until the first sync.
    fn read_existing_services(&self, socket: &mut Socket) -> Table {
        let mut elements = Elements::new();
        for set in Set::ALL {
            // The table or the set may not exist.
            let found = default_if_unreadable(all_ports::read_set(socket, self.family(), set));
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
    fn has_expected_layout(&mut self, socket: &mut Socket) -> Result<bool> {
        let id = self.id();
        if !ruleset::active_tables(socket)?.contains(&id) {
            return Ok(false);
        }

        let found = id.chains(socket)?;
        self.picks = found.keys().filter_map(|chain| chain.parse().ok()).collect();

        let mut expected = Transaction::of(self.family(), TABLE);
        layout::replace_table(&mut expected, &self.layout);
        for pick in &self.picks {
            self.add_pick_chain(&mut expected, *pick);
        }
        affinity::add_rules(&mut expected, &self.picks);

        let sets = id.set_names(socket)?;
        let mut expected_sets = SETS.iter().chain([&affinity::TIMEOUTS, &all_ports::MAP]);
        Ok(expected_sets.all(|spec| sets.iter().any(|name| name == spec.name))
            && ruleset::have_same_structure(&found, &expected.into_chains()))
    }

    fn has_affinity_timeouts_of(&self, socket: &mut Socket, elements: &Elements) -> Result<bool> {
        let found = self.id().entries(socket, affinity::TIMEOUTS.name)?;
        let found: BTreeSet<_> = found.into_iter().map(|(key, _)| key).collect();
        let expected = elements
            .iter()
            .filter_map(|(key, value)| affinity::timeout_key(key, value, self.family()));
        Ok(found == expected.collect::<BTreeSet<_>>())
    }

    /// Reads the session affinity entries that are valid for `table`, from a table of any release.
    fn read_affinity_entries(&self, socket: &mut Socket, table: &Table) -> Result<Vec<Element>> {
        // The table or the map may not exist.
        let mut entries = default_if_unreadable(affinity::read_entries(socket, self.family()));

        // In version 2 of the layout, the client's address was the first part of the key.
        let chains = self.id().chain_names(socket)?;
        if chains.contains(&self.layout.marker_chain_of_version(2)) {
            entries.retain(|entry| entry.key.len() >= 4);
            entries.iter_mut().for_each(|entry| entry.key.rotate_left(4));
        }

        entries.retain(|entry| {
            entry.expires_in_ms > 0 && affinity::is_valid(entry, self.family(), table)
        });
        Ok(entries)
    }

    /// Replaces the nftables table in one transaction. Returns the number of set elements.
    fn replace_table(&mut self, socket: &mut Socket, table: &Table) -> Result<usize> {
        let everything = table.difference(&Elements::new());

        let mut transaction = Transaction::of(self.family(), TABLE);
        layout::replace_table(&mut transaction, &self.layout);
        self.write_changes(&mut transaction, &BTreeSet::new(), table, &everything);
        affinity::write_timeouts(&mut transaction, &everything);
        transaction
            .add_expiring_elements(affinity::MAP, &self.read_affinity_entries(socket, table)?);

        transaction.commit(socket, &format!("create table `{}`", self.id()))?;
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

/// Deletes the tables of both families. Returns whether any existed.
pub fn remove_tables() -> Result<bool> {
    let mut socket = Socket::open()?;
    let mut existed = false;

    for family in Family::ALL {
        let id = TableId::of(family, TABLE);
        if id.exists(&mut socket)? {
            let mut transaction = Transaction::of(family, TABLE);
            transaction.delete_table();
            transaction.commit(&mut socket, &format!("delete table `{id}`"))?;
            existed = true;
        }
    }

    Ok(existed)
}

/// Describes the tables that exist.
pub(crate) fn inventory() -> anyhow::Result<Vec<String>> {
    let mut socket = Socket::open()?;
    let mut found = Vec::new();

    for id in Family::ALL.map(|family| TableId::of(family, TABLE)) {
        if id.exists(&mut socket)? {
            found.push(format!("nftables table {id}"));
        }
    }

    Ok(found)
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
