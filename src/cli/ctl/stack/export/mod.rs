//! `stack export`: writes a folder in which `docker compose up` runs a stack with its data.
//!
//! | path | content |
//! |---|---|
//! | `compose.yaml` | the merged project with its private values, whose mounts lead into the folder |
//! | `volumes/PVC` | a named volume, or a service's anonymous volumes |
//! | `host/PATH` | a bound directory or file, a secret or a config |
//! | `linked/PATH` | one that is reached through a link or a mount point in another |
//! | `images.tar` | the images that no registry has |

mod copy;
mod document;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _, chown};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;
use k8s_openapi::api::core::v1::{ConfigMap, PersistentVolume, PersistentVolumeClaim, Pod, Secret};
use serde_json::json;

use self::document::{Layout, host_place, volume_place};
use super::objects::{self, Stack};
use super::{local_node, variables};
use crate::cli::ctl::images::docker;
use crate::cli::ctl::output::{self, notice};
use crate::cli::ctl::volumes::objects::list;
use crate::compose::mounted::Files;
use crate::compose::names::{external_name, label_value};
use crate::compose::project::model::Project;
use crate::compose::record::Record;
use crate::compose::submission::Draft;
use crate::model::new_volume::{STORAGE_DISK_FIELD, StorageDisk};
use crate::model::stack::claims::{self, BACKUP_CHOICE, anonymous_name, host_path_of};
use crate::model::stack::kind::Outcome;
use crate::model::stack::pods;
use crate::model::storage::{PvcOrVolume, volume_name};
use crate::model::volume_copies::origin_of;
use crate::object::annotations::{SERVICE_LABEL, STACK_LABEL};
use crate::object::meta;
use crate::object::schema::encode;
use crate::reconcile::{Object, get};

#[derive(Args, Debug)]
pub(crate) struct Export {
    /// The folder to create [default: NAME-export]
    pub folder: Option<PathBuf>,
    /// The node that runs on this machine [default: detected]
    #[arg(long, value_name = "NAME")]
    local_node: Option<String>,
}

/// The stack on this machine.
struct Source<'a> {
    stack: &'a Stack<'a>,
    node: String,
    disk: StorageDisk,
    record: Record,
    pods: Vec<Pod>,
}

impl Export {
    pub(crate) async fn run(&self, stack: &Stack<'_>) -> Result<()> {
        let Stack { session, name, namespace } = stack;
        let object = stack.find_with_history().await?;
        // The folder would have the original's paths and ports, and nothing would close its connections.
        anyhow::ensure!(
            object.status.copy.is_none(),
            "{name} is a staging copy; export its original"
        );
        let data = variables::read_data(stack, &object).await?;
        let parts = object.status.latest_accepted().and_then(|latest| latest.record.clone());
        let record: Record = parts.unwrap_or_default().read(&session.http, namespace).await?;
        let mut draft =
            Draft::new([name, namespace], &record.spec.clone().unwrap_or_default(), data, &[])?;
        keep_deployed(&mut draft, &record)?;

        let nodes = objects::list(session, &["nodes"], "", "").await?;
        let node = self.local_node.clone().or_else(|| local_node::find(&nodes));
        let node = node.context("run this as root on the node that has the stack's data")?;
        let summary = session
            .json(&format!("/api/v1/nodes/{node}/proxy/stats/summary"), "application/json")
            .await?;
        let disk = serde_json::from_value(summary["node"][STORAGE_DISK_FIELD].clone())?;
        let source = Source { stack, node, disk, record, pods: stack.pods().await? };

        let folder = self.folder.clone().unwrap_or_else(|| format!("{name}-export").into());
        let created = fs::DirBuilder::new().mode(0o700).create(&folder);
        created.with_context(|| {
            format!("cannot create {}; name a folder that does not exist", folder.display())
        })?;

        if let Err(error) = source.write(&folder.canonicalize()?, &draft).await {
            // This command has created the folder, so it holds nothing but the unfinished copy.
            fs::remove_dir_all(&folder).ok();
            return Err(error);
        }

        let shown = folder.display();
        output::print(&format!(
            "{shown} has the stack {name} with its data. In it, run `docker compose up -d`.\n"
        ))?;
        notice!(
            "It has the stack's passwords and keys, so only its owner can read it. Copy it with `cp -a` or `tar`."
        );
        if object
            .status
            .latest_accepted()
            .is_some_and(|latest| latest.outcome != Outcome::Succeeded)
        {
            notice!(
                "Warning: the exported revision has not succeeded; `ctl stack rollback` goes back to one that has"
            );
        }
        if !source.record.sites.is_empty() {
            notice!(
                "Warning: Docker Compose does not publish the stack's sites; give their services `ports`, or a proxy"
            );
        }
        Ok(())
    }
}

