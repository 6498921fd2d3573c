//! An agent's part in a CA rotation.
//!
//! The annotation on its Node only tells the agent to ask. Others can write that, so the CAs come from a
//! master's endpoint.

use std::sync::Arc;

use bytes::Bytes;
use http::{Method, Request, header};
use http_body_util::Full;
use k8s_openapi::api::core::v1::Node;
use serde::de::DeserializeOwned;
use tokio::sync::Notify;
use tracing::Instrument as _;

use super::coordinator::set_signal;
use super::node_endpoint::{Instructions, NodeRequest, PATH};
use super::pods::{Expected, LocalPods};
use super::{Error, RETRY};
use crate::certificates::replacement::Stage;
use crate::client::http::Http;
use crate::cluster::membership::agent::DIRECTORY;
use crate::cluster::membership::agent::authorities::{self, is_from_signing_ca};
use crate::cluster::membership::agent::identity::{self, Identity};
use crate::cluster::membership::self_reload;
use crate::object::Status;
use crate::object::node_identity::CA_ROTATION;
use crate::reconcile::{Informers, Object};
use crate::stdx::tasks::Tasks;
use crate::stdx::tasks::background_job::{BackgroundJob, JobKind};

pub(crate) struct AgentFollower {
    pub(crate) identity: Arc<Identity>,
    pub(crate) http: Http,
    pub(crate) informers: Informers,
    pub(crate) pods: LocalPods,
}

impl AgentFollower {
    /// Call this once the node has started.
    pub(crate) fn spawn(self, tasks: &Tasks) {
        let this = Arc::new(self);
        let job = BackgroundJob::new(JobKind::CA_ROTATION);
        tasks.spawn_loop("CA rotation", RETRY, move || {
            let this = this.clone();
            let job = job.clone();
            async move { Ok(this.run(&job).await?) }
        });
    }

    async fn run(&self, job: &BackgroundJob) -> Result<(), Error> {
        // This is the kubelet's informer, so it costs no further watch.
        let selector = format!("metadata.name={}", self.pods.node_name);
        let own_node = self.informers.selected::<Node>("", &selector);

        let signalled = Arc::new(Notify::new());
        let wake = signalled.clone();
        let _subscription = own_node.subscribe(move |event| {
            let [old, new] = [event.old, event.new].map(|node| node?.annotation(CA_ROTATION));
            if new.is_some() && new != old {
                wake.notify_one();
            }
        });

        job.clear_failure();
        loop {
            signalled.notified().await;
            let followed = self.follow().instrument(tracing::info_span!("CA rotation")).await;
            job.record(&followed);

            if let Err(error) = followed {
                self.report_failure(&error).await;
                return Err(error);
            }
        }
    }

    async fn follow(&self) -> Result<(), Error> {
        match self.call(&NodeRequest::Ask).await? {
            Instructions::Wait => return Ok(()),
            Instructions::Idle { expected } if self.has_bundle(&expected) => {}
            Instructions::Idle { expected } => return self.reload_with(&expected).await,
            Instructions::Follow { rotation, stage, expected, has_certificate } => {
                let is_reissued = has_certificate
                    && is_from_signing_ca(&self.identity.certificate_pem(), &expected.ca_bundle);
                if stage == Stage::Reissue && !is_reissued {
                    self.obtain_certificate().await?;
                    return self.reload_with(&expected).await;
                }
                if stage != Stage::Check && !self.has_bundle(&expected) {
                    return self.reload_with(&expected).await;
                }

                let stale_pods = self.pods.wait_until_refreshed(stage, &expected).await?;
                self.call::<()>(&NodeRequest::Confirm { rotation, stage, stale_pods }).await?;
                tracing::info!(stage = stage.as_str(), "this host has confirmed the stage");
            }
        }
        Ok(set_signal(&self.http, &self.pods.node_name, None).await?)
    }

    fn has_bundle(&self, expected: &Expected) -> bool {
        expected.ca_bundle == self.identity.client_tls_options().ca_pem
    }

    async fn obtain_certificate(&self) -> Result<(), Error> {
        let directory = self.pods.data_dir.join(DIRECTORY);
        let key = authorities::next_key(&directory)?;
        let request = identity::request(&self.pods.node_name, &key)
            .map_err(|error| Error::Request(error.into()))?;

        let certificate: String = self.call(&NodeRequest::Certificate { request }).await?;
        Ok(authorities::store_certificate(&directory, &certificate)?)
    }

    /// The new process finds the annotation still there, and confirms.
    async fn reload_with(&self, expected: &Expected) -> Result<(), Error> {
        authorities::store_bundle(&self.pods.data_dir.join(DIRECTORY), &expected.ca_bundle)?;

        tracing::info!("reloading for the CA rotation");
        Ok(self_reload::reload(&self.pods.data_dir).await?)
    }

    async fn report_failure(&self, error: &Error) {
        let report = NodeRequest::Fail { error: error.to_string() };
        if let Err(error) = self.call::<()>(&report).await {
            tracing::debug!(%error, "failed to report why the CA rotation fails");
        }
    }

    async fn call<T: DeserializeOwned>(&self, body: &NodeRequest) -> Result<T, Error> {
        let request = Request::builder()
            .method(Method::POST)
            .uri(PATH)
            .header(header::CONTENT_TYPE, "application/json")
            .body(Full::new(Bytes::from(serde_json::to_vec(body)?)))
            .map_err(Status::internal)?;
        Ok(serde_json::from_slice(&self.http.call(request).await?)?)
    }
}
