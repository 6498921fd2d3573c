//! Creates the mount points that lie inside a configMap, secret, projected or downwardAPI volume.
//!
//! Those volumes are mounted read-only, so the container runtime cannot create them. No container can
//! write to such a volume, so the only symbolic links in it are the kubelet's own.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Component, Path, PathBuf};

use super::model::PodModel;
use crate::runtime::engine::Mount;
use crate::runtime::volumes::Volumes;

#[derive(Debug, thiserror::Error)]
#[error("cannot create mount point {target:?} in the volume at {outer:?}: {source}")]
pub(in crate::runtime) struct MountPointError {
    target: PathBuf,
    outer: PathBuf,
    source: std::io::Error,
}

/// Creates the missing mount points for the mounts of one container.
pub(super) fn create_missing_mount_points(
    model: &PodModel,
    volumes: &Volumes,
    mounts: &[Mount],
) -> Result<(), MountPointError> {
    let read_only = model.spec().volumes.iter().flatten().filter(|volume| {
        volume.config_map.is_some()
            || volume.secret.is_some()
            || volume.projected.is_some()
            || volume.downward_api.is_some()
    });
    let read_only: BTreeSet<&Path> =
        read_only.filter_map(|volume| volumes.get(&volume.name)).map(PathBuf::as_path).collect();

    let sources: BTreeMap<PathBuf, &Path> = mounts
        .iter()
        .map(|mount| (normalize_mount_target(&mount.target), Path::new(&mount.source)))
        .collect();

    // Only the nearest enclosing mount matters, because it hides those further out.
    for (target, source) in &sources {
        let nearest = target.ancestors().skip(1).find_map(|path| sources.get_key_value(path));
        if let Some((outer, directory)) = nearest
            && read_only.contains(*directory)
            && let Ok(inside) = target.strip_prefix(outer)
        {
            create_mount_point(&directory.join(inside), source.is_dir()).map_err(|source| {
                MountPointError { target: target.clone(), outer: outer.clone(), source }
            })?;
        }
    }

    Ok(())
}

/// Keeps the last of the mounts that have one target, such as `/tmp` and `/tmp/`. Under containerd it covers
/// the others, but Docker refuses them.
pub(super) fn remove_covered_mounts(mounts: &mut Vec<Mount>) {
    let mut targets = BTreeSet::new();

    mounts.reverse();
    mounts.retain(|mount| targets.insert(normalize_mount_target(&mount.target)));
    mounts.reverse();
}

/// Normalizes a mount path as Docker does: absolute, without `.` and `..`.
pub(in crate::runtime) fn normalize_mount_target(target: &str) -> PathBuf {
    let mut path = PathBuf::from("/");
    for part in Path::new(target).components() {
        match part {
            Component::Normal(name) => path.push(name),
            Component::ParentDir => _ = path.pop(),
            _ => {}
        }
    }
    path
}

fn create_mount_point(path: &Path, is_directory: bool) -> std::io::Result<()> {
    let missing: Vec<&Path> = path.ancestors().take_while(|path| !path.exists()).collect();
    for next in missing.into_iter().rev() {
        if next == path && !is_directory {
            fs::File::options().create(true).append(true).open(next)?;
        } else {
            fs::create_dir_all(next)?;
            // Set the mode explicitly, so that the container's user can enter the directory regardless of
            // the umask.
            fs::set_permissions(next, fs::Permissions::from_mode(0o755))?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::pod::model::tests::pod_model_from_spec;
    use crate::runtime::volumes::atomic;

    #[test]
    fn the_last_mount_of_a_path_covers_the_others() {
        let targets = ["/tmp", "/tmp/a", "/b/../tmp", "/tmp/", "/c"];
        let mut mounts =
            targets.map(|target| Mount { target: target.to_owned(), ..Mount::default() }).to_vec();

        remove_covered_mounts(&mut mounts);

        let left: Vec<&str> = mounts.iter().map(|mount| mount.target.as_str()).collect();
        assert_eq!(left, ["/tmp/a", "/tmp/", "/c"]);
    }

    #[test]
    fn mount_points_are_created_in_the_nearest_volume_and_survive_updates() {
        let dir = tempfile::tempdir().unwrap();
        let (config, scratch) = (dir.path().join("config"), dir.path().join("scratch"));
        let write = |key: &str| {
            let file = atomic::File { bytes: b"1".to_vec(), mode: 0o644, user: false };
            atomic::write(&config, &[(key.to_owned(), file)].into(), &Default::default()).unwrap();
        };
        write("old");
        fs::create_dir(&scratch).unwrap();
        let model = pod_model_from_spec(serde_json::json!({"containers": [], "volumes": [
            {"name": "config", "configMap": {"name": "m"}}, {"name": "scratch", "emptyDir": {}}]}));
        let volumes = [("config".into(), config.clone()), ("scratch".into(), scratch.clone())];
        let mounts = [
            (&scratch, "/cfg/a/b"),
            (&config, "/cfg/"),
            (&scratch, "/cfg/a/b/deeper"),
            (&config.join("old"), "/cfg/file"),
            (&scratch, "/cfg/../outside"),
        ]
        .map(|(source, target)| Mount {
            source: source.display().to_string(),
            target: target.to_owned(),
            ..Mount::default()
        });
        create_missing_mount_points(&model, &volumes.into(), &mounts).unwrap();
        write("new");
        assert!(config.join("a/b").is_dir() && config.join("file").is_file());
        assert!(config.join("new").exists() && !config.join("old").is_symlink());
        for path in ["config/a/b/deeper", "scratch/deeper", "outside", "config/outside"] {
            assert!(!dir.path().join(path).exists(), "{path}");
        }
    }
}
