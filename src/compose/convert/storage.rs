//! Converts a service's volumes, bind mounts, secrets and configs.

use std::path::Path;

use serde_json::json;

use super::{Converter, External, external_name, object_name, push, quantity, short_hash};
use crate::compose::mounted::File;
use crate::compose::project::model::{Data, FileMount, Mount, Volume};
use crate::object::annotations::{COPY_FROM_IMAGE, FILES_PREFIX, FileAccess, FileTable};
use crate::object::{Value, meta};

/// The key of a Secret or ConfigMap that holds one file.
const CONTENT: &str = "content";
/// The annotation with a PVC's name in the Compose file.
const VOLUME_NAME: &str = "stack.clusterd.io/volume";

fn tmpfs(size: Option<String>) -> Value {
    let mut source = json!({"emptyDir": {"medium": "Memory"}});
    if let Some(size) = size {
        source["emptyDir"]["sizeLimit"] = json!(size);
    }
    source
}

/// Finds a value in mount options such as `rw,size=64m`.
fn option<'a>(options: &'a str, name: &str) -> Option<&'a str> {
    options.split(',').find_map(|option| option.strip_prefix(name)?.strip_prefix('='))
}

fn size_option(options: &str) -> Option<String> {
    option(options, "size").map(size_quantity)
}

/// Turns a size such as `64m` or `2GiB` into a quantity. Docker's units are binary.
fn size_quantity(size: &str) -> String {
    let size = size.to_uppercase();
    let size = size.trim_end_matches(['B', 'I']);
    if size.ends_with(['K', 'M', 'G', 'T']) { format!("{size}i") } else { size.to_owned() }
}

/// Returns the volume source for the `items` of a Secret or ConfigMap.
fn data_source(kind: &str, name: &str, items: Value) -> Value {
    match kind {
        "Secret" => json!({"secret": {"secretName": name, "items": items}}),
        _ => json!({"configMap": {"name": name, "items": items}}),
    }
}

