//! Calls the kubelet plugin of a DRA driver.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::Context;
use parking_lot::Mutex;
use prost::Message;

use super::error::ClaimError;
use super::health::HealthReports;
use super::messages::{
    ClaimList, PrepareResponse, PreparedDevice, ResourceClaimId, UnprepareResponse,
};
use super::metrics;
use crate::runtime::grpc;

const PACKAGE_PREFIX: &str = "k8s.io.kubelet.pkg.apis.dra";
/// The services that the kubelet can call, the preferred one first.
const SERVICES: [&str; 2] = ["v1.DRAPlugin", "v1beta1.DRAPlugin"];
const HEALTH_V1: &str = "v1.DRAResourceHealth";
const HEALTH_V1ALPHA1: &str = "v1alpha1.DRAResourceHealth";
/// Timeout of a call to a plugin (as upstream).
const CALL_TIMEOUT: Duration = Duration::from_secs(45);
const SKIPPED: &str = "its response has no result for the claim";

/// A registered plugin. A driver has two during a rolling update.
pub(super) struct Plugin {
    pub driver: String,
    pub socket: PathBuf,
    service: &'static str,
    pub health_service: &'static str,
    pub health: Mutex<HealthReports>,
}

/// What a call has done for one of its claims.
pub(super) struct Outcome<T> {
    pub claim: ResourceClaimId,
    pub result: Result<T, ClaimError>,
}

impl Plugin {
    pub fn new(driver: String, offered: &[String], socket: PathBuf) -> anyhow::Result<Self> {
        let service = SERVICES.into_iter().find(|known| offered.iter().any(|one| one == known));
        let service = service.with_context(|| {
            format!("DRA driver {driver} supports {offered:?}, but one of {SERVICES:?} is required")
        })?;

        // Drivers for Kubernetes 1.36 may serve the older version without offering it.
        let has_v1 = offered.iter().any(|one| one == HEALTH_V1);
        let health_service = if has_v1 { HEALTH_V1 } else { HEALTH_V1ALPHA1 };

        Ok(Self { driver, socket, service, health_service, health: Mutex::default() })
    }

    pub async fn prepare(
        &self,
        claims: Vec<ResourceClaimId>,
    ) -> Result<Vec<Outcome<Vec<PreparedDevice>>>, ClaimError> {
        let request = ClaimList { claims };
        let response: PrepareResponse = self.call("NodePrepareResources", &request).await?;

        let mut outcomes = Vec::new();
        for claim in request.claims {
            let result = match response.claims.iter().find(|entry| entry.uid == claim.uid) {
                Some(entry) if entry.result.error.is_empty() => Ok(entry.result.devices.clone()),
                Some(entry) => Err(self.refusal(&claim, &entry.result.error)),
                None => Err(self.refusal(&claim, SKIPPED)),
            };
            outcomes.push(Outcome { claim, result });
        }
        Ok(outcomes)
    }

    pub async fn unprepare(
        &self,
        claims: Vec<ResourceClaimId>,
    ) -> Result<Vec<Outcome<()>>, ClaimError> {
        let request = ClaimList { claims };
        let response: UnprepareResponse = self.call("NodeUnprepareResources", &request).await?;

        let mut outcomes = Vec::new();
        for claim in request.claims {
            let result = match response.claims.iter().find(|entry| entry.uid == claim.uid) {
                Some(entry) if entry.result.error.is_empty() => Ok(()),
                Some(entry) => Err(self.refusal(&claim, &entry.result.error)),
                None => Err(self.refusal(&claim, SKIPPED)),
            };
            outcomes.push(Outcome { claim, result });
        }
        Ok(outcomes)
    }

    async fn call<R: Message + Default>(
        &self,
        method: &str,
        request: &ClaimList,
    ) -> Result<R, ClaimError> {
        let path = format!("{PACKAGE_PREFIX}.{}/{method}", self.service);
        let started = Instant::now();
        let response = grpc::call(&self.socket, &path, request, CALL_TIMEOUT).await;

        metrics::record_call(&self.driver, &path, started, response.as_ref().err());
        response.map_err(|cause| ClaimError::Call { driver: self.driver.clone(), cause })
    }

    fn refusal(&self, claim: &ResourceClaimId, message: &str) -> ClaimError {
        ClaimError::Refused {
            driver: self.driver.clone(),
            claim: claim.name.clone(),
            message: message.to_owned(),
        }
    }
}
