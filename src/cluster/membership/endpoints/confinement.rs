//! Tells `ctl access confine` whether the hosts would enforce the confinement of a namespace.

use async_trait::async_trait;
use http::Method;

use crate::api::objects::SharedObjects;
use crate::api::server::{Endpoint, EndpointRequest};
use crate::model::confinement_rules::HostSupport;
use crate::model::network_policy::DISABLED_SLICE;
use crate::object::Value;
use crate::object::status::{Result, Status};
use crate::object::well_known::SYSTEM_NAMESPACE;

/// Answers with the [`HostSupport`].
pub(crate) struct SupportEndpoint(pub(crate) SharedObjects);

#[async_trait]
impl Endpoint for SupportEndpoint {
    async fn answer(&self, request: EndpointRequest) -> Result<Value> {
        if request.method != Method::GET {
            return Err(request.unknown_method());
        }

        let disabled =
            self.0.get("endpointslices", "discovery.k8s.io", SYSTEM_NAMESPACE, DISABLED_SLICE);
        let support = HostSupport { ignores_policies: disabled.is_some() };
        serde_json::to_value(support).map_err(Status::internal)
    }
}
