//! CSI node calls for one volume of one pod: stage, publish, expand, stats, unpublish and unstage.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use k8s_openapi::api::core::v1 as core;
use k8s_openapi::api::storage::v1::CSIDriverSpec;
use prost::Message;
use serde_json::json;

use super::drivers::Driver;
use super::messages::{self, AccessMode, VolumeCapability};
use super::{kubelet_dir, registry, sha256_hex};
use crate::client::{Target, WriteOptions};
use crate::model::attachment::VolumeId;
use crate::object::Gvr;
use crate::reconcile::Object;
use crate::runtime::grpc::RpcError;
use crate::runtime::pod::model::PodModel;
use crate::runtime::stats::machine::Disk;
use crate::runtime::volumes::record::{MountProgress, MountRecord};
use crate::runtime::volumes::resolve::load_secret_data;
use crate::runtime::volumes::{attachment, system, tree};
use crate::runtime::{Host, Kubelet};

type StringMap = BTreeMap<String, String>;

/// A pod's CSI volume and its driver. The caller must hold the volume's lock for every method except
/// [`Volume::stats`].
pub(crate) struct Volume<'a> {
    kubelet: &'a Kubelet,
    record: MountRecord,
    source: &'a core::CSIPersistentVolumeSource,
    driver: Arc<Driver>,
}

impl<'a> Volume<'a> {
    /// Looks up the volume's CSI driver; fails if it is not registered.
    pub(in crate::runtime) async fn new(
        kubelet: &'a Kubelet,
        record: &MountRecord,
        source: &'a core::CSIPersistentVolumeSource,
    ) -> Result<Self> {
        let driver = kubelet.volumes.drivers.get(&source.driver).await?;
        Ok(Self { kubelet, record: record.clone(), source, driver })
    }

    fn supports(&self, capability: i32) -> bool {
        self.driver.capabilities.contains(&capability)
    }

    fn is_ephemeral(&self) -> bool {
        self.record.claim.is_none() && !self.record.migrated
    }

    fn host_path(&self, path: &Path) -> PathBuf {
        self.kubelet.config.data_dir.join(path)
    }

    /// Resolves a path under the kubelet's root as the CSI driver sees it. The driver's socket path shows
    /// whether it uses `/var/lib/kubelet` or the real root directory.
    fn path_seen_by_driver(&self, path: &Path) -> String {
        let node_dir = &self.kubelet.config.data_dir;
        let standard =
            !self.driver.endpoint.starts_with(node_dir) && kubelet_dir::is_node_dir(node_dir);
        let root = if standard { Path::new(kubelet_dir::PATH) } else { node_dir };
        root.join(path).display().to_string()
    }

    fn relative_staging_dir(&self) -> PathBuf {
        Path::new("plugins/kubernetes.io/csi").join(match self.record.block {
            true => format!("volumeDevices/staging/{}", self.record.name),
            false => {
                let volume = sha256_hex(&[&self.source.volume_handle]);
                format!("{}/{volume}/globalmount", self.driver.name)
            }
        })
    }

    fn staging_path(&self) -> String {
        if self.record.state.staged {
            self.path_seen_by_driver(&self.relative_staging_dir())
        } else {
            String::new()
        }
    }

    fn capability(&self, model: Option<&PodModel>) -> Option<VolumeCapability> {
        let single_node_modes = self.supports(messages::SINGLE_NODE_MULTI_WRITER);
        let mode = match self.record.access_modes.first().map(String::as_str) {
            Some("ReadOnlyMany") => AccessMode::MultiNodeReaderOnly,
            Some("ReadWriteMany") => AccessMode::MultiNodeMultiWriter,
            Some("ReadWriteOncePod") if single_node_modes => AccessMode::SingleNodeSingleWriter,
            _ if single_node_modes => AccessMode::SingleNodeMultiWriter,
            _ => AccessMode::SingleNodeWriter,
        };

        let group = model.and_then(|model| model.spec().security_context.as_ref()?.fs_group);
        let group = group.filter(|_| self.supports(messages::VOLUME_MOUNT_GROUP));

        Some(VolumeCapability {
            block: self.record.block.then_some(()),
            mount: (!self.record.block).then(|| messages::MountVolume {
                fs_type: self.source.fs_type.clone().unwrap_or_default(),
                mount_flags: self.record.options.clone(),
                volume_mount_group: group.map(|group| group.to_string()).unwrap_or_default(),
            }),
            access_mode: Some(messages::EnumFieldMessage { value: mode as i32 }),
        })
    }

