//! Has nodes erase a volume's unused data, at once or after a time limit.
//!
//! A caller only says which data it believes to be unused. Each function reads the objects past the caches,
//! asks the nodes, and lets the planner decide again right before its request. If the data is needed after
//! all, nothing is sent. `repository::maintenance` does the same for backups.

use super::error::{Error, Result};
use super::planner::copy::{DataCopy, Place};
use super::state::State;
use super::survey;
use super::volume::LocalVolume;
use crate::model::storage::PvcOrVolume;
use crate::model::volume_copies::{KeepReason, Request};
use crate::model::volume_names::{NodeName, PvcName, VolumeHandle};
use crate::model::volume_operations::HELD_BY;
use crate::reconcile::{Object, ObjectKey};
use crate::volume_worker::job::Origin;

/// What one node has of one volume.
pub(super) struct DataOnNode<'a> {
    pvc: PvcName,
    volume: VolumeHandle<'a>,
    node: NodeName<'a>,
    origin: &'a Origin,
}

impl<'a> DataOnNode<'a> {
    pub fn new(origin: &'a Origin, node: NodeName<'a>) -> Result<Self> {
        let pvc = PvcName(ObjectKey::new(&origin.namespace, &origin.claim));
        Ok(Self { pvc, volume: VolumeHandle::parse(&origin.handle)?, node, origin })
    }

    /// Turns the data that the volume has left on the node into retained data. Returns why it is retained, or
    /// `None` if the node had nothing.
    pub async fn retire_former(&self, state: &State) -> Result<Option<KeepReason>> {
        let NodeName(node) = self.node;
        let volumes = [self.fetch_settled(state).await?];
        let has_data = survey::ask(state, node, &volumes).await?.iter().any(|data| data.is_present);
        let planner = survey::fresh(state, &volumes).await?;

        // The nodes may have taken long to answer.
        let volume = self.fetch_settled(state).await?;
        let planned = match volume.former_nodes().remove(node) {
            Some(planned) if volume.node() != node => planned,
            _ => return Err(self.changed()),
        };

        // The node erases the data when its time limit ends. So the planner sets no limit if the volume now
        // lacks its data, or if this data is not the generation right before the live one.
        let reason = planner.reason_to_keep_former(&survey::facts(state, &volume), node, planned);
        tracing::info!(claim = %self.pvc, node, ?reason, "retiring a volume's former data");
        self.send(state, &Request::Retire(state.keep(&volume.origin, reason))).await?;
        Ok(has_data.then_some(reason))
    }

    /// Turns the node's standby into retained data, unless the volume still uses that standby.
    pub async fn retire_unneeded_standby(&self, state: &State) -> Result<()> {
        match LocalVolume::fetch(&state.client, &self.pvc.0).await {
            Ok(volume) if self.is_standby_of(&volume) => return Ok(()),
            // The cluster snapshot may be older than this standby.
            Ok(volume) if volume.is_unverified() => return Ok(()),
            Ok(volume) => _ = survey::fresh(state, &[volume]).await?,
            Err(Error::Unbound(_) | Error::NotLocalPath(_)) => {}
            Err(Error::Api(status)) if status.is_not_found() => {}
            Err(error) => return Err(error),
        }

        survey::read_inventory(state, self.node.0).await?;

        // The standby gets a time limit only if another copy has all its writes, or its PVC was deleted.
        self.retire_standby(state, self.reason_to_keep_standby(state)).await
    }

    /// Turns the node's standby into retained data without a time limit. That erases nothing.
    pub async fn retain_standby(&self, state: &State) -> Result<()> {
        self.retire_standby(state, KeepReason::SetAside).await
    }

    /// Erases retained data of a branch that an administrator has discarded.
    pub async fn discard(&self, state: &State, retained: &DataCopy) -> Result<()> {
        let volume = self.fetch_settled(state).await?;
        let planner = survey::fresh(state, std::slice::from_ref(&volume)).await?;
        if !planner.to_discard(&survey::facts(state, &volume)).contains(&retained) {
            return Err(self.changed());
        }

        // These writes may exist nowhere else. An administrator has given them up with `discard-branch`.
        tracing::info!(claim = %self.pvc, %retained, "erasing retained data of a discarded branch");
        self.send(state, &Request::Discard { id: retained.id.clone() }).await
    }

    pub fn is_standby_of(&self, volume: &LocalVolume) -> bool {
        volume.origin.handle == self.volume.as_str()
            && volume.standby().is_some_and(|standby| NodeName(&standby.node) == self.node)
    }

    /// Reads the volume. Fails if the PVC has another by now, or if it is not yet clear which data is live.
    async fn fetch_settled(&self, state: &State) -> Result<LocalVolume> {
        let volume = LocalVolume::fetch(&state.client, &self.pvc.0).await?;
        let is_settled = volume.origin.handle == self.volume.as_str()
            && volume.object.annotation(HELD_BY).is_none()
            && !volume.is_unverified();

        if is_settled { Ok(volume) } else { Err(self.changed()) }
    }

    fn changed(&self) -> Error {
        Error::Changed(self.origin.claim.clone())
    }

    fn reason_to_keep_standby(&self, state: &State) -> KeepReason {
        let handle = self.volume.as_str();
        let is_deleted = state.volume_with_handle(handle).is_none_or(|volume| {
            let policy = volume
                .spec
                .as_ref()
                .and_then(|spec| spec.persistent_volume_reclaim_policy.as_deref());
            volume.phase() == "Released" && policy == Some("Delete")
        });

        let is_own = |origin: &Origin| origin.handle == handle;
        let namespaces = state.catalog.namespaces().into_iter();
        let copies = namespaces.flat_map(|namespace| state.catalog.copies(&namespace, &is_own));
        let planner = survey::planner(state, copies.collect(), &[]);

        match planner.find(handle, &Place::Standby, self.node.0) {
            Some(standby) => planner.reason_to_keep_standby(standby, is_deleted),
            // A node lists neither an incomplete standby nor one whose state it has failed to read. It
            // removes the first kind whatever the reason, and the second kind may have any writes.
            None => KeepReason::SetAside,
        }
    }

    async fn retire_standby(&self, state: &State, reason: KeepReason) -> Result<()> {
        tracing::info!(claim = %self.pvc, node = self.node.0, ?reason, "retiring a standby");
        self.send(state, &Request::RetireReplica(state.keep(self.origin, reason))).await
    }

    async fn send(&self, state: &State, request: &Request) -> Result<()> {
        state.nodes.run(self.node.0, request).await?;
        survey::read_inventory(state, self.node.0).await
    }
}
