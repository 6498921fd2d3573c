//! Disaster recovery: repair of a corrupt member, recovery from quorum loss, backup and restore.

pub(super) mod corruption;
pub(super) mod export;
pub(super) mod quorum_loss;
