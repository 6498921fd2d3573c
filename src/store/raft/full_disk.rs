//! Which log entries a member still takes when its disk is nearly full.
//!
//! These decisions are made before an entry is proposed or appended. Applying it never depends on a disk.

use ::raft::eraftpb::{Entry, EntryType, Message, MessageType};

use super::node::Node;
use crate::store::disk::space::Room;
use crate::store::encoding::command;

/// The context of an append whose leader has a nearly full disk too. raft-rs does not use the field in
/// appends, so members of earlier releases ignore it.
const LEADER_IS_FULL: &[u8] = b"full";

impl Node {
    /// Tells a follower that this leader proposes only what may use the reserve.
    pub(super) fn mark_if_disk_full(&self, message: &mut Message) {
        if message.get_msg_type() == MessageType::MsgAppend && self.shared.is_disk_full() {
            message.context = LEADER_IS_FULL.to_vec();
        }
    }

    /// Returns whether to drop an append because the disk is critically full. A follower cannot reject
    /// entries, so it falls behind until space is freed. It spends its reserve only for a leader that is full
    /// as well, because ordinary writes would use it up. Entries that only delete are always accepted.
    pub(super) fn lacks_space_for(&mut self, message: &Message) -> bool {
        // ReadIndex messages also carry entries, and must not be dropped.
        if message.get_msg_type() != MessageType::MsgAppend {
            return false;
        }
        if self.update_disk_full_flags().is_none() || !self.shared.is_disk_critical() {
            return false;
        }

        let uses_reserve =
            message.context == LEADER_IS_FULL && self.space.room() >= Room::Replication;
        !uses_reserve && message.entries.iter().any(adds_data)
    }

    /// Returns the free bytes if this leader must reject a batch that a follower has forwarded.
    pub(super) fn lacks_space_for_batch(&mut self, uses_reserve: bool, data: &[u8]) -> Option<u64> {
        let free = self.update_disk_full_flags()?;
        let is_accepted =
            uses_reserve && (self.space.room() >= Room::Statuses || only_deletes(data));

        (!is_accepted).then_some(free)
    }
}

fn adds_data(entry: &Entry) -> bool {
    entry.get_entry_type() == EntryType::EntryNormal
        && !entry.data.is_empty()
        && !only_deletes(&entry.data)
}

fn only_deletes(data: &[u8]) -> bool {
    command::decode(data).is_ok_and(|command| command.only_deletes())
}
