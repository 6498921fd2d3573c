//! The temporary PVC in which an import fills its volume. A pod of the same name keeps the volume mounted on
//! this host, whatever its storage class. [`IMPORTING`] keeps backups and standbys away from the volume.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod, ServiceAccount};
use serde_json::json;
use tokio::time::Instant;

use super::docker;
use crate::cli::ctl::output::notice;
use crate::cli::ctl::session::Session;
use crate::cli::ctl::stack::objects::POLL_INTERVAL;
use crate::cli::ctl::volumes::objects::list;
use crate::client::{Client, DeleteOptions, PatchKind, Target, WriteOptions};
use crate::model::new_volume::{self, IMPORT_NAMESPACE};
use crate::model::predicates::is_terminal;
use crate::model::storage::{claim_uid, volume_name};
use crate::model::volume_operations::IMPORTING;
use crate::object::{Value, meta};
use crate::reconcile::change::reference_to;
use crate::reconcile::{Object, ObjectKey, get};

/// The image of the pod that keeps the volume mounted. Every node has this image without a registry.
const HOLDER_IMAGE: &str = "clusterd/sample:v1";
const MOUNT_PATH: &str = "/claim";
const DELETION_TIMEOUT: Duration = Duration::from_secs(120);

pub(super) struct Staging<'a> {
    session: &'a Session,
    pub claim: PersistentVolumeClaim,
}

impl<'a> Staging<'a> {
    /// Removes what earlier imports into this PVC have staged. An import that is still running then fails.
    pub async fn remove_earlier(session: &'a Session, destination: &ObjectKey) -> Result<()> {
        let destination = destination.to_string();
        for claim in list::<PersistentVolumeClaim>(&session.http, IMPORT_NAMESPACE, "").await? {
            if claim.annotation(IMPORTING) == Some(&destination)
                && claim.key().to_string() != destination
                && !claim.is_deleting()
            {
                notice!("Replacing the unfinished import into {destination}");
                Self { session, claim }.remove().await?;
            }
        }
        Ok(())
    }

    pub async fn create(
        session: &'a Session,
        destination: &ObjectKey,
        spec: Value,
    ) -> Result<Self> {
        let annotations = json!({IMPORTING: destination.to_string()});
        let object = json!({
            "apiVersion": "v1",
            "kind": "PersistentVolumeClaim",
            "metadata": {"generateName": "import-", "annotations": annotations},
            "spec": spec,
        });

        let claims = Target::all(&PersistentVolumeClaim::gvr(), IMPORT_NAMESPACE);
        let created = session.http.create(&claims, object, &WriteOptions::default()).await?;
        Ok(Self { session, claim: Object::from_value(created)? })
    }

    fn pod_target(&self) -> Target {
        Target::object(&Pod::gvr(), IMPORT_NAMESPACE, self.claim.name())
    }

    /// Starts the pod, and returns the PVC's directory on this host.
    pub async fn mount(&mut self, node: &str) -> Result<PathBuf> {
        // A new cluster admits pods once it has this account.
        let account = Target::object(&ServiceAccount::gvr(), IMPORT_NAMESPACE, "default");
        while self.session.get(&account).await.is_err_and(|status| status.is_not_found()) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }

        let pods = Target::all(&Pod::gvr(), IMPORT_NAMESPACE);
        self.session.http.create(&pods, self.pod_manifest(node), &WriteOptions::default()).await?;

        loop {
            let pod = Pod::from_value(self.session.get(&self.pod_target()).await?)?;
            let statuses = pod.status.and_then(|status| status.container_statuses);
            let ready = statuses.into_iter().flatten().find(|status| status.ready);
            if let Some(id) = ready.and_then(|status| status.container_id) {
                self.claim = Object::from_value(self.session.get(&self.claim.target()).await?)?;
                return docker::mount_source(id.trim_start_matches("docker://"), MOUNT_PATH).await;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns a pod that meets the restricted Pod Security level. It has an affinity instead of a node
    /// name, because only the scheduler makes a waiting PVC get its volume.
    fn pod_manifest(&self, node: &str) -> Value {
        let on_node = json!({"key": "metadata.name", "operator": "In", "values": [node]});
        let required = json!({"nodeSelectorTerms": [{"matchFields": [on_node]}]});
        let container = json!({
            "name": "holder",
            "image": HOLDER_IMAGE,
            "volumeMounts": [{"name": "claim", "mountPath": MOUNT_PATH}],
            "securityContext": {
                "runAsNonRoot": true,
                "allowPrivilegeEscalation": false,
                "capabilities": {"drop": ["ALL"]},
                "seccompProfile": {"type": "RuntimeDefault"},
            },
        });

        json!({
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {"name": self.claim.name()},
            "spec": {
                "affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": required}},
                // The data is on this node, whichever pods it is reserved for.
                "tolerations": [{"operator": "Exists"}],
                "automountServiceAccountToken": false,
                "terminationGracePeriodSeconds": 1,
                "containers": [container],
                "volumes": [{"name": "claim", "persistentVolumeClaim": {"claimName": self.claim.name()}}],
            },
        })
    }

