//! What a drain does about the local-path volumes of a node.

use k8s_openapi::api::core::v1::{PersistentVolume, Pod};

use super::operations::{self, Operations};
use super::{claims, objects};
use crate::cli::ctl::output::{self, notice};
use crate::cli::ctl::resource::mutation::DryRun;
use crate::client::{Client, WriteOptions};
use crate::model::stack::claims::is_host_path;
use crate::model::volume_operations::{OperationKind, OperationSpec};
use crate::model::{predicates, storage};
use crate::object::status::Result;
use crate::object::{Value, meta};
use crate::reconcile::{Object, ObjectKey, get};
use crate::stdx::sort::StableSort;

#[derive(Debug, thiserror::Error)]
#[error("could not move the volumes of these PVCs: {}", .0.join(", "))]
struct MovesFailed(Vec<String>);

/// A bound local-path volume on the node that is drained.
#[derive(Debug)]
pub(crate) struct NodeVolume {
    name: String,
    node: String,
    claim: ObjectKey,
    users: Vec<VolumeUser>,
}

/// An unfinished pod that mounts a volume.
#[derive(Debug)]
struct VolumeUser {
    pod: ObjectKey,
    has_controller: bool,
    is_evicted: bool,
}

/// Finds the volumes of a node from which the pods `evicted` are about to be evicted.
pub(crate) async fn node_volumes(
    client: &dyn Client,
    node: &str,
    evicted: &[Value],
) -> Result<Vec<NodeVolume>> {
    let mut volumes = Vec::new();
    for volume in objects::list::<PersistentVolume>(client, "", "").await? {
        if claims::data_node(&volume) == Some(node)
            && let Some(claim) = storage::claim_key(&volume)
            && !is_host_path(&claim.name)
        {
            let name = volume.name().to_owned();
            volumes.push(NodeVolume { name, node: node.to_owned(), claim, users: Vec::new() });
        }
    }

    for pod in objects::list::<Pod>(client, "", &format!("spec.nodeName={node}")).await? {
        for (claim, is_ephemeral) in storage::pod_claim_keys(&pod) {
            if is_ephemeral {
                // It is deleted with its pod, whose successor gets a new one.
                volumes.retain(|volume| volume.claim != claim);
            } else if !predicates::is_terminal(&pod)
                && let Some(volume) = volumes.iter_mut().find(|volume| volume.claim == claim)
            {
                volume.users.push(VolumeUser {
                    pod: pod.key(),
                    has_controller: pod.controller().is_some(),
                    is_evicted: evicted.iter().any(|other| meta::uid(other) == pod.uid()),
                });
            }
        }
    }

    volumes.sort_stable_by(|left, right| left.claim.cmp(&right.claim));
    Ok(volumes)
}

/// Returns a warning about the evicted pods whose successors cannot start while these volumes stay.
pub(crate) fn pending_warning(volumes: &[NodeVolume]) -> Option<String> {
    let mut pods = Vec::new();
    for volume in volumes {
        let replaced = volume.users.iter().filter(|user| user.is_evicted && user.has_controller);
        pods.extend(replaced.map(|user| format!("{} (PVC {})", user.pod, volume.claim.name)));
    }

    (!pods.is_empty()).then(|| {
        format!(
            "Pods with local-path volumes will stay Pending until the node is uncordoned (use \
             --move-volumes to move the volumes): {}",
            pods.join(", ")
        )
    })
}

/// When each volume moves.
#[derive(Debug, Default)]
pub(crate) struct MovePlan {
    pub before_eviction: Vec<NodeVolume>,
    /// A move refuses to stop a pod without a controller, but `--force` evicts it.
    pub after_eviction: Vec<NodeVolume>,
    /// The PVCs that an evicted pod shares with one that stays.
    pub shared: Vec<String>,
}

impl MovePlan {
    /// `with_unused` includes the volumes that no pod mounts.
    pub(crate) fn new(volumes: Vec<NodeVolume>, with_unused: bool) -> Self {
        let mut plan = Self::default();
        for volume in volumes {
            let users = &volume.users;
            if users.iter().any(|user| !user.is_evicted) {
                // A move would delete a pod that the drain is to leave alone.
                let is_shared = users.iter().any(|user| user.is_evicted);
                plan.shared.extend(is_shared.then(|| volume.claim.to_string()));
            } else if users.iter().any(|user| !user.has_controller) {
                plan.after_eviction.push(volume);
            } else if with_unused || !users.is_empty() {
                plan.before_eviction.push(volume);
            }
        }
        plan
    }
}

