//! Reserves disk space on nodes before a restore or a move writes, so that two operations cannot count on the
//! same free space.

use std::collections::HashMap;

use tokio::sync::watch;

use super::calls::Nodes;
use super::error::Result;
use super::planner::promote::check_room;
use crate::volume_worker::job::Origin;

/// The reserved bytes, by node.
#[derive(Default)]
pub(super) struct Space(watch::Sender<HashMap<String, u64>>);

pub(super) struct Reservation<'a> {
    space: &'a Space,
    node: String,
    bytes: u64,
}

impl Space {
    /// Reserves `bytes` on a node. Waits if other operations' reservations are in the way, and fails if the
    /// bytes cannot fit.
    pub async fn reserve(&self, nodes: &Nodes, node: &str, bytes: u64) -> Result<Reservation<'_>> {
        let mut changes = self.0.subscribe();
        loop {
            // A reservation that ends during the call may have been written after the node looked.
            let before = changes.borrow_and_update().get(node).copied().unwrap_or(0);
            let room = nodes.room(node).await?;
            check_room(node, bytes, room)?;

            let is_granted = self.0.send_if_modified(|all| {
                let reserved = all.entry(node.to_owned()).or_default();
                let fits = before.max(*reserved) <= room - bytes;
                if fits {
                    *reserved += bytes;
                }
                fits
            });
            if is_granted {
                return Ok(Reservation { space: self, node: node.to_owned(), bytes });
            }

            // It fails only without the sender, which is borrowed.
            changes.changed().await.ok();
        }
    }
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        self.space.0.send_modify(|all| {
            *all.entry(self.node.clone()).or_default() -= self.bytes;
            all.retain(|_, bytes| *bytes > 0);
        });
    }
}

/// Returns the size of the disk image that a volume with an enforced size needs beside its copied files.
pub(super) fn image_bytes(volume: &Origin) -> u64 {
    if volume.enforce_size { volume.capacity_bytes.unsigned_abs() } else { 0 }
}
