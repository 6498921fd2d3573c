//! Mounts `flexVolume` volumes.
//!
//! The node makes all calls, also those that upstream's controllers make. As for a SAN disk, a
//! VolumeAttachment is only the permission to use a PersistentVolume.

pub(super) mod driver;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use k8s_openapi::api::core::v1 as core;
use serde_json::json;

use self::driver::Driver;
use super::record::{FlexProgress, MountRecord};
use super::resolve::get_api_object;
use super::{attachment, builtin, data_guard, system, tree};
use crate::model::attachment::VolumeId;
use crate::reconcile::Object;
use crate::runtime::pod::model::PodModel;
use crate::runtime::{Kubelet, csi};

/// Options of a call, without their prefix `kubernetes.io/`.
type SystemOptions = BTreeMap<String, String>;

/// A pod's volume and its driver. The caller must hold the volume's lock.
pub(super) struct Volume<'a> {
    kubelet: &'a Kubelet,
    record: MountRecord,
    source: &'a core::FlexPersistentVolumeSource,
    driver: Driver,
}

impl<'a> Volume<'a> {
    pub async fn new(
        kubelet: &'a Kubelet,
        record: &MountRecord,
        source: &'a core::FlexPersistentVolumeSource,
    ) -> Result<Self> {
        let driver = Driver::load(&kubelet.options.volume_plugin_dir, &source.driver).await?;
        Ok(Self { kubelet, record: record.clone(), source, driver })
    }

    /// Returns the updated record.
    pub async fn mount(mut self, model: &PodModel) -> Result<MountRecord> {
        ensure!(self.record.options.is_empty(), "a flexVolume takes options, not mountOptions");
        let options = self.options(self.pod_options(model).await?);

        if self.record.claim.is_some() {
            let id = VolumeId::of_flex(&self.record.name);
            attachment::take(self.kubelet, &mut self.record, &id).await?;
        }

        let device =
            if self.driver.capabilities.attach { self.stage().await? } else { String::new() };
        self.record.state.flex = Some(FlexProgress {
            device,
            is_relabelled: self.driver.capabilities.selinux_relabel,
            has_metrics: self.driver.capabilities.supports_metrics,
        });

        self.publish(&options).await?;
        if self.driver.capabilities.fs_group && !self.record.read_only {
            tree::apply_fs_group(model, &self.target()).await?;
        }
        Ok(self.record)
    }

    fn target(&self) -> PathBuf {
        self.kubelet.config.data_dir.join(self.record.target())
    }

    /// Where the device is mounted for all pods.
    fn staging_dir(&self) -> PathBuf {
        let name = csi::sha256_hex(&[&self.record.id()]);
        self.kubelet.config.data_dir.join("plugins/kubernetes.io/flexvolume").join(name)
    }

    async fn save_record(&self) -> Result<()> {
        self.kubelet.volumes.records.put(&self.kubelet.config, &self.record).await
    }

    /// Returns the JSON argument of a call.
    fn options(&self, mut system: SystemOptions) -> String {
        let access = if self.record.read_only { "ro" } else { "rw" };
        system.insert("readwrite".to_owned(), access.to_owned());
        system.insert("fsType".to_owned(), self.source.fs_type.clone().unwrap_or_default());
        system.insert("pvOrVolumeName".to_owned(), self.record.name.clone());

        let mut all = self.source.options.clone().unwrap_or_default();
        all.extend(system.into_iter().map(|(key, value)| (format!("kubernetes.io/{key}"), value)));
        json!(all).to_string()
    }

    /// Returns the options that only `mount` gets.
    async fn pod_options(&self, model: &PodModel) -> Result<SystemOptions> {
        let pod = &model.pod;
        let identity = [
            ("pod.name", pod.name()),
            ("pod.namespace", pod.namespace()),
            ("pod.uid", pod.uid()),
            ("serviceAccount.name", model.spec().service_account_name.as_deref().unwrap_or("")),
        ];
        let mut options =
            SystemOptions::from(identity.map(|(key, value)| (key.to_owned(), value.to_owned())));

        if let Some(group) = model.spec().security_context.as_ref().and_then(|it| it.fs_group) {
            options.insert("mounterArgs.FsGroup".to_owned(), group.to_string());
        }

        if let Some(core::SecretReference { name: Some(name), namespace }) = &self.source.secret_ref
        {
            let namespace = namespace.as_deref().unwrap_or(pod.namespace());
            let secret: core::Secret = get_api_object(self.kubelet, namespace, name)
                .await
                .with_context(|| format!("failed to fetch the Secret {namespace}/{name}"))?;

            let driver = &self.source.driver;
            ensure!(
                secret.type_.as_ref() == Some(driver),
                "the Secret {namespace}/{name} must have the type {driver}"
            );
            for (key, value) in secret.data.unwrap_or_default() {
                options.insert(format!("secret/{key}"), STANDARD.encode(value.0));
            }
        }

        Ok(options)
    }