/// Leaves out the services that a deployment of chosen services has not deployed.
fn keep_deployed(draft: &mut Draft, record: &Record) -> Result<()> {
    let project = &mut draft.project;
    let is_deployed = |name: &str| record.services.get(name).is_some_and(|own| !own.is_dormant);

    for (name, service) in project.services.iter().filter(|(name, _)| is_deployed(name)) {
        ensure!(
            !record.services[name].is_outdated,
            "the stack's files have changes for {name} that have not been deployed; deploy {name} first"
        );
        let mut others =
            service.depends_on.keys().filter(|other| project.services.contains_key(*other));
        if let Some(other) = others.find(|other| !is_deployed(other)) {
            bail!("{name} depends on {other}, which has not been deployed; deploy {other} first");
        }
    }

    for name in project.services.keys().filter(|name| !is_deployed(name)) {
        notice!("Warning: {name} has not been deployed, and is left out");
        meta::remove(&mut project.document, &["services", name]);
    }
    project.services.retain(|name, _| is_deployed(name));
    Ok(())
}

impl Source<'_> {
    async fn write(&self, folder: &Path, draft: &Draft) -> Result<()> {
        let (sources, paths) = self.find_data(folder).await?;
        copy::at_one_time(&sources, &self.pods_here(), folder, self.disk.reserve).await?;
        write_files(folder, &draft.inputs.files)?;

        let images = self.save_images(folder).await?;
        let mut declared_volumes = BTreeMap::new();
        for (service, image) in &images {
            let text =
                docker(&["image", "inspect", "--format={{json .Config}}", "--", image]).await;
            let config: serde_json::Value =
                serde_json::from_str(text.as_deref().unwrap_or("null"))?;
            let targets =
                config["Volumes"].as_object().into_iter().flat_map(|volumes| volumes.keys());
            declared_volumes.insert(service.clone(), targets.map(PathBuf::from).collect());
        }

        let layout = Layout { folder, paths, images, declared_volumes };
        let mut document = document::rewrite(&draft.project, &layout)?;
        self.write_secrets(folder, &draft.project, &mut document).await?;
        Ok(fs::write(folder.join("compose.yaml"), encode::yaml(&document))?)
    }

    fn pods_here(&self) -> Vec<&Pod> {
        self.pods.iter().filter(|pod| pods::node(pod) == self.node).collect()
    }

    /// Returns the directory or file for each place in the folder, and the place of each bound path.
    async fn find_data(
        &self,
        folder: &Path,
    ) -> Result<(BTreeMap<PathBuf, PathBuf>, BTreeMap<PathBuf, PathBuf>)> {
        let Stack { session, name, namespace } = self.stack;
        let named = self
            .record
            .objects
            .iter()
            .map(meta::name)
            .chain(self.record.external.iter().map(|external| &*external.name));
        let mut wanted = BTreeSet::from_iter(named.map(str::to_owned));
        for service in self.record.services.keys() {
            // The first PVC may be that of a replica which is long gone.
            let first = anonymous_name(&label_value(service));
            let held = self.pods_here().into_iter().flat_map(claims::of_pod);
            let held = held.filter(|claim| claims::first_name(claim) == first).min();
            wanted.insert(held.map_or(first, str::to_owned));
        }
        let bound = BTreeSet::from_iter(self.record.bound_paths().into_iter().map(Path::new));

        let mut sources = BTreeMap::new();
        let mut paths = BTreeSet::<PathBuf>::new();
        for claim in list::<PersistentVolumeClaim>(&session.http, namespace, "").await? {
            let path = host_path_of(&claim)
                .filter(|path| bound.contains(path) && claim.label(STACK_LABEL) == Some(name));
            match path {
                Some(path)
                    if claims::awaits_choice(&claim)
                        || claim.annotation(BACKUP_CHOICE) == Some("false") =>
                {
                    notice!(
                        "Warning: {} is not backed up, and is not copied either; it is mounted from there",
                        path.display()
                    );
                }
                Some(path) => {
                    ensure!(
                        !folder.starts_with(path),
                        "the stack binds {}; name a folder outside it",
                        path.display()
                    );
                    self.directory_of(&claim).await?;
                    paths.insert(path.to_owned());
                }
                None if wanted.contains(claim.name()) && claim.phase() == "Bound" => {
                    sources.insert(
                        volume_place(claims::first_name(claim.name())),
                        self.directory_of(&claim).await?,
                    );
                }
                None => {}
            }
        }

        let mut places = BTreeMap::<PathBuf, PathBuf>::new();
        for path in paths {
            let outer = path.ancestors().find_map(|outer| places.get_key_value(outer));
            let place = match outer {
                Some((outer, place)) if is_part_of(&path, outer) => {
                    place.join(path.strip_prefix(outer)?)
                }
                _ => {
                    let linked = Path::new("linked").join(claims::directory_for(&path));
                    let place = if outer.is_some() { linked } else { host_place(&path) };
                    sources.insert(place.clone(), path.clone());
                    place
                }
            };
            places.insert(path, place);
        }
        Ok((sources, places))
    }

    /// Returns where this machine has the files of a PVC.
    async fn directory_of(&self, claim: &PersistentVolumeClaim) -> Result<PathBuf> {
        let what = claims::describe(claim);
        let volume: Option<PersistentVolume> =
            get(&self.stack.session.http, "", volume_name(claim)).await?;
        match volume.as_ref().and_then(origin_of) {
            Some(origin) if origin.node != self.node => {
                bail!(
                    "{what} is on the node {}; run this there, or use `ctl volume move` first",
                    origin.node
                )
            }
            Some(origin) if !origin.enforce_size => {
                let directory = self.disk.directory.join(origin.handle);
                directory
                    .metadata()
                    .with_context(|| format!("cannot read {what}; run this as root"))?;
                Ok(directory)
            }
            _ => {
                let found = copy::mounted_directory(&self.pods_here(), claim.name()).await?;
                found.with_context(|| {
                    format!("{what} can be read only while its service runs on this node")
                })
            }
        }
    }

    /// Returns the image of each service. Those that no registry has are tagged, and saved in the folder.
    async fn save_images(&self, folder: &Path) -> Result<BTreeMap<String, String>> {
        let mut images = BTreeMap::new();
        let mut tags = Vec::new();
        for (name, service) in &self.record.services {
            let pin = self.record.pin_of(service).cloned().unwrap_or_default();
            if !pin.digest.is_empty() {
                let untagged = service.image.split('@').next().unwrap_or_default();
                images.insert(name.clone(), format!("{untagged}@{}", pin.digest));
                continue;
            }

            let label = label_value(name);
            let own =
                self.pods_here().into_iter().filter(|pod| pod.label(SERVICE_LABEL) == Some(&label));
            let mut candidates = Vec::from_iter(pin.identities().cloned());
            for id in own.filter_map(copy::container_id) {
                candidates.extend(
                    docker(&["container", "inspect", "--format={{.Image}}", "--", id]).await.ok(),
                );
            }
            candidates.push(service.image.clone());

            let tag = format!("{}-{}:exported", self.stack.name, label.to_lowercase());
            let mut is_tagged = false;
            for candidate in &candidates {
                is_tagged = is_tagged || docker(&["tag", "--", candidate, &tag]).await.is_ok();
            }
            ensure!(
                is_tagged,
                "this machine's Docker lacks the image of {name}; start that service here first"
            );
            images.insert(name.clone(), tag.clone());
            tags.push(tag);
        }

        if !tags.is_empty() {
            let output = format!("--output={}", folder.join("images.tar").display());
            docker(&Vec::from_iter(
                ["save", &output, "--"].into_iter().chain(tags.iter().map(String::as_str)),
            ))
            .await?;
            notice!("On another machine, first run `docker load -i images.tar`.");
        }
        Ok(images)
    }

    /// Gives each secret and config a file in the folder.
    async fn write_secrets(
        &self,
        folder: &Path,
        project: &Project,
        document: &mut serde_json::Value,
    ) -> Result<()> {
        let client = &self.stack.session.http;
        let namespace = self.stack.namespace;
        for (section, all) in [("secrets", &project.secrets), ("configs", &project.configs)] {
            for (key, data) in all {
                if let Some(file) = &data.file {
                    document[section][key] =
                        json!({"file": document::reference(&host_place(file))});
                    continue;
                }

                let name = data.name.as_deref().unwrap_or(key);
                let bytes = match (&data.content, section) {
                    (Some(content), _) => Some(content.clone().into_bytes()),
                    (None, "secrets") => {
                        let secret: Option<Secret> =
                            get(client, namespace, &external_name(name)).await?;
                        secret.and_then(|secret| Some(secret.data?.remove(name)?.0))
                    }
                    (None, _) => {
                        let map = get::<ConfigMap>(client, namespace, &external_name(name))
                            .await?
                            .unwrap_or_default();
                        let text =
                            map.data.and_then(|mut data| data.remove(name)).map(String::into_bytes);
                        text.or_else(|| Some(map.binary_data?.remove(name)?.0))
                    }
                };

                let place = Path::new(section).join(claims::directory_for(Path::new(key)));
                fs::create_dir_all(folder.join(section))?;
                fs::write(
                    folder.join(&place),
                    bytes.with_context(|| format!("the cluster lacks {section}.{key}"))?,
                )?;
                fs::set_permissions(folder.join(&place), fs::Permissions::from_mode(0o444))?;
                document[section][key] = json!({"file": document::reference(&place)});
            }
        }
        Ok(())
    }
}