    /// Gives the volume to another PVC, and removes [`IMPORTING`] from the volume in the same write.
    pub async fn hand_over(&self, claim: &PersistentVolumeClaim) -> Result<()> {
        const CANCELLED: &str = "the import was cancelled, or another has replaced it";

        // Without its pod, the volume may have been unmounted during the copy.
        let pod: Option<Pod> = get(&self.session.http, IMPORT_NAMESPACE, self.claim.name()).await?;
        let pod = pod.filter(|pod| !pod.is_deleting() && !is_terminal(pod)).context(CANCELLED)?;
        self.delete(&pod.target()).await?;
        wait_until_gone(self.session, &pod.target(), pod.uid()).await?;

        let volume = self.own_volume(volume_name(&self.claim)).await?.context(CANCELLED)?;
        for known in [&self.claim, claim] {
            let found: Option<PersistentVolumeClaim> =
                get(&self.session.http, known.namespace(), known.name()).await?;
            ensure!(
                found.is_some_and(|it| it.uid() == known.uid() && !it.is_deleting()),
                CANCELLED
            );
        }

        let patch = json!({
            "metadata": {"annotations": {IMPORTING: null}},
            "spec": {"claimRef": reference_to(claim)},
        });
        self.patch(&volume, patch).await
    }

    /// Removes the pod and the PVC. A volume that was provisioned for the PVC and not handed over is erased.
    pub async fn remove(&self) -> Result<()> {
        let volume = self.own_volume(&new_volume::name(&self.claim)).await?;
        if let Some(volume) = &volume {
            // The volume holds only a copy, because an import never changes its source. The patch fails if
            // the volume has been handed over since it was read.
            self.patch(volume, json!({"spec": {"persistentVolumeReclaimPolicy": "Delete"}}))
                .await?;
        }

        self.delete(&self.pod_target()).await?;
        self.delete(&self.claim.target()).await?;

        // The next import may need its space.
        match volume {
            Some(volume) => wait_until_gone(self.session, &volume.target(), volume.uid()).await,
            None => Ok(()),
        }
    }

    async fn own_volume(&self, name: &str) -> Result<Option<PersistentVolume>> {
        let found = get(&self.session.http, "", name).await?;
        Ok(found.filter(|volume| claim_uid(volume) == self.claim.uid()))
    }

    /// Patches the volume. Fails if the volume has changed since it was read.
    async fn patch(&self, volume: &PersistentVolume, mut patch: Value) -> Result<()> {
        meta::set(&mut patch, &["metadata", "resourceVersion"], volume.revision().to_string());
        let options = WriteOptions::default();
        self.session.http.patch(&volume.target(), PatchKind::Merge, patch, &options).await?;
        Ok(())
    }

    async fn delete(&self, target: &Target) -> Result<()> {
        match self.session.http.delete(target, &DeleteOptions::default()).await {
            Err(status) if !status.is_not_found() => Err(status.into()),
            _ => Ok(()),
        }
    }
}

pub(super) async fn wait_until_gone(session: &Session, target: &Target, uid: &str) -> Result<()> {
    let start = Instant::now();
    loop {
        match session.get(target).await {
            Ok(object) if meta::uid(&object) == uid => {}
            Err(status) if !status.is_not_found() => return Err(status.into()),
            _ => return Ok(()),
        }

        let Target { gvr, name, .. } = target;
        ensure!(
            start.elapsed() < DELETION_TIMEOUT,
            "{}/{name} is still being deleted; see `ctl events -A`, and import again",
            gvr.resource
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
