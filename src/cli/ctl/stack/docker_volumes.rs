//! Keeps a deployment from starting empty beside the volumes that Docker has for the same project.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};

use super::kind;
use super::objects::{self, Stack};
use crate::cli::ctl::images;
use crate::compose::names::object_name;
use crate::compose::project::model::Project;
use crate::compose::record::Record;
use crate::object::meta;

/// Fails if `record` has a new PVC for which this machine's Docker has a volume.
pub(super) async fn check_none_is_left_behind(
    stack: &Stack<'_>,
    project: &Project,
    record: &Record,
) -> Result<()> {
    let wanted = record.objects.iter().filter(|object| kind(object) == "PersistentVolumeClaim");
    let mut new = BTreeSet::from_iter(wanted.map(meta::name));
    if new.is_empty() {
        return Ok(());
    }

    let Stack { session, name, namespace } = stack;
    for claim in objects::list(session, &["persistentvolumeclaims"], namespace, "").await? {
        new.remove(meta::name(&claim));
    }
    if new.is_empty() {
        return Ok(());
    }

    // A user who cannot reach Docker has not run the project with it.
    let listed = images::docker(&["volume", "ls", "--quiet"]).await.unwrap_or_default();
    let present = BTreeSet::from_iter(listed.lines());

    let mut commands = String::new();
    for (key, volume) in &project.volumes {
        let claim = object_name(volume.name.as_deref().unwrap_or(key));
        let mut names = [*name, project.name_in_compose.as_str()]
            .into_iter()
            .map(|project| volume.name.clone().unwrap_or_else(|| format!("{project}_{key}")));

        if let Some(found) = names.find(|name| new.contains(&*claim) && present.contains(&**name)) {
            commands += &format!(
                "\n  sudo clusterd ctl volume import {found} {claim} --stack {name} -n {namespace}"
            );
        }
    }
    ensure!(
        commands.is_empty(),
        "the stack would start empty, although Docker has volumes of this project; pass --new-volumes if \
         you want that, or else stop the project's containers and copy its data first:{commands}"
    );
    Ok(())
}
