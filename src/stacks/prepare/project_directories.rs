//! Keeps a service's data when a relative bind mount such as `./data` changes its meaning.
//!
//! `ctl` binds such a path on its node, whereas pasted text and Git make it a volume, or a copy once the
//! repository has files there. The same line of a file would then silently leave the data behind.

use std::collections::BTreeMap;

use super::Preparation;
use crate::compose::project::detached::VOLUME_PREFIX;
use crate::compose::record::Record;
use crate::object::Value;
use crate::stacks::error::{Error, Result};
use crate::stacks::objects::{items, template};

/// Returns the volumes that a workload mounts, by their paths in the container.
fn mounted_volumes(workload: &Value) -> BTreeMap<&str, &Value> {
    let spec = &template(workload)["spec"];
    let volumes = items(&spec["volumes"]).iter();
    let volumes = BTreeMap::from_iter(volumes.map(|volume| (volume["name"].as_str(), volume)));

    let mounts = items(&spec["containers"][0]["volumeMounts"]).iter();
    let mounts = mounts.filter_map(|mount| {
        Some((mount["mountPath"].as_str()?, *volumes.get(&mount["name"].as_str())?))
    });
    mounts.collect()
}

fn claim_of(volume: &Value) -> Option<&str> {
    volume["persistentVolumeClaim"]["claimName"].as_str()
}

/// Says where the data stays if a mount changes from one volume to the other.
fn left_behind(old: &Value, new: &Value) -> Option<String> {
    let stands_for_directory = |claim: &&str| claim.starts_with(VOLUME_PREFIX);
    if let Some(claim) = claim_of(old).filter(stands_for_directory) {
        return claim_of(new).is_none().then(|| {
            format!("the volume {claim}; mount the named volume {claim} there to keep the data")
        });
    }

    claim_of(new).filter(stands_for_directory)?;
    let path = old["hostPath"]["path"].as_str()?;
    Some(format!("{path}; mount that absolute path there to keep the data"))
}

impl Preparation<'_> {
    pub(super) fn check_project_directories(&self, record: &Record) -> Result<()> {
        if self.stack.spec.new_volumes {
            return Ok(());
        }

        for (name, service) in &record.services {
            let Some(before) = self.live.get(&service.manifest).map(mounted_volumes) else {
                continue;
            };
            for (path, new) in mounted_volumes(&service.manifest) {
                if let Some(place) = before.get(path).and_then(|old| left_behind(old, new)) {
                    return Err(Error::Refused(format!(
                        "{name} would get other files at {path}, and leave its data behind in \
                         {place}, or pass --new-volumes to go on without it"
                    )));
                }
            }
        }
        Ok(())
    }
}