    async fn save_record(&self) -> Result<()> {
        self.kubelet.volumes.records.put(&self.kubelet.config, &self.record).await
    }

    /// Checks the VolumeAttachment, then calls `NodeStageVolume` and `NodePublishVolume` as needed.
    /// Returns the volume's updated state record.
    pub async fn mount(mut self, model: &PodModel) -> Result<MountRecord> {
        let spec = registry::csi_driver_spec(self.kubelet, &self.driver.name).await?;
        let mode = if self.is_ephemeral() { "Ephemeral" } else { "Persistent" };
        let modes = spec.volume_lifecycle_modes.clone().filter(|modes| !modes.is_empty());
        let modes = modes.unwrap_or_else(|| vec!["Persistent".to_owned()]);
        ensure!(
            modes.iter().any(|one| one == mode),
            "volume mode {mode:?} not supported by driver {} (only supports {modes:?})",
            self.driver.name
        );

        self.record.state.in_use = !self.is_ephemeral() && spec.attach_required != Some(false);
        let id = self.id();
        let context = match self.record.state.in_use {
            true => attachment::take(self.kubelet, &mut self.record, &id).await?,
            false => StringMap::new(),
        };

        if !self.is_ephemeral() && self.supports(messages::STAGE_UNSTAGE_VOLUME) {
            self.stage(model, &context).await?;
        }

        self.publish(model, &spec, context).await?;
        Ok(self.record)
    }

    /// Calls `NodePublishVolume` again, with fresh secrets and ServiceAccount tokens.
    pub async fn republish(mut self, model: &PodModel) -> Result<()> {
        let spec = registry::csi_driver_spec(self.kubelet, &self.driver.name).await?;
        let context = self.attachment_publish_context().await?;
        self.publish(model, &spec, context).await
    }

    /// Returns the CSI publish context from the VolumeAttachment, if the volume requires attachment.
    async fn attachment_publish_context(&self) -> Result<StringMap> {
        if !self.record.state.in_use {
            return Ok(StringMap::new());
        }

        attachment::read(self.kubelet, &self.id()).await
    }

    fn id(&self) -> VolumeId {
        VolumeId::new(&self.driver.name, &self.source.volume_handle)
    }

    /// Records the volume as staged or published on disk before calling the CSI driver, so that it is
    /// cleaned up even after a crash. Reverts the record if the call definitely failed.
    async fn save_state_then_call(
        &mut self,
        method: &'static str,
        request: &impl Message,
        flag: fn(&mut MountProgress) -> &mut bool,
    ) -> Result<()> {
        let before = std::mem::replace(flag(&mut self.record.state), true);
        self.save_record().await?;

        let Err(error) = self.driver.call::<()>(method, request).await else { return Ok(()) };
        let never_sent = error.is::<std::io::Error>();
        if never_sent || error.downcast_ref().is_some_and(RpcError::is_operation_finished) {
            *flag(&mut self.record.state) = before;
            self.save_record().await?;
        }
        Err(error.context(method))
    }

    async fn stage(&mut self, model: &PodModel, context: &StringMap) -> Result<()> {
        for other in self.kubelet.volumes.records.others_sharing_volume(&self.record) {
            if other.state.staged && system::is_mounted(&self.host_path(&other.target())).await? {
                self.record.state.staged = true;
                return self.save_record().await;
            }
        }

        let request = messages::NodeStageVolumeRequest {
            volume_id: self.source.volume_handle.clone(),
            publish_context: context.clone(),
            staging_path: self.path_seen_by_driver(&self.relative_staging_dir()),
            capability: self.capability(Some(model)),
            secrets: load_secret_data(self.kubelet, &self.source.node_stage_secret_ref).await?,
            volume_context: self.source.volume_attributes.clone().unwrap_or_default(),
        };

        create_dir(&self.host_path(&self.relative_staging_dir())).await?;
        self.save_state_then_call("NodeStageVolume", &request, |state| &mut state.staged).await
    }

