//! Converts a service's volumes, bind mounts, secrets and configs.

use std::path::Path;

use k8s_openapi::Resource;
use k8s_openapi::api::core::v1::{
    ConfigMap, ConfigMapVolumeSource, EmptyDirVolumeSource, HostPathVolumeSource,
    ImageVolumeSource, KeyToPath, NFSVolumeSource, PersistentVolumeClaim,
    PersistentVolumeClaimSpec, PersistentVolumeClaimVolumeSource, Secret, SecretVolumeSource,
    Volume, VolumeMount, VolumeResourceRequirements,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use serde_json::json;

use super::data::CONTENT;
use super::output::{Manifest, Origin};
use super::{
    Converter, External, Inputs, annotate, external_name, object_name, quantity, short_hash,
};
use crate::compose::mounted::File;
use crate::compose::project::model::{self, Data, FileMount, Mount};
use crate::model::stack::claims::VOLUME_NAME;
use crate::model::storage::SELECTED_NODE;
use crate::object::annotations::{
    COPY_FROM_IMAGE, FILES_PREFIX, FileAccess, FileTable, MOUNT_FLAGS,
};
use crate::object::annotations::{NO_CREATE, STACK_LABEL};
use crate::object::container_settings::{SharedNamespace, TmpfsAccess};
use crate::reconcile::Object as _;

/// The pod annotation with the Secrets that have the versions of its small, read-only bind mounts.
const BOUND_FILES: &str = "stack.clusterd.io/bound-files";

/// The mount options that forbid something besides writing. A node applies them to a tmpfs.
const RESTRICTIONS: [&str; 3] = ["noexec", "nosuid", "nodev"];

/// The options that Docker gives to a tmpfs, unless it is a named volume. A later `exec` undoes `noexec`.
const TMPFS_DEFAULTS: &str = "noexec,nosuid,nodev";
/// The mode that a node gives to a tmpfs.
const TMPFS_MODE: u32 = 0o1777;

/// Where the content of a secret or a config is.
struct StoredData {
    kind: &'static str,
    /// The name of the Secret or ConfigMap.
    name: String,
    key: String,
    /// The owner and mode of the local file, if the content is from one.
    access: Option<FileAccess>,
}

/// Returns a mount whose volume is named after the target.
pub(super) fn mount_at(target: &str, is_read_only: bool) -> VolumeMount {
    VolumeMount {
        name: format!("mount-{}", short_hash(target.as_bytes())),
        mount_path: target.to_owned(),
        read_only: is_read_only.then_some(true),
        ..VolumeMount::default()
    }
}

pub(super) fn host_path(path: &str, kind: Option<&str>) -> Volume {
    let source = HostPathVolumeSource { path: path.to_owned(), type_: kind.map(str::to_owned) };
    Volume { host_path: Some(source), ..Volume::default() }
}

pub(super) fn claim_volume(claim_name: String) -> Volume {
    let source = PersistentVolumeClaimVolumeSource { claim_name, read_only: None };
    Volume { persistent_volume_claim: Some(source), ..Volume::default() }
}

fn tmpfs(size_limit: Option<Quantity>) -> Volume {
    let source = EmptyDirVolumeSource { medium: Some("Memory".to_owned()), size_limit };
    Volume { empty_dir: Some(source), ..Volume::default() }
}

/// Returns the volume for the `items` of a Secret or ConfigMap.
fn data_volume(kind: &str, name: String, items: Vec<KeyToPath>) -> Volume {
    let items = Some(items);
    if kind == Secret::KIND {
        let source = SecretVolumeSource { secret_name: Some(name), items, ..Default::default() };
        Volume { secret: Some(source), ..Volume::default() }
    } else {
        let source = ConfigMapVolumeSource { name, items, ..Default::default() };
        Volume { config_map: Some(source), ..Volume::default() }
    }
}

/// Finds a value in mount options such as `rw,size=64m`.
fn option<'a>(options: &'a str, name: &str) -> Option<&'a str> {
    options.split(',').find_map(|option| option.strip_prefix(name)?.strip_prefix('='))
}

/// Whether mount options have `flag`. A later `opposite` undoes it, as `rw` does `ro`.
fn has_flag(options: &str, flag: &str, opposite: &str) -> bool {
    options.rsplit(',').find(|option| [flag, opposite].contains(option)) == Some(flag)
}

