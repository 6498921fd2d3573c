//! Withdraws the addresses that the built-in load balancer published before it was disabled.

use serde_json::json;

use crate::client::{ListOptions, PatchKind, SharedClient, Target, WriteOptions};
use crate::object::status::Result;
use crate::object::{Gvr, Value, meta};
use crate::stdx::tasks::{RESTART, Tasks};

/// The built-in load balancer's service account, which is also its field manager.
pub(super) const ACCOUNT: &str = "service-controller";

/// Removes the built-in load balancer's ingress IPs from Service statuses, once. Ingress IPs of other
/// load balancers are kept.
pub(super) fn start(client: SharedClient, tasks: &Tasks) {
    tasks.spawn_loop("load balancer cleanup", RESTART, move || {
        let client = client.clone();
        async move {
            withdraw_addresses(&client).await?;
            std::future::pending::<anyhow::Result<()>>().await
        }
    });
}

async fn withdraw_addresses(client: &SharedClient) -> Result<()> {
    let gvr = Gvr::new("", "v1", "services");
    for item in client.list(&Target::all(&gvr, ""), &ListOptions::default()).await?.items {
        let service: Value = serde_json::from_slice(&item).unwrap_or_default();
        let managers = service["metadata"]["managedFields"].as_array().map(Vec::as_slice);
        let is_ours = managers.unwrap_or_default().iter().any(|entry| {
            entry["manager"] == ACCOUNT
                && entry["fieldsV1"]["f:status"]["f:loadBalancer"]["f:ingress"].is_object()
        });

        if is_ours {
            let target = Target::object(&gvr, meta::namespace(&service), meta::name(&service));
            let patch = json!({"metadata": {"resourceVersion": meta::resource_version(&service)},
                "status": {"loadBalancer": {"ingress": null}}});
            let options = WriteOptions::default();
            client.patch(&target.sub("status"), PatchKind::Merge, patch, &options).await?;
        }
    }
    Ok(())
}
