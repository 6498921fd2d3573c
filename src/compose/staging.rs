//! Changes a project so that a staging copy shares nothing with its original, or names what it would share.
//!
//! | the project has | the copy gets |
//! |---|---|
//! | a published port | a port that only its own services and sites reach |
//! | a named or external network | a network of its own |
//! | an external volume | a volume of its own |
//! | a small, read-only path of the project | a copy in a Secret, which each deployment refreshes |
//! | any other bound path | a volume of its own |
//!
//! The routes are in [`super::routes`], and the controller closes the outgoing connections.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};

use super::isolation::BRIDGE_NETWORK;
use super::mounted::Files;
use super::names::{external_name, object_name, short_hash};
use super::project::model::{Mount, MountOptions, Project, Service, Volume};
use super::project::normalize::clean;
use crate::model::stack::staging::{CopyStatus, Original, PathKind};
use crate::model::stack::system_paths::may_hold_data;
use crate::volume_worker::job::SINGLE_FILE;

/// The paths of a host that a copy may read. They hold neither data nor a way to another program.
const HARMLESS_PATHS: [&str; 9] = [
    "/etc/group",
    "/etc/localtime",
    "/etc/machine-id",
    "/etc/os-release",
    "/etc/passwd",
    "/etc/ssl/certs",
    "/etc/timezone",
    "/usr/share/ca-certificates",
    "/usr/share/zoneinfo",
];
/// The capabilities with which a container reaches the files or the kernel of its host.
const HOST_CAPABILITIES: [&str; 5] =
    ["ALL", "DAC_READ_SEARCH", "SYS_ADMIN", "SYS_MODULE", "SYS_RAWIO"];

/// Returns the name of the volume and the PVC for a key of [`Original::paths`].
pub(crate) fn volume_for(key: &str) -> String {
    let last = key.rsplit('/').next().unwrap_or_default();
    object_name(&format!("bind-{last:.20}-{}", short_hash(key.as_bytes())))
}

/// Returns the path for a key of [`Original::paths`], if the project is in `directory`.
pub(crate) fn path_of(key: &str, directory: &Path) -> PathBuf {
    clean(&directory.join(key))
}

/// With relative keys, a deployment from another checkout of the project finds the same volumes.
fn key_of(path: &Path, directory: &Path) -> String {
    match path.strip_prefix(directory) {
        Ok(inside) if inside.is_relative() => format!("./{}", inside.display()),
        _ => path.display().to_string(),
    }
}

/// The result of [`separate`].
pub(super) struct Separated {
    /// For a pending copy, it has the paths that are to be copied.
    pub original: Original,
    pub warnings: Vec<String>,
}

/// Separates a project that is in `directory`. Its routes must have been read, because they need its ports.
pub(super) fn separate(
    project: &mut Project,
    files: &Files,
    directory: &Path,
    copy: &CopyStatus,
) -> Result<Separated> {
    separate_networks(project);
    separate_volumes(project);

    let mut errors = Vec::new();
    for (name, service) in &project.services {
        errors.extend(shared_parts(project, service).into_iter().map(|Shared { key, what }| {
            format!("{}: {what}", project.locate(&["services", name, key]))
        }));
    }
    ensure!(
        errors.is_empty(),
        "a copy must share nothing with {}, but it would share:\n  {}\nremove these settings, or \
         leave their services out with `stack copy --without SERVICE`",
        copy.original.name,
        errors.join("\n  ")
    );

    let mut binds = Binds::new(project, files, directory, &copy.original);
    let warnings = binds.add_roots(copy.pending)?;
    binds.replace(project);

    let mut original = copy.original.clone();
    if copy.pending {
        let roots = binds.roots.iter();
        original.paths = roots.map(|(path, kind)| (key_of(path, directory), *kind)).collect();
    }
    Ok(Separated { original, warnings })
}

fn separate_networks(project: &mut Project) {
    for service in project.services.values_mut() {
        let ports = service.ports.drain(..);
        service.expose.extend(ports.map(|port| format!("{}/{}", port.target, port.protocol)));

        // All stacks share Docker's default network.
        if service.network_mode.take_if(|mode| ["bridge", "default"].contains(&&**mode)).is_some() {
            service.networks.entry(BRIDGE_NETWORK.to_owned()).or_default();
            project.networks.entry(BRIDGE_NETWORK.to_owned()).or_default();
        }
    }
}

fn mounts_of(project: &mut Project) -> impl Iterator<Item = &mut Mount> {
    project.services.values_mut().flat_map(|service| {
        let of_steps = service.pre_start.iter_mut().flat_map(|step| &mut step.volumes);
        service.volumes.iter_mut().chain(of_steps)
    })
}

fn option<'a>(volume: &'a Volume, name: &str) -> &'a str {
    volume.driver_opts.get(name).map_or("", String::as_str)
}

fn has_option(volume: &Volume, wanted: &str) -> bool {
    option(volume, "o").split(',').any(|one| one == wanted)
}