    async fn publish(
        &mut self,
        model: &PodModel,
        spec: &CSIDriverSpec,
        context: StringMap,
    ) -> Result<()> {
        let mut request = messages::NodePublishVolumeRequest {
            volume_id: self.source.volume_handle.clone(),
            publish_context: context,
            staging_path: self.staging_path(),
            target_path: self.path_seen_by_driver(&self.record.target()),
            capability: self.capability(Some(model)),
            read_only: self.record.read_only,
            secrets: load_secret_data(self.kubelet, &self.source.node_publish_secret_ref).await?,
            volume_context: self.source.volume_attributes.clone().unwrap_or_default(),
        };

        if spec.pod_info_on_mount == Some(true) {
            request.volume_context.extend(pod_info_volume_context(model, self.is_ephemeral()));
        }
        let tokens = token_volume_context(self.kubelet, model, spec).await?;
        match spec.service_account_token_in_secrets {
            Some(true) => request.secrets.extend(tokens),
            _ => request.volume_context.extend(tokens),
        }

        let target = self.host_path(&self.record.target());
        // The driver creates the target path itself.
        create_dir(target.parent().unwrap_or(&target)).await?;
        self.save_state_then_call("NodePublishVolume", &request, |state| &mut state.published)
            .await?;

        if self.needs_fs_group(spec) {
            tree::apply_fs_group(model, &target).await?;
        }
        Ok(())
    }

    fn needs_fs_group(&self, spec: &CSIDriverSpec) -> bool {
        let record = &self.record;
        if record.block || record.read_only || self.supports(messages::VOLUME_MOUNT_GROUP) {
            return false;
        }
        match spec.fs_group_policy.as_deref() {
            Some("None") => false,
            Some("File") => true,
            _ => {
                self.source.fs_type.as_deref().is_some_and(|kind| !kind.is_empty())
                    && (record.has_mode("ReadWriteOnce") || record.has_mode("ReadWriteOncePod"))
            }
        }
    }

    /// Calls `NodeUnpublishVolume`, then `NodeUnstageVolume` if no other pod uses the volume.
    pub async fn unmount(self) -> Result<()> {
        let others = self.kubelet.volumes.records.others_sharing_volume(&self.record);
        if self.record.state.published {
            self.unpublish_or_unstage("NodeUnpublishVolume", &self.record.target()).await?;
        }
        if self.record.state.staged && !others.iter().any(|other| other.state.staged) {
            self.unpublish_or_unstage("NodeUnstageVolume", &self.relative_staging_dir()).await?;
        }
        Ok(())
    }

    fn volume_path_request(&self, path: &Path) -> messages::VolumePathRequest {
        let volume_id = self.source.volume_handle.clone();
        messages::VolumePathRequest { volume_id, path: self.path_seen_by_driver(path) }
    }

    async fn unpublish_or_unstage(&self, method: &'static str, path: &Path) -> Result<()> {
        match self.driver.call::<()>(method, &self.volume_path_request(path)).await {
            Err(error) if error.downcast_ref().is_some_and(RpcError::is_not_found) => {}
            done => done.context(method)?,
        }

        let path = self.host_path(path);
        ensure!(!system::is_mounted(&path).await?, "{path:?} is still mounted after {method}");

        // Removes only a block volume's mount point (most drivers already have) and empty directories.
        tokio::fs::remove_file(&path).await.ok();
        let is_shared = |dir: &Path| dir.ends_with("volumeDevices/staging");
        for dir in [path.as_path(), path.parent().unwrap_or(&path)] {
            if !is_shared(dir) {
                tokio::fs::remove_dir(dir).await.ok();
            }
        }
        Ok(())
    }

