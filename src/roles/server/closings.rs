//! Stores what the upgrade to this release has closed, and raises an alert until the user accepts that.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{ConfigMap, Namespace};
use serde_json::json;
use tokio::sync::Notify;

use crate::cli::commands::upgrade::closings::survey;
use crate::client::{Client, SharedClient, Target, WriteOptions};
use crate::model::closings::{self, Closing, KEY, NAME};
use crate::model::risk::{ACCEPTED_PREFIX, Risk};
use crate::object::well_known::SYSTEM_NAMESPACE;
use crate::reconcile::{Informer, Object};
use crate::stdx::tasks::background_job::{BackgroundJob, JobKind};
use crate::stdx::tasks::{RESTART, Tasks};

/// With more, the ConfigMap could be too large.
const STORED_MAX: usize = 1000;
/// A message to Discord has at most 2,000 characters.
const SUMMARY_BYTES_MAX: usize = 1500;

pub(super) fn start(client: SharedClient, namespaces: Informer<Namespace>, tasks: &Tasks) {
    tasks.spawn("closed by the upgrade", RESTART, move |stop| {
        let client = client.clone();
        let namespaces = namespaces.clone();
        async move { stop.run_until_cancelled(run(&*client, &namespaces)).await.unwrap_or(Ok(())) }
    });
}

async fn run(client: &dyn Client, namespaces: &Informer<Namespace>) -> anyhow::Result<()> {
    let closed = match closings::stored(client).await? {
        Some(closed) => closed,
        None => store(client).await?,
    };
    if closed.is_empty() {
        return std::future::pending().await;
    }

    let changed = Arc::new(Notify::new());
    let _subscription = namespaces.subscribe({
        let changed = changed.clone();
        move |_| changed.notify_one()
    });

    let job = BackgroundJob::with_target(JobKind::CLOSED_BY_UPGRADE, summary(&closed));
    let acceptance = format!("{ACCEPTED_PREFIX}{}", Risk::ClosedByUpgrade);
    loop {
        changed.notified().await;
        match namespaces.get("", SYSTEM_NAMESPACE) {
            Some(system) if system.annotation(&acceptance).is_none() => {
                job.failed("see `ctl status --all`")
            }
            _ => job.clear_failure(),
        }
    }
}

/// Returns as many of the sentences as fit into an alert.
fn summary(closed: &[Closing]) -> String {
    let mut text = String::new();
    for (index, Closing { what, .. }) in closed.iter().enumerate() {
        if text.len() + what.len() > SUMMARY_BYTES_MAX {
            return format!("{text}The list has {} more.", closed.len() - index);
        }
        text.extend([what.as_str(), " "]);
    }
    text.trim_end().to_owned()
}

async fn store(client: &dyn Client) -> anyhow::Result<Vec<Closing>> {
    let mut closed = survey(client).await?;
    closed.truncate(STORED_MAX);

    let map = json!({
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": {"name": NAME, "namespace": SYSTEM_NAMESPACE},
        "data": {KEY: serde_json::to_string_pretty(&closed)?},
    });
    let target = Target::all(&ConfigMap::gvr(), SYSTEM_NAMESPACE);
    client.create(&target, map, &WriteOptions::default()).await?;
    Ok(closed)
}
