//! Looks for a restored cluster's original, with requests that only read.
//!
//! Only a master with a certificate of the cluster's CA counts. Agents do not: after a real loss, they are
//! waiting for the restored master.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::Request;
use http_body_util::Full;
use k8s_openapi::api::core::v1::{ConfigMap, Node};
use serde::{Deserialize, Serialize};

use super::{record_in, replace};
use crate::api::objects::SharedObjects;
use crate::certificates::{Leaf, Pki};
use crate::client::http::Http;
use crate::client::kubeconfig::Access;
use crate::model::cluster_identity::{Addresses, Record, Sighting};
use crate::model::floating::{Assignments, CONFIG_MAP, NAMESPACE, Settings};
use crate::object::Value;
use crate::object::status::{Result, Status};
use crate::reconcile::Object;
use crate::stdx::tasks::background_job::{BackgroundJob, JobKind};
use crate::stdx::tasks::{RESTART, Tasks};
use crate::store::{Keyspace, Store};

/// The path at which a master gives an [`Answer`].
pub(crate) const PATH: &str = "/clusterd/v1/identity";
const USER_AGENT: &str = concat!("clusterd-restored/", env!("CARGO_PKG_VERSION"));
const INTERVAL: Duration = Duration::from_secs(3);
/// After a real loss, the first start is delayed by up to this much.
const TIMEOUT: Duration = Duration::from_secs(3);
const HELD_BACK: &str = "this restored cluster has seen its original running, and takes no new floating \
                         address: if the original is gone for good, run `clusterd snapshot take-over`";

#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Answer {
    pub(super) cluster: Record,
    pub(super) has_leader: bool,
}

/// What a master needs to find the original.
#[derive(Clone)]
pub(crate) struct Lookout {
    pub store: Store,
    pub objects: SharedObjects,
    pub pki: Arc<Pki>,
    /// This master's own URL, which may have been an original master's.
    pub url: String,
    /// The API's port.
    pub port: u16,
}

impl Lookout {
    /// Keeps the record's addresses up to date, as the leader.
    pub(crate) fn spawn(self, tasks: &Tasks) {
        let identity = super::read(&self.store).identity;
        if identity.is_copy() && !identity.is_rehearsal {
            tracing::warn!(
                "this cluster was restored: inherited volume backups expire only after `clusterd \
                 snapshot take-over`"
            );
            tasks.spawn_loop("original cluster", RESTART, move || self.clone().keep_looking());
        }
    }

    async fn keep_looking(self) -> anyhow::Result<()> {
        let job = BackgroundJob::with_target(JobKind::FLOATING_ADDRESS, "restored cluster");
        loop {
            let view = self.store.view(Keyspace::Internal);
            let mut record = record_in(&view, self.store.cluster_id());
            if !record.identity.is_copy() {
                job.clear_failure();
                return std::future::pending().await;
            }

            let has_floating = !self.floating_settings().is_empty();
            if has_floating && record.addresses != Addresses::All && !job.is_failing() {
                tracing::warn!(addresses = ?record.addresses, "{HELD_BACK}");
                job.failed(HELD_BACK);
            }

            if has_floating
                && record.addresses != Addresses::None
                && let sighting = self.look(&record).await
                && sighting != Sighting::Nothing
                && let addresses = record.addresses.after(sighting, self.addresses_in_use())
                && addresses != record.addresses
            {
                tracing::warn!(?sighting, ?addresses, "found a master of the original cluster");
                record.addresses = addresses;
                replace(&self.store, &view, &record).await?;
            }
            tokio::time::sleep(INTERVAL).await;
        }
    }

    fn floating_settings(&self) -> Settings {
        let map = self.objects.get("configmaps", "", NAMESPACE, CONFIG_MAP);
        let map = map.and_then(|map| ConfigMap::from_value(Value::clone(&map)).ok());
        Settings::union_in(map.as_ref())
    }

    fn addresses_in_use(&self) -> BTreeSet<IpAddr> {
        let Settings { api, ingress, .. } = self.floating_settings();
        let nodes = self.objects.list("nodes", "", "");
        let nodes = nodes.iter().filter_map(|node| Node::from_value(Value::clone(node)).ok());
        let assigned = nodes.flat_map(|node| Assignments::of(&node).addresses);
        assigned.map(|assignment| assignment.address).chain(api).chain(ingress).collect()
    }

    /// Asks the original's masters. The API's floating address leads to those that it has added since.
    pub(super) async fn look(&self, own: &Record) -> Sighting {
        let mut urls = own.original_masters.clone();
        let floating = self.floating_settings().api.into_iter();
        urls.extend(floating.map(|ip| format!("https://{}", SocketAddr::new(ip, self.port))));
        urls.remove(&self.url);

        let tasks = Tasks::new();
        let mut requests = Vec::new();
        for url in &urls {
            requests.push(tokio::time::timeout(TIMEOUT, self.ask(url, own, &tasks)));
        }
        let answers = futures::future::join_all(requests).await;
        tasks.abort();

        tracing::debug!(?urls, ?answers, "looked for the original cluster");
        answers.into_iter().flatten().flatten().max().unwrap_or(Sighting::Nothing)
    }

    async fn ask(&self, url: &str, own: &Record, tasks: &Tasks) -> anyhow::Result<Sighting> {
        let anonymous = Access {
            server: url.to_owned(),
            authority: self.pki.ca().pem().as_bytes().to_vec(),
            ..Access::default()
        };
        let admin = self.pki.identity(Leaf::Admin)?;
        let identity = Some((admin.certificate_pem.into(), admin.key_pem.into()));
        let http = Http::new(&Access { identity, ..anonymous.clone() }, USER_AGENT, tasks.clone())?;

        let has_leader = match get(&http, PATH).await {
            Ok(body) => {
                let answer: Answer = serde_json::from_slice(&body)?;
                if !own.yields_to(&answer.cluster) {
                    return Ok(Sighting::Nothing);
                }
                answer.has_leader
            }
            // A master that will not say who it is still counts as the original. It may have rotated its CA
            // since the snapshot and shown a cross-signed certificate, or it may not know the path.
            Err(status) if matches!(status.code, 401 | 404) => {
                let http = Http::new(&anonymous, USER_AGENT, tasks.clone())?;
                matches!(tokio::time::timeout(TIMEOUT / 2, get(&http, "/readyz")).await, Ok(Ok(_)))
            }
            Err(status) => return Err(status.into()),
        };
        Ok(if has_leader { Sighting::WithLeader } else { Sighting::WithoutLeader })
    }
}

async fn get(http: &Http, path: &str) -> Result<Bytes> {
    http.call(Request::get(path).body(Full::default()).map_err(Status::internal)?).await
}