    /// Attaches and mounts the device, unless that is done. Returns its path, or "" if there is none.
    async fn stage(&mut self) -> Result<String> {
        let was_staged = std::mem::replace(&mut self.record.state.staged, true);
        self.save_record().await?;

        let dir = self.staging_dir();
        let is_mounted = system::is_mounted(&dir).await?;
        let others = self.kubelet.volumes.records.others_sharing_volume(&self.record);
        let known = others.iter().chain([&self.record]).find_map(|it| it.state.flex.as_ref());
        if let Some(known) = known.filter(|_| is_mounted) {
            return Ok(known.device.clone());
        }

        let options = self.options(SystemOptions::new());
        let attached = self.driver.call("attach", &[&options, &self.kubelet.config.name]).await;
        if attached.as_ref().is_err_and(|error| !error.is_timeout()) {
            self.record.state.staged = was_staged;
            self.save_record().await?;
        }

        let device = attached?.unwrap_or_default().device;
        let appeared = self.driver.call("waitforattach", &[&device, &options]).await?;
        let device = appeared.map_or(device, |response| response.device);

        let is_mounted = is_mounted || {
            tokio::fs::create_dir_all(&dir).await?;
            let arguments = [&*dir.to_string_lossy(), &device, &options];
            self.driver.call("mountdevice", &arguments).await?.is_some()
        };
        if !is_mounted && !device.is_empty() {
            self.mount_device(Path::new(&device), &dir).await?;
        }
        Ok(device)
    }

    /// Does the work of a driver that has no `mountdevice`.
    async fn mount_device(&self, device: &Path, dir: &Path) -> Result<()> {
        let record = &self.record;
        let options = builtin::mount_options(record, record.read_only.then_some("ro"));

        let to_record = data_guard::check_disk(self.kubelet, record, device).await?;
        builtin::mount_device(record, device, self.source.fs_type.as_deref(), dir, &options)
            .await?;

        if let Some(volume) = to_record {
            let written = data_guard::write_record(self.kubelet, &volume).await;
            if written.is_err() {
                // The next attempt would take a mounted device for a recorded one.
                system::unmount(dir).await?;
            }
            written.context("cannot record the volume's use in its PersistentVolume")?;
        }
        Ok(())
    }

    async fn publish(&mut self, options: &str) -> Result<()> {
        let was_published = std::mem::replace(&mut self.record.state.published, true);
        self.save_record().await?;

        let target = self.target();
        if system::is_mounted(&target).await? {
            return Ok(());
        }

        tokio::fs::create_dir_all(&target).await?;
        match self.driver.call("mount", &[&target.to_string_lossy(), options]).await {
            Ok(Some(_)) => Ok(()),
            Ok(None) => {
                // Binding a bare directory would give the pod an empty volume on the node's disk.
                let dir = self.staging_dir();
                ensure!(system::is_mounted(&dir).await?, "the driver has mounted nothing");
                system::mount("none", &dir, &target, &["bind".to_owned()]).await
            }
            Err(error) => {
                if !error.is_timeout() && !system::is_mounted(&target).await? {
                    self.record.state.published = was_published;
                    self.save_record().await?;
                }
                Err(error.into())
            }
        }
    }

    /// Unmounts the volume, and detaches it unless another pod uses it.
    pub async fn unmount(self) -> Result<()> {
        // A repeated unmount finds no directory. Any other error is that of a broken mount.
        let target = self.target();
        if self.record.state.published
            && (system::is_mounted(&target).await?
                || tokio::fs::try_exists(&target).await.unwrap_or(true))
        {
            self.driver.call("unmount", &[&target.to_string_lossy()]).await?;
            system::unmount(&target).await?;
        }

        let others = self.kubelet.volumes.records.others_sharing_volume(&self.record);
        if !self.record.state.staged || others.iter().any(|other| other.state.staged) {
            return Ok(());
        }

        let dir = self.staging_dir();
        if system::is_mounted(&dir).await? {
            self.driver.call("unmountdevice", &[&dir.to_string_lossy()]).await?;
        }
        system::unmount(&dir).await?;

        self.driver.call("detach", &[&self.record.name, &self.kubelet.config.name]).await?;
        Ok(())
    }

    pub async fn expand(self, bytes: i64) -> Result<()> {
        let options = self.options(SystemOptions::new());
        let dir = if self.record.state.staged { self.staging_dir() } else { self.target() };
        let dir = dir.to_string_lossy();
        let new = bytes.to_string();
        let old = self.record.capacity.to_string();

        let mut done = self.driver.call("expandvolume", &[&options, &dir, &new, &old]).await?;
        if self.driver.capabilities.requires_fs_resize {
            let device = self.record.state.flex.as_ref().map_or("", |state| &state.device);
            let arguments = [options.as_str(), device, &dir, &new, &old];
            done = done.or(self.driver.call("expandfs", &arguments).await?);
        }

        done.map(drop).context("the FlexVolume driver cannot expand volumes")
    }
}