/// Makes the external volumes the stack's own, and turns a volume that stands for a path into a bind.
fn separate_volumes(project: &mut Project) {
    for (key, volume) in project.volumes.iter_mut().filter(|(_, volume)| volume.external) {
        let name = Some(external_name(volume.name.as_deref().unwrap_or(key)));
        *volume = Volume { name, ..Volume::default() };
    }

    let is_bound = |(_, volume): &(String, Volume)| {
        has_option(volume, "bind") && option(volume, "device").starts_with('/')
    };
    let (bound, others): (BTreeMap<_, _>, _) =
        std::mem::take(&mut project.volumes).into_iter().partition(is_bound);
    project.volumes = others;
    for mount in mounts_of(project).filter(|mount| mount.kind == "volume") {
        let Some(volume) = mount.source.as_ref().and_then(|key| bound.get(key)) else { continue };
        let inside = mount.volume.subpath.take().unwrap_or_default();
        let path = clean(&Path::new(option(volume, "device")).join(inside));

        "bind".clone_into(&mut mount.kind);
        mount.source = Some(path.display().to_string());
        mount.read_only |= has_option(volume, "ro");
    }
}

fn bound_path(mount: &Mount) -> Option<PathBuf> {
    mount.source.as_ref().filter(|_path| mount.kind == "bind").map(|path| clean(Path::new(path)))
}

fn is_harmless(path: &Path) -> bool {
    HARMLESS_PATHS.iter().any(|harmless| path.starts_with(harmless))
}

/// Something of a service that cannot be separated.
struct Shared {
    key: &'static str,
    what: String,
}

fn shared_parts(project: &Project, service: &Service) -> Vec<Shared> {
    let is_host = |mode: &Option<String>| mode.as_deref() == Some("host");
    let reaches_host = |names: &[String]| {
        let mut names = names.iter().map(|name| name.to_uppercase());
        names.any(|name| HOST_CAPABILITIES.contains(&name.trim_start_matches("CAP_")))
    };
    let is_privileged_step = service
        .pre_start
        .iter()
        .any(|step| step.privileged == Some(true) || reaches_host(&step.cap_add));
    let reserved = &service.deploy.resources.reservations.devices;

    let settings = [
        ("network_mode", is_host(&service.network_mode), "the host's network"),
        ("pid", is_host(&service.pid), "the host's processes"),
        ("ipc", is_host(&service.ipc), "the host's shared memory"),
        ("privileged", service.privileged, "the whole host"),
        ("cap_add", reaches_host(&service.cap_add), "the whole host"),
        ("pre_start", is_privileged_step, "the whole host"),
        ("post_start", service.post_start.iter().any(|hook| hook.privileged), "the whole host"),
        ("pre_stop", service.pre_stop.iter().any(|hook| hook.privileged), "the whole host"),
        ("devices", !service.devices.is_empty(), "a device"),
        ("device_cgroup_rules", !service.device_cgroup_rules.is_empty(), "a device"),
        ("gpus", !service.gpus.is_empty(), "a device"),
        ("deploy", !reserved.is_empty(), "a device"),
    ];
    let settings = settings.into_iter().filter(|(_, is_set, _)| *is_set);
    let mut shared =
        Vec::from_iter(settings.map(|(key, _, what)| Shared { key, what: what.to_owned() }));

    for mount in &service.volumes {
        let volume = mount.source.as_ref().and_then(|key| project.volumes.get(key));
        let what = match bound_path(mount) {
            Some(path) if may_hold_data(&path) || is_harmless(&path) => continue,
            Some(path) => format!("{}, which belongs to the host's system", path.display()),
            None if volume.is_some_and(|volume| option(volume, "type").starts_with("nfs")) => {
                format!("the NFS export at {}", mount.target)
            }
            None => continue,
        };
        shared.push(Shared { key: "volumes", what });
    }
    shared
}

/// The bound paths of a project, and the volumes that take their place.
struct Binds<'a> {
    files: &'a Files,
    directory: &'a Path,
    /// The paths that a service writes to.
    written: BTreeSet<PathBuf>,
    /// The paths that need a volume, each with the location of a mount.
    wanted: BTreeMap<PathBuf, String>,
    /// The paths that have a volume. A path inside one of them is a part of that volume.
    roots: BTreeMap<PathBuf, PathKind>,
}

impl<'a> Binds<'a> {
    fn new(project: &Project, files: &'a Files, directory: &'a Path, original: &Original) -> Self {
        let mounts = project.services.values().flat_map(|service| &service.volumes);
        let written = mounts.filter(|mount| !mount.read_only).filter_map(bound_path).collect();
        let roots = original.paths.iter().map(|(key, kind)| (path_of(key, directory), *kind));
        let mut binds =
            Self { files, directory, written, wanted: BTreeMap::new(), roots: roots.collect() };

        for (name, service) in &project.services {
            for mount in &service.volumes {
                if let Some(path) = binds.needs_volume(mount) {
                    binds.wanted.insert(path, project.locate(&["services", name, "volumes"]));
                }
            }
        }
        binds
    }

