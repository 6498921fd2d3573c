//! Creates the PVC that stands for a path of a host, so that a restore can fill that path.
//!
//! The cluster provisions such a PVC only for a pod that binds the path. So this takes an administrator.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use tokio::time::{Instant, sleep};

use crate::client::{Client, Target, WriteOptions};
use crate::model::new_volume::{self, implied_claim, implied_class, link_to};
use crate::model::storage::PvcOrVolume;
use crate::object::volume_usage::{HAS_HELD_DATA, Usage};
use crate::reconcile::{Object, ObjectKey, get};

const BIND_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Creates the PVC unless it exists. No pod of the stack then starts while the path is missing.
pub(crate) async fn create(
    client: &dyn Client,
    key: &ObjectKey,
    stack: &str,
    path: &Path,
    node: &str,
) -> Result<()> {
    let ObjectKey { namespace, name } = key;
    let options = WriteOptions::default();
    let failure =
        || format!("cannot create the PVC for {}, which takes an administrator", path.display());
    let present = get::<PersistentVolumeClaim>(client, namespace, name).await?;
    if present.as_ref().is_some_and(|claim| claim.phase() == "Bound") {
        return Ok(());
    }

    let node: Node = get(client, "", node).await.with_context(failure)?.with_context(failure)?;
    let claim = match present {
        Some(claim) => claim,
        None => {
            let claims = Target::all(&PersistentVolumeClaim::gvr(), namespace);
            let manifest = implied_claim(name, stack, node.name(), Some(path));
            Object::from_value(client.create(&claims, manifest, &options).await?)?
        }
    };

    let mut volume = new_volume::manifest(&claim, &implied_class(), &node);
    link_to(&mut volume, &claim, path);
    volume["metadata"]["annotations"][HAS_HELD_DATA] = Usage::Used.as_str().into();
    match client.create(&Target::all(&PersistentVolume::gvr(), ""), volume, &options).await {
        Err(status) if !status.is_already_exists() => return Err(status).with_context(failure),
        _ => {}
    }

    let started = Instant::now();
    while client.get(&claim.target()).await?["status"]["phase"] != "Bound" {
        ensure!(
            started.elapsed() < BIND_TIMEOUT,
            "the PVC {name} is not bound; see `ctl events -n {namespace}`"
        );
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}
