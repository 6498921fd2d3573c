//! `ctl volume import`: copies a volume of the local Docker, or a directory, into a new claim.
//!
//! A pod keeps the claim mounted on this machine, whatever its storage class, and the copy is made on the
//! host. The claim joins its stack only when it is complete, so `deploy` never uses a partial copy.

mod directory;
mod docker;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use clap::Args;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod, ServiceAccount};
use serde_json::json;

use self::docker::Volume;
use super::convert::{external_name, object_name};
use super::objects::{self, POLL_INTERVAL, Stack};
use super::{STACK_LABEL, local_node};
use crate::client::{Client, DeleteOptions, PatchKind, Target, WriteOptions};
use crate::ctl::output::{self, notice};
use crate::ctl::session::Session;
use crate::object::{Value, meta};
use crate::reconcile::Object;
use crate::stdx::{duration, ids};

/// Every node has this image without a registry.
const HOLDER_IMAGE: &str = "clusterd/sample:v1";
const MOUNT_PATH: &str = "/claim";

/// Arguments of `ctl volume import`.
#[derive(Args, Debug)]
pub(crate) struct Import {
    /// Name of a Docker volume on this machine, or a directory, whose path must contain a /
    volume: String,
    /// Name of the new claim [default: the one that `stack deploy` would use]
    claim: Option<String>,
    /// Stack that gets the claim, in its namespace [default: the volume's Compose project]
    #[arg(long, value_name = "NAME")]
    stack: Option<String>,
    /// The node that runs on this machine [default: detected]
    #[arg(long, value_name = "NAME")]
    local_node: Option<String>,
    /// StorageClass of the claim [default: that of the cluster]
    #[arg(long, value_name = "NAME")]
    storage_class: Option<String>,
    /// Size that the claim requests; the class local-path does not enforce it
    #[arg(long, value_name = "SIZE", default_value = "1Gi")]
    size: String,
    /// Access mode of the claim
    #[arg(long, value_name = "MODE", default_value = "ReadWriteOnce")]
    access_mode: String,
    /// Maximum time to wait until the claim is mounted
    #[arg(long, default_value = "5m", value_parser = duration::parse_flag)]
    timeout: Duration,
}

/// The claim that gets the files, and the pod that mounts it meanwhile.
struct Destination<'a> {
    session: &'a Session,
    namespace: String,
    claim: String,
    stack: Option<String>,
    node: String,
    pod: String,
}

impl Import {
    pub(crate) async fn run(&self, session: &Session) -> Result<i32> {
        let volume = if self.volume.contains('/') {
            ensure!(self.claim.is_some(), "a directory needs the claim's name: import DIR CLAIM");
            Volume::of_directory(&self.volume)?
        } else {
            Volume::inspect(&self.volume).await?
        };
        volume.ensure_unused().await?;

        let destination = self.destination(session, &volume).await?;
        let Destination { namespace, claim, .. } = &destination;
        Stack { session, name: "", namespace }.create_namespace().await?;
        self.create_claim(&destination).await?;

        notice!("Copying {} to the claim {claim} in the namespace {namespace}", volume.name);
        let result = tokio::select! {
            result = destination.fill(&volume, self.timeout) => result,
            _ = tokio::signal::ctrl_c() => Err(anyhow!("interrupted")),
        };

        destination.delete(&destination.pod_target()).await;
        if result.is_err() {
            destination.delete(&destination.claim_target()).await;
        }
        result?;

        output::print(&format!("persistentvolumeclaim/{claim} imported\n"))?;
        Ok(0)
    }

    async fn destination<'a>(
        &self,
        session: &'a Session,
        volume: &Volume,
    ) -> Result<Destination<'a>> {
        let project = volume.labels.as_ref().and_then(|labels| labels.project.clone());
        let stack = self.stack.clone().or(project);
        let namespace = match &stack {
            Some(stack) if !session.namespace_is_explicit => stack.replace('_', "-"),
            _ => session.namespace.clone(),
        };

        let nodes = objects::list(session, &["nodes"], "", "").await?;
        let node = self.local_node.clone().or_else(|| local_node::find(&nodes));
        let node = node.context(
            "this machine is not a node; join it to the cluster, or pass --local-node if it is one",
        )?;
        let exists = nodes.iter().any(|known| meta::name(known) == node);
        ensure!(exists, "--local-node: there is no node {node:?}; see `ctl get nodes`");

        let claim = self.claim.clone().unwrap_or_else(|| claim_name(volume));
        let pod = format!("import-{}", ids::uid());
        Ok(Destination { session, namespace, claim, stack, node, pod })
    }

    async fn create_claim(&self, destination: &Destination<'_>) -> Result<()> {
        let Destination { session, namespace, claim, .. } = destination;
        let object = json!({
            "apiVersion": "v1",
            "kind": "PersistentVolumeClaim",
            "metadata": {"name": claim},
            "spec": {
                "accessModes": [self.access_mode],
                "resources": {"requests": {"storage": self.size}},
                "storageClassName": self.storage_class,
            },
        });

        let claims = Target::all(&PersistentVolumeClaim::gvr(), namespace);
        match session.http.create(&claims, object, &WriteOptions::default()).await {
            Ok(_) => Ok(()),
            Err(status) if status.is_already_exists() => bail!(
                "the claim {claim} exists in the namespace {namespace}, and is never overwritten; \
                 delete it, or give another name"
            ),
            Err(status) => Err(status.into()),
        }
    }
}