fn restrictions(options: &str) -> impl Iterator<Item = &'static str> {
    RESTRICTIONS.into_iter().filter(|flag| has_flag(options, flag, &flag["no".len()..]))
}

/// Returns the mount options that have no effect, if there are any. `is_applied` gets the name of each option
/// that has a value.
fn idle_options(options: &str, is_applied: impl Fn(&str) -> bool) -> Option<String> {
    let is_handled = |option: &&str| {
        ["", "defaults", "ro", "rw", "exec", "suid", "dev"].contains(option)
            || RESTRICTIONS.contains(option)
            || option.split_once('=').is_some_and(|(name, _)| is_applied(name))
    };
    // An option may be a password.
    let idle = options.split(',').filter(|option| !is_handled(option));
    let names =
        Vec::from_iter(idle.map(|option| option.split_once('=').map_or(option, |(name, _)| name)));
    (!names.is_empty()).then(|| format!("these options have no effect: {}", names.join(", ")))
}

/// Returns the size of a tmpfs, unless it is a percentage of the host's memory.
fn size_option(options: &str) -> Option<Quantity> {
    option(options, "size").filter(|size| !size.ends_with('%')).map(size_quantity)
}

/// Turns a size such as `64m` or `2GiB` into a quantity. Docker's units are binary.
fn size_quantity(size: &str) -> Quantity {
    let size = size.to_uppercase();
    let size = size.trim_end_matches(['B', 'I']);
    let has_unit = size.ends_with(['K', 'M', 'G', 'T']);
    Quantity(if has_unit { format!("{size}i") } else { size.to_owned() })
}

fn new_claim(inputs: &Inputs, name: &str, volume: &model::Volume) -> PersistentVolumeClaim {
    let size = volume.driver_opts.get("size").map(|size| size_quantity(size));
    let size = size.unwrap_or_else(|| Quantity(inputs.volume_size.clone()));
    let requests = Some([("storage".to_owned(), size)].into());
    let driver = volume.driver.as_ref().filter(|driver| *driver != "local");

    let spec = PersistentVolumeClaimSpec {
        access_modes: Some(vec!["ReadWriteOnce".to_owned()]),
        resources: Some(VolumeResourceRequirements { requests, limits: None }),
        storage_class_name: driver.or(inputs.storage_class.as_ref()).cloned(),
        ..PersistentVolumeClaimSpec::default()
    };
    let metadata = inputs.metadata(&object_name(name));
    PersistentVolumeClaim { metadata, spec: Some(spec), status: None }
}

