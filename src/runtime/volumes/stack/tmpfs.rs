//! Gives a stack's container an empty tmpfs at each start, as Docker does.
//!
//! An `emptyDir` outlives its container, so a program would find the PID and lock files of its last run.

use std::fs;
use std::io;
use std::path::Path;

use crate::object::annotations::{COPY_FROM_IMAGE, STACK_LABEL};
use crate::reconcile::Object;
use crate::runtime::pod::model::{ContainerKind, PodContainer, PodModel};
use crate::runtime::volumes::Volumes;
use crate::stdx::tasks::blocking::run_in_place;

/// Empties the tmpfs mounts of a service's container that starts again. A named volume in memory keeps
/// its files if the node has filled it from the image.
pub(in crate::runtime) fn empty(
    model: &PodModel,
    unit: &PodContainer,
    volumes: &Volumes,
) -> io::Result<()> {
    let is_only_container =
        unit.kind == ContainerKind::Regular && model.spec().containers.len() == 1;
    if model.pod.label(STACK_LABEL).is_none() || !is_only_container {
        return Ok(());
    }

    let named = Vec::from_iter(model.pod.annotation(COPY_FROM_IMAGE).unwrap_or("").split(','));
    for volume in model.spec().volumes.iter().flatten() {
        let medium = volume.empty_dir.as_ref().and_then(|source| source.medium.as_deref());
        if medium == Some("Memory")
            && !named.contains(&volume.name.as_str())
            && let Some(path) = volumes.get(&volume.name)
        {
            run_in_place(|| remove_entries(path))?;
        }
    }
    Ok(())
}

/// Follows no symbolic link, because the container has chosen their targets.
fn remove_entries(directory: &Path) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        match entry.file_type()?.is_dir() {
            true => fs::remove_dir_all(entry.path())?,
            false => fs::remove_file(entry.path())?,
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Pod;
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn only_the_tmpfs_of_a_stack_is_emptied() {
        let [scratch, disk] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        fs::write(disk.path().join("kept"), "").unwrap();
        fs::create_dir_all(scratch.path().join("run/lock")).unwrap();
        std::os::unix::fs::symlink(disk.path(), scratch.path().join("link")).unwrap();

        let volumes = Volumes::from([
            ("scratch".to_owned(), scratch.path().to_owned()),
            ("disk".to_owned(), disk.path().to_owned()),
        ]);
        let entries_left = |labels: Value| {
            let pod = json!({"metadata": {"labels": labels}, "spec": {"containers": [{"name": "a"}],
                "volumes": [{"name": "scratch", "emptyDir": {"medium": "Memory"}},
                    {"name": "disk", "emptyDir": {}}]}});
            let model = PodModel::new(Pod::from_value(pod).unwrap().into());
            empty(&model, &model.units[0], &volumes).unwrap();
            [&scratch, &disk].map(|directory| fs::read_dir(directory).unwrap().count())
        };

        assert_eq!(entries_left(json!({})), [2, 1]);
        assert_eq!(entries_left(json!({STACK_LABEL: "shop"})), [0, 1]);
    }
}
