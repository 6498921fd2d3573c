//! The node's records of claims, and the file that keeps them.
//!
//! A claim is recorded before a driver is asked to prepare it, and forgotten after all have unprepared it.
//! So it can be released after any crash, even if its pod and the claim itself have left the API.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::messages::{PreparedDevice, ResourceClaimId};
use crate::object::Value;

pub(super) const FILE: &str = "resource-claims.json";
const VERSION: u32 = 1;

#[derive(Debug, thiserror::Error)]
pub(super) enum ReadError {
    #[error(transparent)]
    Io(#[from] std::io::Error),
    #[error(transparent)]
    Syntax(#[from] serde_json::Error),
    #[error("it has version {0}, and this release reads version {VERSION}")]
    Version(String),
}

#[derive(Serialize, Deserialize)]
pub(super) struct Records {
    version: u32,
    pub claims: Vec<ClaimRecord>,
    /// The drivers that have registered, and may have left ResourceSlices for this node.
    pub drivers: BTreeSet<String>,
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct ClaimRecord {
    pub claim: ResourceClaimId,
    /// Identifies the allocated devices. A claim keeps its uid when it is allocated again.
    pub allocation: BTreeSet<String>,
    /// The uids of the pods that use the claim.
    pub pods: BTreeSet<String>,
    pub parts: Vec<DriverPart>,
}

/// One driver's part of a claim.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct DriverPart {
    pub driver: String,
    /// `None` until the driver has prepared them.
    pub devices: Option<Vec<PreparedDevice>>,
    #[serde(skip)]
    pub progress: Progress,
}

/// What this process has seen a driver do. It is not stored, because a reboot may undo it.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Progress {
    #[default]
    Uncertain,
    Prepared,
    Unprepared,
}

impl Default for Records {
    fn default() -> Self {
        Self { version: VERSION, claims: Vec::new(), drivers: BTreeSet::new() }
    }
}

impl Records {
    pub fn read(path: &Path) -> Result<Self, ReadError> {
        let bytes = match std::fs::read(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Self::default()),
            read => read?,
        };

        let untyped: Value = serde_json::from_slice(&bytes)?;
        if untyped["version"] != VERSION {
            return Err(ReadError::Version(untyped["version"].to_string()));
        }
        Ok(serde_json::from_slice(&bytes)?)
    }

    pub fn held_by(&self, pod: &str) -> impl Iterator<Item = &ClaimRecord> {
        self.claims.iter().filter(move |record| record.pods.contains(pod))
    }

    pub fn find_held(&self, pod: &str, name: &str) -> Option<&ClaimRecord> {
        self.held_by(pod).find(|record| record.claim.name == name)
    }

    pub fn part_mut(&mut self, claim: &ResourceClaimId, driver: &str) -> Option<&mut DriverPart> {
        let record = self.claims.iter_mut().find(|record| record.claim == *claim)?;
        record.parts.iter_mut().find(|part| part.driver == driver)
    }

    /// Returns the drivers of a pod's claims.
    pub fn drivers_of(&self, pod: &str) -> BTreeSet<String> {
        self.held_by(pod).flat_map(|record| &record.parts).map(|part| part.driver.clone()).collect()
    }

    /// Returns the pod's claims that a driver has yet to bring to `goal`. They become uncertain, because a
    /// call that fails may have done some of its work.
    pub fn begin_call(&mut self, pod: &str, driver: &str, goal: Progress) -> Vec<ResourceClaimId> {
        let mut claims = Vec::new();
        for record in self.claims.iter_mut().filter(|record| record.pods.contains(pod)) {
            if let Some(part) = record.parts.iter_mut().find(|part| part.driver == driver)
                && part.progress != goal
            {
                part.progress = Progress::Uncertain;
                claims.push(record.claim.clone());
            }
        }
        claims
    }
}

impl ClaimRecord {
    pub fn has_devices(&self) -> bool {
        self.parts.iter().all(|part| part.devices.is_some())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const VERSION_1: &str = r#"{"version": 1, "drivers": ["d"], "claims": [{
        "claim": {"namespace": "n", "uid": "u", "name": "c"}, "allocation": ["r d p a "], "pods": ["web"],
        "parts": [{"driver": "d", "devices": [
            {"requests": ["r"], "pool": "p", "name": "a", "cdi_names": ["d/x=a"], "share_id": null}]}]}]}"#;

    #[test]
    fn the_first_version_is_read_and_a_later_one_is_refused() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, VERSION_1).unwrap();
        assert!(Records::read(file.path()).unwrap().find_held("web", "c").unwrap().has_devices());

        std::fs::write(&file, r#"{"version": 2}"#).unwrap();
        assert!(matches!(Records::read(file.path()), Err(ReadError::Version(_))));
    }
}
