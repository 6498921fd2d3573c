//! `ctl volume verify`: asks the leader for a restore test, and waits for the result.

use std::time::Duration;

use clap::Args;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::request::parse_claim;
use crate::cli::ctl::output::{self, notice};
use crate::cli::ctl::volumes::claims::bound_claims;
use crate::client::{Client, PatchKind, Target, WriteOptions};
use crate::model::restore_testing::{RESTORE_TESTED, VERIFY};
use crate::model::volume_operations::claim_condition;
use crate::reconcile::{Object, ObjectKey, get};

const REQUESTED: &str = "requested";
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// For how long the leader may ignore the request, or the API be unavailable. That covers an election.
const PATIENCE: Duration = Duration::from_secs(60);

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error("there is no PVC {0} with a local-path volume: see `clusterd ctl get pvc -A`")]
    NoVolume(ObjectKey),
    #[error(
        "the leader has not accepted the request: upgrade every master to this release of clusterd"
    )]
    Ignored,
    #[error("the request was withdrawn before the test had a result")]
    Withdrawn,
    #[error("{claim}: {message}")]
    NotPassed { claim: ObjectKey, message: String },
}

#[derive(Args, Debug)]
pub(super) struct Verify {
    /// Name of the PersistentVolumeClaim
    #[arg(value_parser = parse_claim)]
    claim: String,
}

impl Verify {
    pub(super) async fn run(&self, client: &dyn Client, namespace: &str) -> anyhow::Result<i32> {
        let key = ObjectKey::new(namespace, &self.claim);
        if !bound_claims(client, namespace).await?.contains(&key) {
            return Err(Error::NoVolume(key).into());
        }

        let before = set_request(client, &key, Some(REQUESTED)).await?;
        notice!(
            "Testing the newest backup of {key}. The test goes on if you interrupt this command."
        );
        let after = wait_for_end(client, &key).await?;

        let result = claim_condition(&after, RESTORE_TESTED);
        let result = result.filter(|new| claim_condition(&before, RESTORE_TESTED) != Some(*new));
        let result = result.ok_or(Error::Withdrawn)?;

        let message = result.message.clone().unwrap_or_default();
        if result.status != "True" {
            return Err(Error::NotPassed { claim: key, message }.into());
        }
        output::print(&format!("{key}: {message}\n"))?;
        Ok(0)
    }
}

async fn set_request(
    client: &dyn Client,
    key: &ObjectKey,
    value: Option<&str>,
) -> anyhow::Result<PersistentVolumeClaim> {
    let target = Target::object(&PersistentVolumeClaim::gvr(), &key.namespace, &key.name);
    let patch = json!({"metadata": {"annotations": {VERIFY: value}}});
    let claim = client.patch(&target, PatchKind::Merge, patch, &WriteOptions::default()).await?;
    Ok(PersistentVolumeClaim::from_value(claim)?)
}

async fn wait_for_end(
    client: &dyn Client,
    key: &ObjectKey,
) -> anyhow::Result<PersistentVolumeClaim> {
    let mut last_progress = Instant::now();

    loop {
        sleep(POLL_INTERVAL).await;
        let is_overdue = last_progress.elapsed() > PATIENCE;

        let claim = match get::<PersistentVolumeClaim>(client, &key.namespace, &key.name).await {
            Err(status) if status.code >= 500 && !is_overdue => continue,
            claim => claim?.ok_or_else(|| Error::NoVolume(key.clone()))?,
        };

        match claim.annotation(VERIFY) {
            None => return Ok(claim),
            Some(REQUESTED) if is_overdue => {
                set_request(client, key, None).await?;
                return Err(Error::Ignored.into());
            }
            Some(REQUESTED) => {}
            Some(_) => last_progress = Instant::now(),
        }
    }
}