/// Whether a copy of `outer` has the files at `path`. It does not follow links, or enter other file systems.
fn is_part_of(path: &Path, outer: &Path) -> bool {
    let device = outer.metadata().map(|found| found.dev()).ok();
    path.ancestors().take_while(|step| *step != outer).all(|step| {
        step.symlink_metadata()
            .is_ok_and(|found| !found.is_symlink() && Some(found.dev()) == device)
    })
}

/// Writes the files that the deployment has copied into the cluster, unless the folder has their originals.
fn write_files(folder: &Path, files: &Files) -> Result<()> {
    for (source, files) in files {
        let top = folder.join(host_place(source));
        // The stack's author chose the names, and a copied directory may have links. None may lead out.
        let is_taken =
            top.ancestors().take_while(|path| *path != folder).any(|path| path.is_symlink())
                || top.exists();

        for file in files.iter().flatten().filter(|_file| !is_taken) {
            let path =
                PathBuf::from_iter(top.join(document::plain(Path::new(&file.path))).components());
            fs::create_dir_all(if file.bytes.is_some() {
                path.parent().unwrap_or(folder)
            } else {
                &path
            })?;
            if let Some(bytes) = &file.bytes {
                fs::write(&path, bytes)?;
            }
            chown(&path, Some(file.access.uid), Some(file.access.gid))?;
            fs::set_permissions(&path, fs::Permissions::from_mode(file.access.mode & 0o777))?;
        }
    }
    Ok(())
}
