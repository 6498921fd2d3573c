//! Waits until the pods of this host have the current CAs and tokens in their volumes.

use std::path::{Path, PathBuf};
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::Error;
use crate::api::authn::jwt::{key_id, key_id_of_token};
use crate::certificates::Pki;
use crate::certificates::replacement::Stage;
use crate::client::{ListOptions, SharedClient, Target};
use crate::model::pod_credentials::CredentialFile;
use crate::reconcile::Object;
use crate::stdx::crypto::keys::certificate_blocks;

/// The longest wait for the pods. A pod whose volumes cannot be refreshed, as when its ConfigMap is gone,
/// must not stop a rotation.
const PATIENCE: Duration = Duration::from_secs(60);
const INTERVAL: Duration = Duration::from_millis(500);
/// How many pods a note names.
const NAMES_MAX: usize = 5;

/// What pods should have.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Expected {
    pub(super) ca_bundle: String,
    signing_key_id: String,
}

impl Expected {
    pub(super) fn of(pki: &Pki) -> Self {
        Self {
            ca_bundle: pki.ca().pem().to_owned(),
            signing_key_id: key_id(&pki.signing_key_spki()),
        }
    }

    fn is_met_by(&self, file: &CredentialFile) -> bool {
        match file {
            CredentialFile::Token(path) => read(path)
                .is_none_or(|token| key_id_of_token(&token).as_ref() == Some(&self.signing_key_id)),
            CredentialFile::RootCa(path) => read(path).is_none_or(|pem| pem == self.ca_bundle),
            CredentialFile::TrustBundle(path) => read(path).is_none_or(|pem| {
                // It is empty if the projection is optional and selects nothing.
                let present = certificate_blocks(&pem);
                present.is_empty()
                    || certificate_blocks(&self.ca_bundle).iter().all(|ca| present.contains(ca))
            }),
        }
    }
}

/// Reads a pod's file. A file that cannot be read belongs to a pod that has ended since it was listed.
fn read(path: &Path) -> Option<String> {
    std::fs::read_to_string(path).ok()
}

/// The pods of this host.
pub(crate) struct LocalPods {
    pub(crate) node_name: String,
    pub(crate) data_dir: PathBuf,
    pub(crate) client: SharedClient,
    /// Returns the files of a pod that has its volumes below a data directory.
    pub(crate) files_of: fn(&Path, &Pod) -> Vec<CredentialFile>,
}

impl LocalPods {
    /// Returns the names of some pods that did not get their new files in time.
    pub(super) async fn wait_until_refreshed(
        &self,
        stage: Stage,
        expected: &Expected,
    ) -> Result<Vec<String>, Error> {
        // No later stage depends on what pods get in these.
        if matches!(stage, Stage::Check | Stage::DropOld) {
            return Ok(Vec::new());
        }

        let mut stale = self.running().await?;
        let deadline = Instant::now() + PATIENCE;
        loop {
            stale.retain(|pod| {
                !(self.files_of)(&self.data_dir, pod).iter().all(|file| expected.is_met_by(file))
            });
            if stale.is_empty() || Instant::now() >= deadline {
                break;
            }
            tokio::time::sleep(INTERVAL).await;
        }

        let names = stale.iter().map(|pod| format!("{}/{}", pod.namespace(), pod.name()));
        Ok(names.take(NAMES_MAX).collect())
    }

    async fn running(&self) -> Result<Vec<Pod>, Error> {
        let field_selector = format!("spec.nodeName={},status.phase=Running", self.node_name);
        let options = ListOptions { field_selector, ..ListOptions::default() };
        let list = self.client.list(&Target::all(&Pod::gvr(), ""), &options).await?;

        let pods = list.items.iter().map(|item| serde_json::from_slice::<Pod>(item));
        let mut pods = pods.collect::<Result<Vec<_>, _>>()?;
        pods.retain(|pod| !pod.is_deleting());
        Ok(pods)
    }
}

/// Returns the note for the result of [`LocalPods::wait_until_refreshed`].
pub(super) fn note_for_stale(host: &str, pods: &[String]) -> Option<String> {
    let names: Vec<String> = pods.iter().take(NAMES_MAX).map(|pod| format!("{pod:.320}")).collect();
    (!names.is_empty()).then(|| {
        format!(
            "pods on {host} kept their old token or CA, so see their events or replace them: {}",
            names.join(", ")
        )
    })
}
