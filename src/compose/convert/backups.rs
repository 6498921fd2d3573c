//! Converts `x-clusterd.backup` to a choice for each PVC that it concerns.

use std::collections::BTreeMap;
use std::path::Path;

use k8s_openapi::api::core::v1::Volume;

use super::Converter;
use crate::compose::names::label_value;
use crate::model::stack::claims::{OPTED_OUT_EXPORTS, anonymous_name, host_path_name};
use crate::model::stack::system_paths::may_hold_data;

/// The key for all anonymous volumes of a service, among them the `VOLUME`s of its image.
const ANONYMOUS: &str = "anonymous";

impl Converter<'_> {
    /// Returns the choices by the name of the first PVC for each mount.
    pub(super) fn convert_backup_choices(&mut self) -> BTreeMap<String, bool> {
        let mut choices = BTreeMap::new();
        for (target, &is_wanted) in &self.service.extension.backup {
            let export = self.volume_at(target).filter(|volume| volume.nfs.is_some() && !is_wanted);
            if let Some(name) = export.map(|volume| volume.name.clone()) {
                self.add_to_list(OPTED_OUT_EXPORTS, name);
                continue;
            }

            match self.claim_at(target) {
                Ok(claim) => choices.extend(claim.map(|claim| (claim, is_wanted))),
                Err(reason) => self.refuse("x-clusterd.backup", &format!("{target}: {reason}")),
            }
        }
        choices
    }

    fn volume_at(&self, target: &str) -> Option<&Volume> {
        let mut mounts = self.container.volume_mounts.iter().flatten();
        let mount = mounts.find(|mount| Path::new(&mount.mount_path) == Path::new(target))?;
        self.pod.volumes.iter().flatten().find(|volume| volume.name == mount.name)
    }

    /// Returns the PVC for a path of the container. A copy of local files has none, and is part of the stack.
    fn claim_at(&self, target: &str) -> Result<Option<String>, &'static str> {
        if target == ANONYMOUS {
            return Ok(Some(anonymous_name(&label_value(self.name))));
        }

        let is_external =
            |name: &str| self.output.external.iter().any(|external| external.name == name);

        match self.volume_at(target) {
            None => Err(
                "name the path in the container of one of the service's volumes, or `anonymous`",
            ),
            Some(Volume { secret: Some(_), .. }) => Ok(None),
            Some(Volume { persistent_volume_claim: Some(source), .. })
                if is_external(&source.claim_name) =>
            {
                Err(
                    "the stack does not own this volume; annotate its PVC with backup.clusterd.io/schedule",
                )
            }
            Some(Volume { persistent_volume_claim: Some(source), .. }) => {
                Ok(Some(source.claim_name.clone()))
            }
            Some(Volume { host_path: Some(source), .. })
                if may_hold_data(Path::new(&source.path)) =>
            {
                Ok(Some(host_path_name(&self.inputs.stack, Path::new(&source.path))))
            }
            Some(Volume { empty_dir: Some(source), .. }) if source.medium.is_none() => Err(
                "a service's anonymous volumes share their backups; write `anonymous`, or name the volume",
            ),
            Some(_) => {
                Err("a system path, a tmpfs, an NFS export and an image are never backed up")
            }
        }
    }
}
