//! Rewrites a project so that its mounts lead into the exported folder.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Component, Path, PathBuf};

use anyhow::Result;
use serde_json::{Map, Value, json};

use crate::cli::ctl::output::notice;
use crate::compose::names::{external_name, label_value, object_name};
use crate::compose::project::model::{Mount, Project};
use crate::model::stack::claims::{anonymous_name, target_of};

/// What the folder has.
pub(super) struct Layout<'a> {
    pub folder: &'a Path,
    /// The place of each bound path that was copied.
    pub paths: BTreeMap<PathBuf, PathBuf>,
    /// By service.
    pub images: BTreeMap<String, String>,
    /// The `VOLUME`s of each service's image.
    pub declared_volumes: BTreeMap<String, Vec<PathBuf>>,
}

/// Returns a path that is relative, and cannot lead upwards.
pub(super) fn plain(path: &Path) -> PathBuf {
    path.components().filter(|part| matches!(part, Component::Normal(_))).collect()
}

pub(super) fn volume_place(claim: &str) -> PathBuf {
    Path::new("volumes").join(claim)
}

pub(super) fn host_place(path: &Path) -> PathBuf {
    Path::new("host").join(plain(path))
}

fn escaped(path: &Path) -> String {
    path.display().to_string().replace('$', "$$")
}

/// Returns how the Compose file names a place in the folder.
pub(super) fn reference(place: &Path) -> String {
    format!("./{}", escaped(&PathBuf::from_iter(place.components())))
}

fn bind(place: &Path, target: &Path, is_read_only: bool) -> Value {
    json!({"type": "bind", "source": reference(place), "target": escaped(target), "read_only": is_read_only})
}

/// Returns whether the service had more.
fn keep_one_replica(keys: &mut Map<String, Value>) -> bool {
    let deploy = keys.get_mut("deploy").and_then(Value::as_object_mut);
    let replicas = deploy.and_then(|deploy| deploy.get_mut("replicas"));
    let is_many = |count: &&mut Value| !["0", "1"].contains(&count.to_string().trim_matches('"'));

    let had_replicas = replicas.filter(is_many).map(|count| *count = json!(1)).is_some();
    let had_scale = keys.get_mut("scale").filter(is_many).map(|count| *count = json!(1)).is_some();
    had_replicas || had_scale
}

pub(super) fn rewrite(project: &Project, layout: &Layout<'_>) -> Result<Value> {
    let mut document = project.document.clone();
    for (name, service) in &project.services {
        let Some(keys) = document["services"][name].as_object_mut() else { continue };
        for key in ["build", "develop", "env_file", "profiles", "pull_policy", "pull_refresh_after"]
        {
            keys.remove(key);
        }
        keys.extend(layout.images.get(name).map(|image| ("image".to_owned(), json!(image))));

        let mut anonymous = layout.anonymous_volumes(name)?;
        if !anonymous.is_empty() && keep_one_replica(keys) {
            notice!(
                "Warning: {name} has one replica in the export, because more would share its anonymous volumes"
            );
        }

        let mut mounts = Vec::new();
        let written = keys.get("volumes").and_then(Value::as_array).cloned().unwrap_or_default();
        for (mount, written) in service.volumes.iter().zip(written) {
            let target = Path::new(&mount.target);
            let of_target = anonymous
                .remove(target)
                .filter(|_place| mount.kind == "volume" && mount.source.is_none());
            let place = of_target.or_else(|| layout.place_of(project, mount));
            mounts.push(place.map_or(written, |place| bind(&place, target, mount.read_only)));
        }

        // Docker would hide a VOLUME below a mount behind a new, empty volume.
        for target in layout.declared_volumes.get(name).into_iter().flatten() {
            let above = service
                .volumes
                .iter()
                .filter_map(|mount| Some((mount, target.strip_prefix(&mount.target).ok()?)));
            let nearest = above.min_by_key(|(_, below)| below.as_os_str().len());
            if let Some((mount, below)) = nearest
                .filter(|(mount, below)| mount.kind == "volume" && below.file_name().is_some())
            {
                let place = layout.place_of(project, mount).map(|place| place.join(below));
                place
                    .into_iter()
                    .for_each(|place| _ = anonymous.entry(target.clone()).or_insert(place));
            }
        }
        mounts.extend(anonymous.iter().map(|(target, place)| bind(place, target, false)));
        if !mounts.is_empty() {
            keys.insert("volumes".to_owned(), mounts.into());
        }
    }

    // An empty volume stays one, so that Docker fills it from the image. It must be a new one.
    for volume in
        document["volumes"].as_object_mut().into_iter().flat_map(|volumes| volumes.values_mut())
    {
        let is_mounted_otherwise = volume["driver_opts"]
            .as_object()
            .is_some_and(|options| options.contains_key("type") || options.contains_key("device"));
        *volume = if is_mounted_otherwise {
            json!({"driver_opts": volume["driver_opts"]})
        } else {
            json!({})
        };
    }
    document
        .as_object_mut()
        .into_iter()
        .for_each(|keys| keys.retain(|key, value| key != "name" && !value.is_null()));
    Ok(document)
}

impl Layout<'_> {
    /// Returns the place of each anonymous volume of a service's exported replica, by its target.
    fn anonymous_volumes(&self, service: &str) -> Result<BTreeMap<PathBuf, PathBuf>> {
        let place = volume_place(&anonymous_name(&label_value(service)));
        let mut volumes = BTreeMap::new();
        for entry in fs::read_dir(self.folder.join(&place)).into_iter().flatten() {
            let entry = entry?;
            let target = target_of(&entry.file_name().to_string_lossy());
            volumes.extend(
                (target.is_absolute() && entry.file_type()?.is_dir())
                    .then(|| (target, place.join(entry.file_name()))),
            );
        }
        Ok(volumes)
    }

    fn place_of(&self, project: &Project, mount: &Mount) -> Option<PathBuf> {
        let source = mount.source.as_deref()?;
        let of_path = |path: &Path| {
            let place = self.paths.get(path).cloned();
            let place = place.or_else(|| mount.bind.relative.then(|| host_place(path)));
            place.filter(|place| self.folder.join(place).exists())
        };
        if mount.kind == "bind" {
            return of_path(Path::new(source));
        }

        let volume = project.volumes.get(source).filter(|_volume| mount.kind == "volume")?;
        let name = volume.name.as_deref().unwrap_or(source);
        let place = match volume.driver_opts.get("device") {
            Some(device) => of_path(Path::new(device))?,
            None => {
                volume_place(&if volume.external { external_name(name) } else { object_name(name) })
            }
        };
        fs::read_dir(self.folder.join(&place)).ok()?.next()?.ok()?;
        Some(place.join(plain(Path::new(mount.volume.subpath.as_deref().unwrap_or("")))))
    }
}
