//! PVCs and a stand-in for the leader, for tests against the fake server.

use std::time::Duration;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use serde_json::json;

use crate::client::fake::FakeServer;
use crate::model::local_path;
use crate::model::volume_operations::{OperationSpec, OperationStatus, Phase, VolumeOperation};
use crate::reconcile::Object;
use crate::stdx::clock::SystemClock;

pub(crate) fn server() -> FakeServer {
    FakeServer::new(SystemClock::shared())
}

/// Stores a PVC that is bound to a local-path volume on `node`.
pub(crate) fn put_claim(server: &FakeServer, namespace: &str, name: &str, node: &str) {
    let handle = format!("pvc-{namespace}-{name}");
    let key = json!({"namespace": namespace, "name": name});
    let claim = json!({"metadata": key, "spec": {"volumeName": handle}});
    server.put(&PersistentVolumeClaim::gvr(), claim);

    let source = json!({"driver": local_path::DRIVER, "volumeHandle": handle,
        "volumeAttributes": {"node": node}});
    let volume = json!({"metadata": {"name": handle}, "spec": {"claimRef": key, "csi": source},
        "status": {"phase": "Bound"}});
    server.put(&PersistentVolume::gvr(), volume);
}

pub(crate) fn status(phase: Phase, message: &str) -> OperationStatus {
    OperationStatus { phase, message: message.to_owned(), ..Default::default() }
}

pub(crate) fn set_status(server: &FakeServer, operation: VolumeOperation, status: OperationStatus) {
    server.put(&VolumeOperation::gvr(), VolumeOperation { status, ..operation }.to_value());
}

pub(crate) fn operations(server: &FakeServer) -> Vec<VolumeOperation> {
    let stored = server.all(&VolumeOperation::gvr());
    stored.into_iter().flat_map(VolumeOperation::from_value).collect()
}

/// Returns what the stored operations ask for, sorted by PVC.
pub(crate) fn requested(server: &FakeServer) -> Vec<OperationSpec> {
    let mut specs: Vec<_> = operations(server).into_iter().map(|it| it.spec).collect();
    specs.sort_by(|left, right| left.claim.cmp(&right.claim));
    specs
}

/// Runs `command` while each operation takes one step, and then ends with the status from `perform`.
pub(crate) async fn with_leader<T>(
    server: &FakeServer,
    command: impl Future<Output = T>,
    perform: impl Fn(&OperationSpec) -> OperationStatus,
) -> T {
    let mut command = std::pin::pin!(command);
    loop {
        if let Ok(result) = tokio::time::timeout(Duration::from_secs(1), &mut command).await {
            return result;
        }

        for operation in operations(server) {
            let next = match operation.status.phase {
                Phase::Pending => status(Phase::Running, "copying"),
                Phase::Running => perform(&operation.spec),
                Phase::Succeeded | Phase::Failed => continue,
            };
            set_status(server, operation, next);
        }
    }
}