    fn is_written(&self, path: &Path) -> bool {
        self.written.iter().any(|other| other.starts_with(path) || path.starts_with(other))
    }

    fn is_submitted(&self, path: &Path) -> bool {
        self.files.get(path).is_some_and(Result::is_ok)
    }

    fn needs_volume(&self, mount: &Mount) -> Option<PathBuf> {
        let path = bound_path(mount).filter(|path| !is_harmless(path))?;
        let fits_secret =
            mount.bind.relative && self.is_submitted(&path) && !self.is_written(&path);
        (!fits_secret).then_some(path)
    }

    fn root_of<'p>(&self, path: &'p Path) -> Option<&'p Path> {
        path.ancestors().find(|outer| self.roots.contains_key(*outer))
    }

    /// Gives a volume to each path that is in none yet, and returns the warnings. Only a pending copy fills
    /// its new volumes.
    fn add_roots(&mut self, is_pending: bool) -> Result<Vec<String>> {
        let mut warnings = Vec::new();
        // A directory comes before its content.
        for (path, location) in &self.wanted {
            let shown = path.display();
            if self.root_of(path).is_some() {
                if self.is_submitted(path) || !self.is_written(path) {
                    warnings.push(format!(
                        "{location}: the copy has its own {shown}, which no deployment refreshes"
                    ));
                }
                continue;
            }

            if !is_pending {
                ensure!(
                    self.is_written(path) && !self.is_submitted(path),
                    "{location}: a copy binds no path of the host, and has no copy of {shown}; put \
                     the files in the image, or mount a small path of the project with :ro"
                );
                warnings.push(format!(
                    "{location}: in place of {shown}, the copy has a volume that started empty"
                ));
            }
            self.roots.insert(path.clone(), PathKind::Directory);
        }
        Ok(warnings)
    }

    fn replace(&self, project: &mut Project) {
        let mut volumes = BTreeSet::new();
        for mount in mounts_of(project) {
            mount.read_only |= bound_path(mount).is_some_and(|path| is_harmless(&path));
            let Some(path) = self.needs_volume(mount) else { continue };
            // The conversion refuses the mount of a step that its service does not have.
            let Some(root) = self.root_of(&path) else { continue };

            let inside = match self.roots[root] {
                PathKind::File => Path::new(SINGLE_FILE),
                PathKind::Directory => path.strip_prefix(root).unwrap_or(Path::new("")),
            };
            let subpath = Some(inside.display().to_string()).filter(|text| !text.is_empty());
            let name = volume_for(&key_of(root, self.directory));

            "volume".clone_into(&mut mount.kind);
            mount.source = Some(name.clone());
            mount.volume = MountOptions { nocopy: true, subpath, ..MountOptions::default() };
            volumes.insert(name);
        }
        project.volumes.extend(volumes.into_iter().map(|name| (name, Volume::default())));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::compose::project::from_text;

    fn separated(text: &str, copy: &CopyStatus) -> Result<(Project, Original)> {
        let mut project = from_text(text)?;
        let separated = separate(&mut project, &Files::new(), Path::new("/srv/shop"), copy)?;
        Ok((project, separated.original))
    }

    #[test]
    fn nested_paths_share_a_volume_and_no_port_is_published() {
        let text = "services:
          web: {image: web, ports: ['80:8000'], volumes: ['/srv/shop/data/media:/media']}
          db: {image: db, volumes: ['/srv/shop/data:/data', '/etc/localtime:/etc/localtime']}";
        let pending = CopyStatus { pending: true, ..CopyStatus::default() };
        let (project, original) = separated(text, &pending).unwrap();
        assert_eq!(Vec::from_iter(original.paths.keys()), ["./data"]);

        let web = &project.services["web"];
        assert!(web.ports.is_empty() && web.expose == ["8000/tcp"]);
        assert_eq!(web.volumes[0].source, Some(volume_for("./data")));
        assert_eq!(web.volumes[0].volume.subpath.as_deref(), Some("media"));

        let db = &project.services["db"];
        assert_eq!(db.volumes[0].source, web.volumes[0].source);
        assert!(db.volumes[1].kind == "bind" && db.volumes[1].read_only);
    }

    #[test]
    fn what_cannot_be_separated_is_refused() {
        for keys in [
            "privileged: true",
            "network_mode: host",
            "cap_add: [cap_sys_admin]",
            "volumes: ['/var/run/docker.sock:/var/run/docker.sock:ro']",
            "volumes: ['/srv/never-copied:/media:ro']",
        ] {
            let text = format!("services: {{web: {{image: web, {keys}}}}}");
            assert!(from_text(&text).is_ok(), "{keys}");
            assert!(separated(&text, &CopyStatus::default()).is_err(), "{keys}");
        }
    }
}
