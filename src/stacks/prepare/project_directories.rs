//! Keeps a service's data when a relative bind mount such as `./data` changes its meaning.
//!
//! `ctl` binds such a path on its node, whereas pasted text and Git make it a volume, or a copy once the
//! repository has files there. The same line of a file would then silently leave the data behind.

use std::collections::{BTreeMap, BTreeSet};

use super::Preparation;
use crate::compose::project::detached::{VOLUME_PREFIX, may_stand_for};
use crate::compose::record::Record;
use crate::model::stack::claims::HOST_PATH;
use crate::object::{Value, meta};
use crate::stacks::error::{Error, Result};
use crate::stacks::objects::{annotation, items, service_label, template};

struct Mount<'a> {
    /// The entry of the container's `volumeMounts`.
    entry: &'a Value,
    volume: &'a Value,
}

impl Mount<'_> {
    fn claim(&self) -> Option<&str> {
        self.volume["persistentVolumeClaim"]["claimName"].as_str()
    }

    /// Returns its PVC, if that stands for a directory of the project.
    fn directory_claim(&self) -> Option<&str> {
        self.claim().filter(|claim| claim.starts_with(VOLUME_PREFIX))
    }

    fn host_path(&self) -> Option<&str> {
        self.volume["hostPath"]["path"].as_str()
    }

    fn is_copied_directory(&self) -> bool {
        self.volume["secret"].is_object() && self.entry["subPath"].is_null()
    }
}

/// Returns the mounts of a workload, by their paths in the container.
fn mounts(workload: &Value) -> BTreeMap<&str, Mount<'_>> {
    let spec = &template(workload)["spec"];
    let volumes = items(&spec["volumes"]).iter();
    let volumes = BTreeMap::from_iter(volumes.map(|volume| (volume["name"].as_str(), volume)));

    let entries = items(&spec["containers"][0]["volumeMounts"]).iter();
    let mounts = entries.filter_map(|entry| {
        let volume = *volumes.get(&entry["name"].as_str())?;
        Some((entry["mountPath"].as_str()?, Mount { entry, volume }))
    });
    mounts.collect()
}

fn in_volume(claim: &str) -> String {
    format!("the volume {claim}; mount the named volume {claim} there to keep the data")
}

fn on_host(path: &str) -> String {
    format!("{path}; mount that absolute path there to keep the data")
}

/// Says where the data stays if one mount replaces the other.
fn left_behind(old: &Mount<'_>, new: &Mount<'_>, is_detached: bool) -> Option<String> {
    if let Some(claim) = old.directory_claim() {
        return new.claim().is_none().then(|| in_volume(claim));
    }

    // A committed README is enough to turn a directory of uploads into a copy.
    let hides_writes = is_detached && new.is_copied_directory() && old.entry["readOnly"] != true;
    old.host_path().filter(|_path| hides_writes || new.directory_claim().is_some()).map(on_host)
}

/// Like [`left_behind`] after `stack rm`, when only the names of the stack's `claims` tell of its mounts.
fn left_by_removed_stack(claims: &[Value], record: &Record, new: &Mount<'_>) -> Option<String> {
    let claims = claims.iter().filter(|claim| !meta::is_deleting(claim));
    let names = BTreeSet::from_iter(claims.clone().map(meta::name));
    let paths = BTreeSet::from_iter(claims.map(|claim| annotation(claim, HOST_PATH)));

    if let Some(claim) = new.directory_claim().filter(|claim| !names.contains(claim)) {
        let bound = record.bound_paths();
        let mut left = paths.into_iter().filter(|path| !bound.contains(path));
        return left.find(|path| may_stand_for(claim, path)).map(on_host);
    }
    let path = new.host_path().filter(|path| !paths.contains(path))?;
    let is_wanted = |name: &str| record.objects.iter().any(|object| meta::name(object) == name);
    names.into_iter().find(|name| may_stand_for(name, path) && !is_wanted(name)).map(in_volume)
}

impl Preparation<'_> {
    /// `is_detached` tells whether the project comes from Git or from pasted text.
    pub(super) fn check_project_directories(
        &self,
        record: &Record,
        is_detached: bool,
    ) -> Result<()> {
        if self.stack.spec.new_volumes {
            return Ok(());
        }

        let services = record.services.values().map(|service| service_label(&service.manifest));
        let services = BTreeSet::from_iter(services);
        let mut dropped = Vec::from_iter(self.live.workloads());
        let was_removed = dropped.is_empty();
        dropped.retain(|live| !services.contains(service_label(live)));

        for (name, service) in &record.services {
            // A new service may be a dropped one under another name.
            let earlier = self.live.get(&service.manifest).map_or(dropped.clone(), |own| vec![own]);
            let earlier = Vec::from_iter(earlier.into_iter().map(mounts));

            for (path, new) in mounts(&service.manifest) {
                let mut old = earlier.iter().filter_map(|mounts| mounts.get(path));
                let place = match was_removed {
                    true => left_by_removed_stack(&self.live.claims, record, &new),
                    false => old.find_map(|old| left_behind(old, &new, is_detached)),
                };
                if let Some(place) = place {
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