impl Converter<'_> {
    pub(super) fn convert_storage(&mut self) {
        let project = self.project;
        let service = self.service;
        for (index, mount) in service.volumes.iter().enumerate() {
            let key = format!("volumes.{index}");
            let fields = json!({"readOnly": mount.read_only});
            match mount.kind.as_str() {
                "volume" => self.convert_volume(&key, mount),
                "bind" => self.convert_bind(&key, mount),
                "tmpfs" => {
                    let size = mount.tmpfs.size.filter(|size| *size > 0).map(quantity);
                    self.mount(None, tmpfs(size), &mount.target, fields);
                }
                "image" => {
                    let source = json!({"image": {"reference": mount.source}});
                    self.mount(
                        None,
                        source,
                        &mount.target,
                        json!({"subPath": mount.image.subpath}),
                    );
                }
                other => self.refuse(&key, &format!("a pod has no mount of the type {other:?}")),
            }
        }

        for entry in &service.tmpfs {
            let (target, options) = entry.split_once(':').unwrap_or((entry, ""));
            if options.split(',').any(|one| !matches!(one, "" | "rw") && !one.starts_with("size="))
            {
                self.warn("tmpfs", "of the options, only size has an effect");
            }
            self.mount(None, tmpfs(size_option(options)), target, Value::Null);
        }
        if let Some(size) = service.shm_size.filter(|size| *size > 0) {
            self.mount(None, tmpfs(Some(quantity(size))), "/dev/shm", Value::Null);
        }

        for (section, kind, mounts, all) in [
            ("secrets", "Secret", &service.secrets, &project.secrets),
            ("configs", "ConfigMap", &service.configs, &project.configs),
        ] {
            for mount in mounts {
                if let Some(data) = all.get(&mount.source) {
                    self.convert_data(
                        &project.locate(&[section, &mount.source]),
                        kind,
                        data,
                        mount,
                    );
                }
            }
        }
    }

    /// Adds a volume and its mount with those `fields` that are set, and returns the volume's name.
    pub(super) fn mount(
        &mut self,
        name: Option<String>,
        mut source: Value,
        target: &str,
        fields: Value,
    ) -> String {
        let name = name.unwrap_or_else(|| format!("mount-{}", short_hash(target.as_bytes())));
        source["name"] = json!(name);
        push(&mut self.template["spec"]["volumes"], source);

        let mut mount = json!({"name": name, "mountPath": target});
        for (field, value) in fields.as_object().into_iter().flatten() {
            if !matches!(value, Value::Null | Value::Bool(false)) {
                mount[field] = value.clone();
            }
        }
        push(&mut self.container["volumeMounts"], mount);
        name
    }

    fn convert_volume(&mut self, key: &str, mount: &Mount) {
        let project = self.project;
        let named = mount.source.as_ref().and_then(|name| project.volumes.get_key_value(name));
        let source = match named {
            Some((name, volume)) => self.volume_source(name, volume),
            None => json!({"emptyDir": {}}),
        };
        let is_claim = source.get("persistentVolumeClaim").is_some();
        let is_new = is_claim || source.get("emptyDir").is_some();
        self.is_exclusive |= named.is_some() && !mount.read_only;

        let is_ours = named.is_some_and(|(_, volume)| !volume.external);
        let deploy = &self.service.deploy;
        if is_claim && is_ours && deploy.mode.as_deref() == Some("global") {
            let text = "a volume is on one node, and a global service on all; use a bind mount \
                        with an absolute path";
            self.refuse(key, text);
        } else if is_claim && is_ours && deploy.replicas > Some(1) {
            self.warn(key, "all replicas share this volume, and run on its node");
        }

        if named.is_none() {
            self.warn(
                key,
                "an anonymous volume is emptied by each update; name it to keep its data",
            );
        } else if source.get("emptyDir").is_some() && self.is_mounted_by_other_pods(mount) {
            self.warn(
                key,
                "each pod gets a tmpfs of its own; remove driver_opts to share the volume",
            );
        }

        let fields = json!({"readOnly": mount.read_only, "subPath": mount.volume.subpath});
        let name =
            self.mount(named.map(|(name, _)| object_name(name)), source, &mount.target, fields);
        if is_new && !mount.volume.nocopy && mount.volume.subpath.is_none() {
            let list = &mut self.template["metadata"]["annotations"][COPY_FROM_IMAGE];
            *list = json!(list.as_str().map_or(name.clone(), |others| format!("{others},{name}")));
        }
    }

    fn is_mounted_by_other_pods(&self, mount: &Mount) -> bool {
        self.service.deploy.replicas > Some(1)
            || mount.source.as_ref().is_some_and(|volume| self.index.is_shared(volume))
    }

    /// Returns the source of a named volume, and adds its PVC if it needs one.
    fn volume_source(&mut self, key: &str, volume: &Volume) -> Value {
        let location = self.project.locate(&["volumes", key]);
        let name = volume.name.as_deref().unwrap_or(key);
        let kind = "PersistentVolumeClaim";
        if volume.external {
            let name = external_name(name);
            let source = json!({"persistentVolumeClaim": {"claimName": name}});
            self.output.external.push(External { kind, name, key: None, location });
            return source;
        }

        let setting = |name: &str| volume.driver_opts.get(name).map_or("", String::as_str);
        let device = setting("device");
        let options = setting("o");
        match (setting("type"), option(options, "addr")) {
            ("nfs" | "nfs4", Some(server)) => {
                if options.contains(',') {
                    let text = format!("{location}: of the NFS options, only addr has an effect");
                    super::push_new(&mut self.output.warnings, text);
                }
                let path = device.rsplit(':').next();
                return json!({"nfs": {"server": server, "path": path}});
            }
            ("tmpfs", _) => return tmpfs(size_option(options)),
            _ if options.split(',').any(|one| one == "bind") && device.starts_with('/') => {
                return json!({"hostPath": {"path": device, "type": "Directory"}});
            }
            _ if volume.driver_opts.keys().all(|key| key == "size") => {}
            _ => self.refuse_at(
                &location,
                "driver_opts can give a size, an NFS export, a tmpfs or a bind of an absolute path; \
                 for other storage, create a PersistentVolumeClaim and set external",
            ),
        }

        let size = volume.driver_opts.get("size").map(|size| size_quantity(size));
        let mut claim = self.inputs.stack_object("v1", kind, &object_name(name));
        self.add_labels(&location, &mut claim, &volume.labels);
        claim["metadata"]["annotations"][VOLUME_NAME] = json!(name);
        claim["spec"] = json!({"accessModes": ["ReadWriteOnce"], "resources":
            {"requests": {"storage": size.as_ref().unwrap_or(&self.inputs.volume_size)}}});
        let driver = volume.driver.as_ref().filter(|driver| *driver != "local");
        if let Some(class) = driver.or(self.inputs.storage_class.as_ref()) {
            claim["spec"]["storageClassName"] = json!(class);
        }

        self.add(&location, claim);
        json!({"persistentVolumeClaim": {"claimName": object_name(name)}})
    }

    /// A path of the project is copied if nothing writes to it. Otherwise only the local node has it.
    fn convert_bind(&mut self, key: &str, mount: &Mount) {
        let inputs = self.inputs;
        let source = mount.source.as_deref().unwrap_or("");
        if mount.bind.relative {
            let files = inputs.files.get(Path::new(source));
            let is_written = self.index.written_paths.overlaps(Path::new(source));
            match (files, &inputs.local_node) {
                (Some(Ok(files)), _) if !is_written => return self.copy_bind(key, mount, files),
                (_, Some(_)) => self.needs_local_files = true,
                (Some(Ok(files)), None) => {
                    self.warn(key, "this machine is not a node, so a read-only copy is mounted");
                    return self.copy_bind(key, mount, files);
                }
                (Some(Err(reason)), None) => {
                    let text = format!(
                        "this machine is not a node, and {source} cannot be copied: {reason}; put \
                         the files in the image, or deploy from a node"
                    );
                    return self.refuse(key, &text);
                }
                (None, None) => {
                    let text = "this machine is not a node, so no pod can write to its directories; \
                                add :ro to mount a copy, use a named volume, or deploy from a node";
                    return self.refuse(key, text);
                }
            }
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

        let volume = json!({"hostPath": {"path": source}});
        if mount.bind.create_host_path == Some(false) {
            self.warn(key, "a node that lacks this path creates it as a directory");
        }
        let fields = json!({"readOnly": mount.read_only, "mountPropagation": propagation});
        self.mount(None, volume, &mount.target, fields);
    }

    /// Copies files to a Secret, because they may include keys.
    fn copy_bind(&mut self, key: &str, mount: &Mount, files: &[File]) {
        let is_one_file = files.iter().all(|file| file.path.is_empty());
        let mut content = Vec::new();
        let mut items = Value::Null;
        let mut table = FileTable::new();
        for file in files {
            let path = if is_one_file { CONTENT } else { &file.path };
            table.insert(path.to_owned(), file.access);
            let Some(bytes) = &file.bytes else { continue };

            let key =
                if is_one_file { CONTENT.to_owned() } else { format!("file-{}", content.len()) };
            // A node that does not know the table gives the file to root, so all must be able to read it.
            let mode = if file.access.mode & 0o100 != 0 { 0o555 } else { 0o444 };
            push(&mut items, json!({"key": key, "path": path, "mode": mode}));
            content.push((key, bytes.as_slice()));
        }

        let base = mount.source.as_deref().and_then(|source| source.rsplit('/').next());
        let secret =
            self.inputs.data_object("Secret", &format!("bind-{}", base.unwrap_or("")), &content);
        let source = data_source("Secret", meta::name(&secret), items);
        self.add(&self.locate(key), secret);
        let fields = json!({"readOnly": true, "subPath": is_one_file.then_some(CONTENT)});
        let volume = self.mount(None, source, &mount.target, fields);
        self.set_file_table(&volume, &table);

        if let Some(source) = files.first() {
            self.warn_if_unreadable(&self.locate(key), source.access);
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
                "{location}: only the user {} can read it, and {} runs as {user}; change its owner or mode",
                access.uid, self.name
            );
            super::push_new(&mut self.output.warnings, text);
        }
    }

    fn set_file_table(&mut self, volume: &str, table: &FileTable) {
        let key = format!("{FILES_PREFIX}{volume}");
        self.template["metadata"]["annotations"][key] = json!(json!(table).to_string());
    }

    fn owner_id(&mut self, location: &str, given: Option<&str>) -> u32 {
        let text = given.unwrap_or("0");
        text.parse().unwrap_or_else(|_| {
            let warning =
                format!("{location}: uid and gid must be numbers, so root replaces {text:?}");
            super::push_new(&mut self.output.warnings, warning);
            0
        })
    }

    fn convert_data(&mut self, location: &str, kind: &'static str, data: &Data, mount: &FileMount) {
        let name = data.name.as_deref().unwrap_or(&mount.source);
        let mut access_of_file = None;
        let (name, key) = if data.external {
            let key = name.to_owned();
            let name = external_name(name);
            let location = location.to_owned();
            let external = External { kind, name: name.clone(), key: Some(key.clone()), location };
            self.output.external.push(external);
            (name, key)
        } else {
            let inputs = self.inputs;
            let bytes = match data.file.as_ref().map(|path| (path, inputs.files.get(path))) {
                None => data.content.as_deref().unwrap_or("").as_bytes(),
                Some((_, Some(Ok(files)))) if files.len() == 1 && files[0].path.is_empty() => {
                    access_of_file = Some(files[0].access);
                    files[0].bytes.as_deref().unwrap_or_default()
                }
                Some((path, files)) => {
                    let reason = files.and_then(|files| files.as_ref().err());
                    let reason = reason.map_or("it is not a file".to_owned(), ToString::to_string);
                    let text = format!("cannot read {}: {reason}", path.display());
                    return self.refuse_at(location, &text);
                }
            };
            let mut object = self.inputs.data_object(kind, name, &[(CONTENT.to_owned(), bytes)]);
            self.add_labels(location, &mut object, &data.labels);
            let name = meta::name(&object).to_owned();
            self.add(location, object);
            (name, CONTENT.to_owned())
        };

        let mode = mount.mode.unwrap_or(0o444) & 0o555;
        let source = data_source(kind, &name, json!([{"key": key, "path": CONTENT, "mode": mode}]));
        let fields = json!({"readOnly": true, "subPath": CONTENT});
        let volume = self.mount(None, source, &mount.target, fields);

        // Docker Compose binds a file, so it keeps its owner and mode.
        let is_given = mount.uid.is_some() || mount.gid.is_some() || mount.mode.is_some();
        let uid = self.owner_id(location, mount.uid.as_deref());
        let gid = self.owner_id(location, mount.gid.as_deref());
        let given = FileAccess { uid, gid, mode };
        let access = access_of_file.filter(|_| !is_given).unwrap_or(given);
        self.warn_if_unreadable(location, access);
        if access != FileAccess::of_root(mode) {
            self.set_file_table(&volume, &[(CONTENT.to_owned(), access)].into());
        }
    }
}
