//! Applies rulesets to the table `ip clusterd-policy`, one transaction each, and verifies the table.

use std::collections::BTreeSet;

use super::layout::{self, DIRECTIONS, isolated_pods_map};
use super::plan::{Ruleset, SetKind};
use super::{Settings, TABLE};
use crate::net::netlink::{Result, Socket};
use crate::net::nft::Transaction;
use crate::net::nft::ruleset::{self, TableId};

/// Manages the table in the network namespace of the thread that opened it. Its methods block.
pub(super) struct PolicyTable {
    socket: Socket,
    /// The table's contents, if they are known.
    applied: Option<Ruleset>,
}

impl PolicyTable {
    pub(super) fn open() -> Result<Self> {
        Ok(Self { socket: Socket::open()?, applied: None })
    }

    /// Returns the netlink port ID that identifies our own transactions in notifications.
    pub(super) fn port(&self) -> Result<u32> {
        self.socket.port()
    }

    /// Makes the next [`Self::apply`] replace the table.
    pub(super) fn request_replacement(&mut self) {
        self.applied = None;
    }

    /// Requests a replacement if the table is not what was applied. Replacing it unconditionally after
    /// lost notifications could lose them again, without end.
    pub(super) fn verify(&mut self, settings: &Settings) {
        let applied = self.applied.take();
        self.applied = applied.filter(|applied| {
            self.contains(settings, applied).unwrap_or_else(|error| {
                tracing::debug!(%error, "failed to read the network policy table");
                false
            })
        });
    }

    pub(super) fn apply(&mut self, settings: &Settings, ruleset: Ruleset) -> Result<()> {
        if let Some(applied) = self.applied.take() {
            let mut transaction = Transaction::on(TABLE);
            layout::write_changes(&mut transaction, settings, &applied, &ruleset);
            match transaction.commit(&mut self.socket, "update network policy rules") {
                Ok(()) => {
                    self.applied = Some(ruleset);
                    return Ok(());
                }
                Err(error) => tracing::info!(%error, "recreating the nftables table `ip {TABLE}`"),
            }
        }

        let transaction = layout::replace_table(settings, &ruleset);
        transaction.commit(&mut self.socket, "create table `ip clusterd-policy`")?;
        tracing::debug!(chains = ruleset.chains.len(), "created the network policy table");
        self.applied = Some(ruleset);
        Ok(())
    }

    /// Deletes the table. Succeeds if it does not exist.
    pub(super) fn remove(&mut self) -> Result<()> {
        self.applied = None;
        let mut transaction = Transaction::on(TABLE);
        transaction.add_table().delete_table();
        transaction.commit(&mut self.socket, "delete table `ip clusterd-policy`")
    }

    /// Returns whether the table has the chains, the kinds of rules and the set elements of `expected`.
    fn contains(&mut self, settings: &Settings, expected: &Ruleset) -> Result<bool> {
        let id = TableId::ip(TABLE);
        let chains = layout::replace_table(settings, expected).into_chains();
        if !ruleset::active_tables(&mut self.socket)?.contains(&id)
            || !ruleset::have_same_structure(&id.chains(&mut self.socket)?, &chains)
        {
            return Ok(false);
        }

        let mut read_keys = |set: &str| -> Result<BTreeSet<Vec<u8>>> {
            Ok(id.elements(&mut self.socket, set)?.into_iter().map(|element| element.key).collect())
        };
        for direction in DIRECTIONS {
            let pods = expected.isolated.iter().filter(|pod| pod.0 == direction);
            let keys: BTreeSet<_> = pods.map(|pod| pod.1.octets().to_vec()).collect();
            if read_keys(isolated_pods_map(direction))? != keys {
                return Ok(false);
            }
        }

        for (name, set) in &expected.sets {
            let mut keys = read_keys(name)?;
            if set.kind == SetKind::Ranges && !set.keys.contains(&[0_u8; 4][..]) {
                // This key only marks the addresses before the first range.
                keys.remove(&[0_u8; 4][..]);
            }
            if keys != set.keys {
                return Ok(false);
            }
        }

        Ok(true)
    }
}