    /// Calls `NodeExpandVolume` on a published volume, if the CSI driver supports node expansion.
    pub async fn expand(self, required_bytes: i64) -> Result<()> {
        if !self.supports(messages::EXPAND_VOLUME) {
            return Ok(());
        }

        let request = messages::NodeExpandVolumeRequest {
            volume_id: self.source.volume_handle.clone(),
            path: self.path_seen_by_driver(&self.record.target()),
            capacity: Some(messages::CapacityRange { required_bytes }),
            staging_path: self.staging_path(),
            capability: self.capability(None),
            secrets: load_secret_data(self.kubelet, &self.source.node_expand_secret_ref).await?,
        };
        self.driver.call("NodeExpandVolume", &request).await
    }

    /// The volume's usage, if the driver reports it.
    pub async fn stats(self) -> Result<Option<Disk>> {
        if !self.supports(messages::GET_VOLUME_STATS) {
            return Ok(None);
        }

        let request = self.volume_path_request(&self.record.target());
        let stats: messages::VolumeStatsResponse =
            self.driver.call("NodeGetVolumeStats", &request).await?;

        let of = |unit| stats.usage.iter().find(|usage| usage.unit == unit);
        let inodes = of(messages::INODES).cloned().unwrap_or_default();
        let count = |number: i64| u64::try_from(number).unwrap_or(0);
        Ok(of(messages::BYTES).map(|bytes| Disk {
            capacity: count(bytes.total),
            available: count(bytes.available),
            used: count(bytes.used),
            inodes: count(inodes.total),
            inodes_free: count(inodes.available),
        }))
    }
}

async fn create_dir(path: &Path) -> Result<()> {
    match tokio::fs::DirBuilder::new().recursive(true).mode(0o750).create(path).await {
        // The path is a broken mount point, which the CSI driver repairs.
        Err(error) if error.kind() == std::io::ErrorKind::AlreadyExists => Ok(()),
        done => done.with_context(|| format!("cannot create {}", path.display())),
    }
}

fn service_account_name(model: &PodModel) -> &str {
    model
        .spec()
        .service_account_name
        .as_deref()
        .filter(|name| !name.is_empty())
        .unwrap_or("default")
}

fn pod_info_volume_context(model: &PodModel, inline: bool) -> [(String, String); 5] {
    let info = [
        ("pod.name", model.pod.name()),
        ("pod.namespace", model.pod.namespace()),
        ("pod.uid", model.pod.uid()),
        ("serviceAccount.name", service_account_name(model)),
        ("ephemeral", if inline { "true" } else { "false" }),
    ];
    info.map(|(key, value)| (format!("csi.storage.k8s.io/{key}"), value.to_owned()))
}

/// Returns the volume context entry with the ServiceAccount tokens that the CSIDriver's `tokenRequests`
/// ask for, if any.
async fn token_volume_context(
    host: &Host,
    model: &PodModel,
    spec: &CSIDriverSpec,
) -> Result<Option<(String, String)>> {
    let pod = &model.pod;
    let accounts = Gvr::new("", "v1", "serviceaccounts");
    let target =
        Target::object(&accounts, pod.namespace(), service_account_name(model)).sub("token");

    let mut tokens = BTreeMap::new();
    for wanted in spec.token_requests.as_deref().unwrap_or_default() {
        let audience = Some(&wanted.audience).filter(|audience| !audience.is_empty());
        let body = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest", "spec": {
            "audiences": audience.as_slice(),
            "expirationSeconds": wanted.expiration_seconds.unwrap_or(3600),
            "boundObjectRef":
                {"apiVersion": "v1", "kind": "Pod", "name": pod.name(), "uid": pod.uid()},
        }});
        let response = host.client.create(&target, body, &WriteOptions::default()).await;
        tokens
            .insert(&wanted.audience, response.context("failed to fetch token")?["status"].clone());
    }

    let key = "csi.storage.k8s.io/serviceAccount.tokens".to_owned();
    Ok((!tokens.is_empty()).then(|| (key, json!(tokens).to_string())))
}