/// Returns the name of the claim that a stack with the same Compose file uses for a volume.
fn claim_name(volume: &Volume) -> String {
    let labels = volume.labels.as_ref();
    let project = labels.and_then(|labels| labels.project.as_deref());
    let key = labels.and_then(|labels| labels.key.as_deref());

    match project.zip(key) {
        Some((project, key)) if volume.name == format!("{project}_{key}") => object_name(key),
        // The file gives the volume a `name`.
        Some(_) => object_name(&volume.name),
        None => external_name(&volume.name),
    }
}

impl Destination<'_> {
    fn claim_target(&self) -> Target {
        Target::object(&PersistentVolumeClaim::gvr(), &self.namespace, &self.claim)
    }

    fn pod_target(&self) -> Target {
        Target::object(&Pod::gvr(), &self.namespace, &self.pod)
    }

    async fn fill(&self, volume: &Volume, timeout: Duration) -> Result<()> {
        let mounted = tokio::time::timeout(timeout, self.mount()).await;
        let directory = mounted.with_context(|| {
            format!(
                "the claim was not mounted on {}; see `ctl events -n {}`",
                self.node, self.namespace
            )
        })??;

        volume.copy_to(&directory).await?;
        volume.ensure_unused().await?;

        if let Some(stack) = &self.stack {
            let patch = json!({"metadata": {"labels": {STACK_LABEL: stack}}});
            let options = WriteOptions::default();
            self.session
                .http
                .patch(&self.claim_target(), PatchKind::Merge, patch, &options)
                .await?;
        }
        Ok(())
    }

    /// Starts the pod, and returns the claim's directory on this machine.
    async fn mount(&self) -> Result<PathBuf> {
        // A new namespace admits pods once it has this account.
        let account = Target::object(&ServiceAccount::gvr(), &self.namespace, "default");
        while self.session.get(&account).await.is_err_and(|status| status.is_not_found()) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }

        let pods = Target::all(&Pod::gvr(), &self.namespace);
        self.session.http.create(&pods, self.pod_manifest(), &WriteOptions::default()).await?;

        loop {
            let pod = Pod::from_value(self.session.get(&self.pod_target()).await?)?;
            let statuses = pod.status.and_then(|status| status.container_statuses);
            let ready = statuses.into_iter().flatten().find(|status| status.ready);
            if let Some(id) = ready.and_then(|status| status.container_id) {
                return docker::mount_source(id.trim_start_matches("docker://"), MOUNT_PATH).await;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns a pod that meets the restricted Pod Security level. It has an affinity instead of a node
    /// name, because only the scheduler makes a waiting claim get its volume.
    fn pod_manifest(&self) -> Value {
        let on_node = json!({"key": "metadata.name", "operator": "In", "values": [self.node]});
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
            "metadata": {"name": self.pod},
            "spec": {
                "affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": required}},
                // The data is on this node, whichever pods it is reserved for.
                "tolerations": [{"operator": "Exists"}],
                "automountServiceAccountToken": false,
                "terminationGracePeriodSeconds": 1,
                "containers": [container],
                "volumes": [{"name": "claim", "persistentVolumeClaim": {"claimName": self.claim}}],
            },
        })
    }

    async fn delete(&self, target: &Target) {
        if let Err(status) = self.session.http.delete(target, &DeleteOptions::default()).await
            && !status.is_not_found()
        {
            notice!("Warning: cannot delete {}: {status}", target.name);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::docker::ComposeLabels;
    use super::*;

    #[test]
    fn the_claim_has_the_name_that_the_stack_uses() {
        for (name, key, expected) in [
            ("shop_db_data", Some("db_data"), "db-data"),
            ("Named.volume", Some("db"), "named-volume"),
            ("Made_by.hand", None, "made-by.hand"),
        ] {
            let labels = key.map(|key| ComposeLabels {
                project: Some("shop".to_owned()),
                key: Some(key.to_owned()),
            });
            let volume = Volume { name: name.to_owned(), labels, ..Volume::default() };
            assert_eq!(claim_name(&volume), expected);
        }
    }
}