impl Converter<'_> {
    pub(super) fn convert_storage(&mut self) {
        let project = self.project;
        let service = self.service;
        for (index, mount) in service.volumes.iter().enumerate() {
            let key = format!("volumes.{index}");
            match mount.kind.as_str() {
                "volume" => self.convert_volume(&key, mount),
                "bind" => self.convert_bind(&key, mount),
                "tmpfs" => {
                    let size = mount.tmpfs.size.filter(|size| *size > 0).map(quantity);
                    let name = self.mount(tmpfs(size), mount_at(&mount.target, mount.read_only));
                    self.apply_tmpfs_options(&key, &name, TMPFS_DEFAULTS);
                    self.set_tmpfs_access(
                        &name,
                        TmpfsAccess { mode: mount.tmpfs.mode, ..TmpfsAccess::default() },
                    );
                }
                "image" => self.convert_image_mount(mount),
                other => self.refuse(&key, &format!("a pod has no mount of the type {other:?}")),
            }
        }

        for entry in &service.tmpfs {
            let (target, options) = entry.split_once(':').unwrap_or((entry, ""));
            let mount = mount_at(target, has_flag(options, "ro", "rw"));
            let name = self.mount(tmpfs(size_option(options)), mount);
            self.apply_tmpfs_options("tmpfs", &name, &format!("{TMPFS_DEFAULTS},{options}"));
        }

        // As in Docker, the owner of a joined IPC namespace decides the size.
        if let Some(size) = service.shm_size.filter(|size| *size > 0)
            && !self.settings.joins.contains_key(&SharedNamespace::Ipc)
        {
            self.mount(tmpfs(Some(quantity(size))), mount_at("/dev/shm", false));
        }

        for (section, kind, mounts, all) in [
            ("secrets", Secret::KIND, &service.secrets, &project.secrets),
            ("configs", ConfigMap::KIND, &service.configs, &project.configs),
        ] {
            for mount in mounts {
                if let Some(data) = all.get(&mount.source) {
                    let location = project.locate(&[section, &mount.source]);
                    self.convert_data(&location, kind, data, mount);
                }
            }
        }
    }

    /// Adds a mount and its volume, which gets the mount's name. Returns that name.
    pub(super) fn mount(&mut self, volume: Volume, mount: VolumeMount) -> String {
        let name = mount.name.clone();
        self.pod.volumes.get_or_insert_default().push(Volume { name: name.clone(), ..volume });
        self.container.volume_mounts.get_or_insert_default().push(mount);
        name
    }

    pub(super) fn add_to_list(&mut self, annotation: &str, item: String) {
        let list =
            self.pod_metadata.annotations.get_or_insert_default().entry(annotation.to_owned());
        list.and_modify(|others| others.extend([",", &item])).or_insert(item);
    }

    /// Has the node apply the mount options of a tmpfs, apart from its size.
    fn apply_tmpfs_options(&mut self, key: &str, volume: &str, options: &str) {
        restrictions(options)
            .for_each(|flag| self.add_to_list(MOUNT_FLAGS, format!("{volume}={flag}")));

        let number = |name, radix| u32::from_str_radix(option(options, name)?, radix).ok();
        let mode = number("mode", 8).filter(|mode| *mode <= 0o7777);
        let access = TmpfsAccess { uid: number("uid", 10), gid: number("gid", 10), mode };
        self.set_tmpfs_access(volume, access);

        let is_applied = |name: &str| match name {
            "size" => size_option(options).is_some(),
            "uid" => access.uid.is_some(),
            "gid" => access.gid.is_some(),
            "mode" => access.mode.is_some(),
            _ => false,
        };
        if let Some(text) = idle_options(options, is_applied) {
            self.warn(key, &text);
        }
    }

    fn set_tmpfs_access(&mut self, volume: &str, mut access: TmpfsAccess) {
        access.mode.take_if(|mode| *mode == TMPFS_MODE);
        if access != TmpfsAccess::default() {
            self.settings.tmpfs.insert(volume.to_owned(), access);
        }
    }

    fn convert_image_mount(&mut self, mount: &Mount) {
        let image = ImageVolumeSource { reference: mount.source.clone(), pull_policy: None };
        let volume = Volume { image: Some(image), ..Volume::default() };
        let sub_path = mount.image.subpath.clone();
        self.mount(volume, VolumeMount { sub_path, ..mount_at(&mount.target, false) });
    }

    fn convert_volume(&mut self, key: &str, mount: &Mount) {
        let project = self.project;
        let named = mount.source.as_ref().and_then(|name| project.volumes.get_key_value(name));
        let source = match named {
            Some((name, volume)) => self.volume_source(name, volume),
            None => {
                Volume { empty_dir: Some(EmptyDirVolumeSource::default()), ..Volume::default() }
            }
        };
        let is_claim = source.persistent_volume_claim.is_some();
        let is_new = is_claim || source.empty_dir.is_some();
        let is_tmpfs = named.is_some() && source.empty_dir.is_some();
        let options =
            named.and_then(|(_, volume)| volume.driver_opts.get("o")).map_or("", String::as_str);
        let is_read_only = mount.read_only || has_flag(options, "ro", "rw");
        self.is_exclusive |= named.is_some() && !is_read_only;

        let is_ours = named.is_some_and(|(_, volume)| !volume.external);
        let has_several_nodes = self.inputs.cluster.nodes.len() > 1;
        let deploy = &self.service.deploy;
        if is_claim && is_ours && deploy.mode.as_deref() == Some("global") {
            let text = "a volume is on one node, and a global service on all; use a bind mount \
                        with an absolute path";
            self.refuse(key, text);
        } else if is_claim && is_ours && deploy.replicas > Some(1) && has_several_nodes {
            self.warn(key, "all replicas share this volume, and run on its node");
        }

        if is_tmpfs && self.is_mounted_by_other_pods(mount) {
            self.warn(
                key,
                "each pod gets a tmpfs of its own; remove driver_opts to share the volume",
            );
        }

        let mut entry = mount_at(&mount.target, is_read_only);
        entry.sub_path = mount.volume.subpath.clone();
        if let Some((name, _)) = named {
            entry.name = object_name(name);
        }

        let name = self.mount(source, entry);
        if is_tmpfs {
            self.apply_tmpfs_options(key, &name, options);
        }
        if is_new && !mount.volume.nocopy && mount.volume.subpath.is_none() {
            self.add_to_list(COPY_FROM_IMAGE, name);
        }
    }

    fn is_mounted_by_other_pods(&self, mount: &Mount) -> bool {
        self.service.deploy.replicas > Some(1)
            || mount.source.as_ref().is_some_and(|volume| self.index.is_shared(volume))
    }

    /// Returns the source of a named volume, and adds its PVC if it needs one.
    fn volume_source(&mut self, key: &str, volume: &model::Volume) -> Volume {
        let location = self.project.locate(&["volumes", key]);
        let name = volume.name.as_deref().unwrap_or(key);
        if volume.external {
            let kind = PersistentVolumeClaim::KIND.to_owned();
            let name = external_name(name);
            self.output.external.push(External { kind, name: name.clone(), key: None, location });
            return claim_volume(name);
        }

        let setting = |name: &str| volume.driver_opts.get(name).map_or("", String::as_str);
        let device = setting("device");
        let options = setting("o");
        // A container can open no device but those that it is given, so `nodev` always holds.
        let mut refused = restrictions(options).filter(|flag| *flag != "nodev");
        if let Some(flag) = refused.next().filter(|_flag| setting("type") != "tmpfs") {
            let text = format!(
                "a pod cannot mount this with {flag}; mount it so on the host, and bind that directory"
            );
            self.output.refuse(&location, &text);
        }

        match (setting("type"), option(options, "addr")) {
            ("nfs" | "nfs4", Some(server)) => {
                if let Some(text) = idle_options(options, |name| name == "addr") {
                    self.output.warn(&location, &text);
                }

                let path = device.rsplit(':').next().unwrap_or_default().to_owned();
                let nfs = NFSVolumeSource { server: server.to_owned(), path, read_only: None };
                return Volume { nfs: Some(nfs), ..Volume::default() };
            }
            ("tmpfs", _) => return tmpfs(size_option(options)),
            _ if options.split(',').any(|one| one == "bind") && device.starts_with('/') => {
                return host_path(device, Some("Directory"));
            }
            _ if volume.driver_opts.keys().all(|key| key == "size") => {}
            _ => self.output.refuse(
                &location,
                "driver_opts can give a size, an NFS export, a tmpfs or a bind of an absolute \
                 path; for other storage, create a PersistentVolumeClaim and set external",
            ),
        }

        let labels = self.public_labels(&["volumes", key, "labels"], &volume.labels);
        let origin = Origin::Definition(location.clone());
        claim_volume(self.output.add_once(&location, origin, |output| {
            let mut claim = new_claim(self.inputs, name, volume);
            output.add_labels(&location, &mut claim.metadata, &labels);
            annotate(&mut claim.metadata, VOLUME_NAME, name);
            Manifest::Pvc(claim)
        }))
    }

    /// Whether a service of a cluster with several nodes is meant to run on others than the local one.
    fn may_run_elsewhere(&self) -> bool {
        let deploy = &self.service.deploy;
        let is_placed = deploy.mode.as_deref() == Some("global")
            || deploy.replicas > Some(1)
            || !deploy.placement.constraints.is_empty()
            || self.inputs.storage_class.is_some();

        let of_stack = self
            .cluster
            .claims
            .values()
            .filter(|claim| claim.label(STACK_LABEL) == Some(&self.inputs.stack));
        let mut nodes = of_stack.filter_map(|claim| claim.annotation(SELECTED_NODE));
        self.inputs.cluster.nodes.len() > 1
            && (is_placed || nodes.any(|node| Some(node) != self.inputs.local_node.as_deref()))
    }

    /// Decides about a path of the project, and returns whether the pod binds it on the local node.
    fn binds_local_path(&mut self, key: &str, mount: &Mount, source: &str) -> bool {
        let inputs = self.inputs;
        let files = inputs.files.get(Path::new(source));
        let is_written = self.index.written_paths.overlaps(Path::new(source));

        match (files, &inputs.local_node) {
            (Some(Ok(files)), Some(_)) if !is_written && inputs.copies_files => {
                self.copy_bind(key, mount, files)
            }
            (Some(Ok(files)), Some(_)) if !is_written && self.may_run_elsewhere() => {
                self.warn(key, "the service may run on other nodes, so it gets a copy that each deployment refreshes");
                self.copy_bind(key, mount, files);
            }
            (Some(Ok(files)), Some(_)) if !is_written => {
                // The name changes with the files, so a deployment restarts a program that reads them once.
                let version = self.store_copy(key, source, files).0;
                self.add_to_list(BOUND_FILES, version);
                return true;
            }
            (_, Some(_)) => return true,
            (Some(Ok(files)), None) if !is_written => self.copy_bind(key, mount, files),
            (Some(Err(reason)), None) if !is_written => {
                let text = format!(
                    "this machine is not a node, and {source} cannot be copied: {reason}; put \
                     the files in the image, or deploy from a node"
                );
                self.refuse(key, &text);
            }
            (_, None) => {
                let text = "this machine is not a node, so no pod can write to its files; add :ro to \
                            mount a copy, use a named volume, or deploy from a node";
                self.refuse(key, text);
            }
        }
        false
    }

    fn convert_bind(&mut self, key: &str, mount: &Mount) {
        let source = mount.source.as_deref().unwrap_or("");
        if mount.bind.relative {
            if !self.binds_local_path(key, mount, source) {
                return;
            }
            self.needs_local_files = true;
        }

        self.is_exclusive |= !mount.read_only;
        let propagation = match mount.bind.propagation.as_deref() {
            Some("shared" | "rshared") => Some("Bidirectional"),
            Some("slave" | "rslave") => Some("HostToContainer"),
            _ => None,
        };
        if propagation == Some("Bidirectional") && !self.service.privileged {
            self.refuse(key, "shared propagation needs privileged: true; or use rslave");
        }

        let mut entry = mount_at(&mount.target, mount.read_only);
        entry.mount_propagation = propagation.map(str::to_owned);
        let name = self.mount(host_path(source, None), entry);
        if mount.bind.create_host_path == Some(false) {
            self.add_to_list(MOUNT_FLAGS, format!("{name}={NO_CREATE}"));
        }
    }

    /// Copies files to a Secret, because they may include keys. Returns its name, its items and their owners.
    fn store_copy(
        &mut self,
        key: &str,
        source: &str,
        files: &[File],
    ) -> (String, Vec<KeyToPath>, FileTable) {
        let is_one_file = files.iter().all(|file| file.path.is_empty());
        let mut content = Vec::new();
        let mut items = Vec::new();
        let mut table = FileTable::new();
        for file in files {
            let path = if is_one_file { CONTENT } else { &file.path };
            table.insert(path.to_owned(), file.access);
            let Some(bytes) = &file.bytes else { continue };

            let key =
                if is_one_file { CONTENT.to_owned() } else { format!("file-{}", content.len()) };
            // A node that does not know the table gives the file to root, so all must be able to read it.
            let mode = if file.access.mode & 0o100 != 0 { 0o555 } else { 0o444 };
            items.push(KeyToPath { key: key.clone(), path: path.to_owned(), mode: Some(mode) });
            content.push((key, bytes.as_slice()));
        }

        let location = self.locate(key);
        let base = source.rsplit('/').next().unwrap_or("");
        let name = self.output.add_once(&location, Origin::Bind(source.to_owned()), |_| {
            Manifest::Secret(self.secrets.build(&format!("bind-{base}"), content))
        });

        (name, items, table)
    }

    fn copy_bind(&mut self, key: &str, mount: &Mount, files: &[File]) {
        let (name, items, table) =
            self.store_copy(key, mount.source.as_deref().unwrap_or(""), files);
        let sub_path = files.iter().all(|file| file.path.is_empty()).then(|| CONTENT.to_owned());
        let entry = VolumeMount { sub_path, ..mount_at(&mount.target, true) };
        let volume = self.mount(data_volume(Secret::KIND, name, items), entry);
        self.set_file_table(&volume, &table);

        if let Some(top) = files.first() {
            self.warn_if_unreadable(&self.locate(key), top.access);
        }
    }

    /// Warns if only its owner can read a file, and the service has another user. Of a user's name, it is
    /// only known that it is not root.
    fn warn_if_unreadable(&mut self, location: &str, access: FileAccess) {
        let user = self.service.user.as_deref().and_then(|user| user.split(':').next());
        let Some(user) = user.filter(|user| !matches!(*user, "root" | "0")) else { return };

        let may_be_owner = user.parse().map_or(access.uid != 0, |uid: u32| uid == access.uid);
        if access.mode & 0o044 == 0 && !may_be_owner {
            let text = format!(
                "only the user {} can read it, and {} runs as {user}; change its owner or mode",
                access.uid, self.name
            );
            self.output.warn(location, &text);
        }
    }

    fn set_file_table(&mut self, volume: &str, table: &FileTable) {
        let key = format!("{FILES_PREFIX}{volume}");
        annotate(&mut self.pod_metadata, &key, &json!(table).to_string());
    }

    fn owner_id(&mut self, location: &str, given: Option<&str>) -> u32 {
        let text = given.unwrap_or("0");
        text.parse().unwrap_or_else(|_| {
            let warning = format!("uid and gid must be numbers, so root replaces {text:?}");
            self.output.warn(location, &warning);
            0
        })
    }

    /// Mounts a secret or a config. `kind` is that of its object if it is external.
    fn convert_data(&mut self, location: &str, kind: &'static str, data: &Data, mount: &FileMount) {
        let name = data.name.as_deref().unwrap_or(&mount.source);
        let stored = if data.external {
            Some(self.use_external_data(location, kind, name))
        } else {
            self.store_data(location, name, data)
        };
        let Some(stored) = stored else { return };

        let mode = mount.mode.unwrap_or(0o444) & 0o555;
        let item = KeyToPath { key: stored.key, path: CONTENT.to_owned(), mode: Some(mode as i32) };
        let sub_path = Some(CONTENT.to_owned());
        let entry = VolumeMount { sub_path, ..mount_at(&mount.target, true) };
        let volume = self.mount(data_volume(stored.kind, stored.name, vec![item]), entry);

        // Docker Compose binds a file, so it keeps its owner and mode.
        let is_given = mount.uid.is_some() || mount.gid.is_some() || mount.mode.is_some();
        let uid = self.owner_id(location, mount.uid.as_deref());
        let gid = self.owner_id(location, mount.gid.as_deref());
        let access = match stored.access {
            Some(of_file) if !is_given => of_file,
            _ => FileAccess { uid, gid, mode },
        };

        self.warn_if_unreadable(location, access);
        if access != FileAccess::of_root(mode) {
            self.set_file_table(&volume, &[(CONTENT.to_owned(), access)].into());
        }
    }

    fn use_external_data(&mut self, location: &str, kind: &'static str, name: &str) -> StoredData {
        self.output.external.push(External {
            kind: kind.to_owned(),
            name: external_name(name),
            key: Some(name.to_owned()),
            location: location.to_owned(),
        });
        StoredData { kind, name: external_name(name), key: name.to_owned(), access: None }
    }

    /// Adds the Secret of a secret or a config, unless its file cannot be read. Configs often hold passwords
    /// too, and viewers could read a ConfigMap.
    fn store_data(&mut self, location: &str, name: &str, data: &Data) -> Option<StoredData> {
        let inputs = self.inputs;
        let mut access = None;
        let bytes = match data.file.as_ref().map(|path| (path, inputs.files.get(path))) {
            None => data.content.as_deref().unwrap_or("").as_bytes(),
            Some((_, Some(Ok(files)))) if files.len() == 1 && files[0].path.is_empty() => {
                access = Some(files[0].access);
                files[0].bytes.as_deref().unwrap_or_default()
            }
            Some((path, files)) => {
                let reason = files.and_then(|files| files.as_ref().err());
                let reason = reason.map_or("it is not a file".to_owned(), ToString::to_string);
                self.output.refuse(location, &format!("cannot read {}: {reason}", path.display()));
                return None;
            }
        };

        let name =
            self.output.add_once(location, Origin::Definition(location.to_owned()), |output| {
                let mut secret = self.secrets.build(name, [(CONTENT.to_owned(), bytes)]);
                output.add_labels(location, &mut secret.metadata, &data.labels);
                Manifest::Secret(secret)
            });
        Some(StoredData { kind: Secret::KIND, name, key: CONTENT.to_owned(), access })
    }
}
