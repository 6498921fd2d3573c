//! Commits an object write together with its ResourceQuota usage updates, one write per namespace at a
//! time.
//!
//! All writes under a quota update the same ResourceQuota object, so of N concurrent transactions only
//! one can succeed. They queue here, and each is charged against the usage after the previous write.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::pin::pin;

use tokio::sync::Mutex;

use super::Write;
use crate::api::object_store::{Change, ObjectStore, Outcome};
use crate::api::pacer;
use crate::api::storage::{self, Companion};
use crate::object::status::Result;

/// Maximum commit attempts when the quota update conflicts. Each conflict means that a write on another
/// master succeeded.
const ATTEMPTS_MAX: usize = 100;

/// Locks that serialize quota updates, selected by a hash of the namespace. The store transaction, not
/// the lock, enforces the quota.
static QUEUES: [Mutex<()>; 64] = [const { Mutex::const_new(()) }; 64];

impl Write<'_> {
    /// Commits an object write that includes the ResourceQuota updates from [`Self::companions`]. If a
    /// quota has changed concurrently, its update is recomputed and the commit retried.
    pub(crate) async fn commit(
        &self,
        data: &ObjectStore,
        mut change: Change<'_>,
    ) -> Result<Outcome> {
        let prefix = storage::namespace_prefix("resourcequotas", "", self.namespace);
        let is_charge = |companion: &Companion| companion.key.starts_with(prefix.as_bytes());
        if !change.companions.iter().any(is_charge) {
            return data.commit(change).await;
        }
        change.companions.retain(|companion| !is_charge(companion));
        pacer::without_turns(pin!(self.commit_in_queue(data, change))).await
    }

    async fn commit_in_queue(&self, data: &ObjectStore, change: Change<'_>) -> Result<Outcome> {
        let mut hasher = DefaultHasher::new();
        (data.store().member_id(), self.namespace).hash(&mut hasher);
        let _guard = QUEUES[hasher.finish() as usize % QUEUES.len()].lock().await;

        for _ in 0..ATTEMPTS_MAX {
            let view = data.cached();
            let revision = |key: &[u8]| view.get(key).map_or(0, |entry| entry.mod_revision);
            if revision(change.key) != change.expected {
                let current = data.fresh().await?.get(change.key);
                return Ok(Outcome::Conflict(current));
            }
            if change.companions.iter().any(|other| revision(&other.key) != other.expected) {
                break;
            }

            let mut companions = self.companions(&view)?;
            companions.extend_from_slice(&change.companions);
            match data.commit(Change { companions, ..change }).await? {
                Outcome::Taken => {}
                outcome => return Ok(outcome),
            }
        }

        Ok(Outcome::Taken)
    }
}
