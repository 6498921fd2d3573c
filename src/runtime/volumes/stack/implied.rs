//! Finds, creates and mounts the PVCs that a stack's pod implies.
//!
//! The pod names a PVC in its annotation before it mounts it. So a restore that has put a hold on the volume
//! either finds the pod, or the pod finds the hold.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use k8s_openapi::api::core::v1::{
    PersistentVolumeClaim, PersistentVolumeClaimVolumeSource, Volume,
};
use serde_json::json;
use tokio::time::{Instant, sleep, timeout};

use crate::client::{ListOptions, PatchKind, Target};
use crate::model::new_volume::implied_claim;
use crate::model::stack::claims;
use crate::model::storage::{PvcOrVolume as _, SELECTED_NODE};
use crate::model::volume_copies::origin_of;
use crate::object::annotations::{IMPLIED_CLAIMS, STACK_LABEL};
use crate::reconcile::Object;
use crate::runtime::Kubelet;
use crate::runtime::pod::model::PodModel;
use crate::runtime::static_pods;
use crate::runtime::volumes::mounter;
use crate::runtime::volumes::record::{MountRecord, is_implied};
use crate::runtime::volumes::resolve::get_api_object;
use crate::runtime::volumes::state::write_options;

pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(50);
const BIND_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a container waits for masters that do not answer. It is enough to try three of them.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(4);

/// A pod of a stack.
#[derive(Clone, Copy)]
pub(super) struct StackPod<'a> {
    pub kubelet: &'a Kubelet,
    pub model: &'a PodModel,
    pub stack: &'a str,
}

fn volume_of(name: &str, claim: &str) -> Volume {
    let source =
        PersistentVolumeClaimVolumeSource { claim_name: claim.to_owned(), read_only: None };
    Volume { name: name.to_owned(), persistent_volume_claim: Some(source), ..Volume::default() }
}

impl<'a> StackPod<'a> {
    pub fn new(kubelet: &'a Kubelet, model: &'a PodModel) -> Option<Self> {
        let stack = model.pod.label(STACK_LABEL).filter(|_| !static_pods::is_static(&model.pod))?;
        Some(Self { kubelet, model, stack })
    }

    pub fn record(&self, volume: &str) -> Option<MountRecord> {
        self.kubelet.volumes.records.get(self.model.pod.uid(), volume)
    }

    fn collection(&self) -> Target {
        Target::all(&PersistentVolumeClaim::gvr(), self.model.pod.namespace())
    }

    /// Returns the stack's PVCs whose first one has this name, in the order of their numbers.
    pub async fn list(&self, first: &str) -> Result<Vec<PersistentVolumeClaim>> {
        let label_selector = format!("{STACK_LABEL}={}", self.stack);
        let options = ListOptions { label_selector, ..ListOptions::default() };
        let listed =
            timeout(ANSWER_TIMEOUT, self.kubelet.client.list(&self.collection(), &options)).await;

        let mut found = Vec::new();
        for json in listed.context("no master answers")??.items {
            let claim = PersistentVolumeClaim::from_json(&json)?;
            found.extend((claims::first_name(claim.name()) == first).then_some(claim));
        }
        found.sort_unstable_by(|a, b| (a.name().len(), a.name()).cmp(&(b.name().len(), b.name())));
        Ok(found)
    }

    /// Returns the handle of a PVC's volume if that is on this node. It is empty if the volume will be here.
    pub async fn handle_here(&self, claim: &PersistentVolumeClaim) -> Result<Option<String>> {
        let own = self.kubelet.config.name.as_str();
        let Some(name) = claim.spec.as_ref().and_then(|spec| spec.volume_name.as_ref()) else {
            return Ok((claim.annotation(SELECTED_NODE) == Some(own)).then(String::new));
        };

        // A node may read only those of these volumes that it has.
        match get_api_object(self.kubelet, "", name).await {
            Ok(volume) => Ok(origin_of(&volume).filter(|it| it.node == own).map(|it| it.handle)),
            Err(error) if crate::runtime::volumes::lineage_guard::is_withdrawn(&error) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Creates the PVC with the lowest number that none of `existing` has, and returns its name.
    pub async fn create(
        &self,
        first: &str,
        existing: &[PersistentVolumeClaim],
        path: Option<&Path>,
    ) -> Result<String> {
        let mut names = (1..=existing.len() + 1).map(|number| claims::numbered(first, number));
        let name = names.find(|name| existing.iter().all(|claim| claim.name() != name));
        let name = name.context("no name is free")?;

        let claim = implied_claim(&name, self.stack, &self.kubelet.config.name, path);
        let created = self.kubelet.client.create(&self.collection(), claim, &write_options()).await;
        created.with_context(|| format!("cannot create the PVC {name}"))?;
        Ok(name)
    }

    /// Writes the PVCs that the pod has, and one that it is about to get, into its annotation.
    pub async fn announce(&self, new: Option<&str>) -> Result<()> {
        let records = self.kubelet.volumes.records.records_for_pod(self.model.pod.uid());
        let implied = records.iter().filter(|record| is_implied(&record.volume));
        let names: BTreeSet<_> = implied.filter_map(|it| it.claim.as_deref()).chain(new).collect();

        let pod = &self.model.pod;
        let annotations = json!({IMPLIED_CLAIMS: Vec::from_iter(names).join(",")});
        let patch = json!({"metadata": {"uid": pod.uid(), "annotations": annotations}});
        let target = pod.target().sub("status");
        self.kubelet.client.patch(&target, PatchKind::Merge, patch, &write_options()).await?;
        Ok(())
    }

    /// Gives the pod a PVC under the name `volume`, and returns its path. Fails if its data is missing.
    pub async fn mount(&self, volume: &str, claim: &str) -> Result<PathBuf> {
        self.announce(Some(claim)).await?;

        let started = Instant::now();
        let namespace = self.model.pod.namespace();
        while get_api_object::<PersistentVolumeClaim>(self.kubelet, namespace, claim).await?.phase()
            != "Bound"
        {
            ensure!(
                started.elapsed() < BIND_TIMEOUT,
                "the PVC {claim} gets no volume; see its events"
            );
            sleep(POLL_INTERVAL).await;
        }
        mounter::mount(self.kubelet, self.model, &volume_of(volume, claim)).await
    }

    /// Checks the PVC that the pod has under the name `volume` again, and returns its path. Returns `None` if
    /// it has none, or if it has given up one that it cannot use and that has been deleted.
    pub async fn remount(&self, volume: &str) -> Result<Option<PathBuf>> {
        let Some(record) = self.record(volume) else { return Ok(None) };
        let claim = record.claim.clone().unwrap_or_default();

        let volume_again = volume_of(volume, &claim);
        let checked = mounter::remount_if_node_local(self.kubelet, self.model, &volume_again).await;
        let Err(error) = checked else {
            return Ok(self.record(volume).and_then(|record| record.state.path));
        };

        let Ok(claims) = self.list(claims::first_name(&claim)).await else { return Err(error) };
        if claims.iter().any(|it| it.name() == claim && !it.is_deleting()) {
            return Err(error);
        }
        mounter::unmount(self.kubelet, &record).await?;
        self.kubelet.volumes.data_guard.forget_pod(self.model.pod.uid());
        self.announce(None).await.map(|()| None)
    }
}