/// Moves volumes one at a time, to nodes that the leader chooses. A failed move does not stop the others.
pub(crate) async fn move_volumes(
    operations: &Operations<'_>,
    volumes: &[NodeVolume],
    dry_run: DryRun,
) -> anyhow::Result<()> {
    let options = WriteOptions { dry_run: dry_run == DryRun::Server, ..Default::default() };

    let mut failed = Vec::new();
    for NodeVolume { name, node, claim, .. } in volumes {
        // It may have moved together with another PVC of its pod.
        let current = get::<PersistentVolume>(operations.client, "", name).await?;
        if current.as_ref().and_then(claims::data_node) != Some(node) {
            continue;
        }

        output::print(&format!("moving PVC {claim}{}\n", dry_run.suffix()))?;
        if dry_run == DryRun::Client {
            continue;
        }

        let kind = OperationKind::Move;
        let spec = OperationSpec { kind, claim: claim.name.clone(), ..Default::default() };
        let mut operation = operations.create(&claim.namespace, &spec, &options).await?;
        if options.dry_run {
            continue;
        }

        operations.wait(std::slice::from_mut(&mut operation)).await?;
        match operations::outcome(&operation) {
            Ok(line) => output::print(&line)?,
            Err(error) => {
                notice!("error: {error}");
                failed.push(claim.to_string());
            }
        }
    }

    if failed.is_empty() { Ok(()) } else { Err(MovesFailed(failed).into()) }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::cli::ctl::volumes::testing::{self, put_claim};
    use crate::client::fake::FakeServer;
    use crate::model::volume_operations::Phase;

    fn put_pod(server: &FakeServer, name: &str, claim: &str, has_controller: bool) -> Value {
        let owner = json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "r", "uid": "r",
            "controller": has_controller});
        let volumes = json!([{"name": "data", "persistentVolumeClaim": {"claimName": claim}},
            {"name": "scratch", "ephemeral": {}}]);
        let pod = json!({
            "metadata": {"namespace": "shop", "name": name, "ownerReferences": [owner]},
            "spec": {"nodeName": "n1", "containers": [], "volumes": volumes},
        });
        server.put(&Pod::gvr(), pod)
    }

    fn claim_names(volumes: &[NodeVolume]) -> Vec<&str> {
        volumes.iter().map(|volume| volume.claim.name.as_str()).collect()
    }

    #[tokio::test]
    async fn volumes_follow_the_pods_that_are_evicted() {
        let server = testing::server();
        let client = server.client();
        for claim in ["db", "db-0-scratch", "notes", "logs", "unused"] {
            put_claim(&server, "shop", claim, "n1");
        }
        put_claim(&server, "shop", "elsewhere", "n2");
        put_pod(&server, "daemon", "logs", true);
        let evicted = [
            put_pod(&server, "db-0", "db", true),
            put_pod(&server, "bare", "notes", false),
            put_pod(&server, "web", "logs", true),
        ];

        let volumes = node_volumes(&*client, "n1", &evicted).await.unwrap();
        let warning = pending_warning(&volumes).unwrap();
        assert!(warning.ends_with(": shop/db-0 (PVC db), shop/web (PVC logs)"), "{warning}");

        let plan = MovePlan::new(volumes, true);
        assert_eq!(claim_names(&plan.before_eviction), ["db", "unused"]);
        assert_eq!(claim_names(&plan.after_eviction), ["notes"]);
        assert_eq!(plan.shared, ["shop/logs"]);

        let selected = node_volumes(&*client, "n1", &evicted[..1]).await.unwrap();
        assert_eq!(claim_names(&MovePlan::new(selected, false).before_eviction), ["db"]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_claim_moves_once_and_a_failure_does_not_stop_the_others() {
        let server = testing::server();
        let client = server.client();
        let operations = Operations::new(&*client);
        for claim in ["big", "db", "wal"] {
            put_claim(&server, "shop", claim, "n1");
        }
        let volumes = node_volumes(&*client, "n1", &[]).await.unwrap();

        for dry_run in [DryRun::Client, DryRun::Server] {
            move_volumes(&operations, &volumes, dry_run).await.unwrap();
            assert_eq!(testing::requested(&server), []);
        }

        let moving = move_volumes(&operations, &volumes, DryRun::None);
        let result = testing::with_leader(&server, moving, |spec| {
            if spec.claim == "big" {
                return testing::status(Phase::Failed, "no space");
            }
            put_claim(&server, "shop", "db", "n2");
            put_claim(&server, "shop", "wal", "n2");
            testing::status(Phase::Succeeded, "moved")
        });

        assert!(result.await.unwrap_err().to_string().ends_with(": shop/big"));
        let expected = ["big", "db"].map(|claim| testing::spec(OperationKind::Move, claim));
        assert_eq!(testing::requested(&server), expected);
        assert_eq!(operations.cancel_advice(), None);
    }
}
