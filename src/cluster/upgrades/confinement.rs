//! Keeps a confined namespace from depending on a release that does not enforce its confinement.
//!
//! Release 0.3.0 ignores the label of a confined namespace. So a namespace is confined only once every host
//! runs a later release, and a rollback to 0.3.0 needs a flag while a namespace is confined.

use async_trait::async_trait;
use futures::future::join_all;
use http::Method;

use super::preflight::{CONCURRENT_CALLS_MAX, list_names};
use super::protocol::ReportRequest;
use super::remote::Hosts;
use super::state::Upgrade;
use crate::api::server::{Endpoint, EndpointRequest};
use crate::model::confinement_rules::{HostSupport, has_label};
use crate::model::network_policy::DISABLED_SLICE;
use crate::object::status::{Result, Status};
use crate::object::well_known::SYSTEM_NAMESPACE;
use crate::object::{Value, meta};

/// Asks every host whether it enforces confinement, and answers with the [`HostSupport`].
pub(crate) struct SupportEndpoint(pub(crate) Hosts);

#[async_trait]
impl Endpoint for SupportEndpoint {
    async fn answer(&self, request: EndpointRequest) -> Result<Value> {
        if request.method != Method::GET {
            return Err(request.unknown_method());
        }

        let disabled = self.0.objects.get(
            "endpointslices",
            "discovery.k8s.io",
            SYSTEM_NAMESPACE,
            DISABLED_SLICE,
        );
        let mut support =
            HostSupport { ignores_policies: disabled.is_some(), ..HostSupport::default() };

        let question = ReportRequest::default();
        for batch in self.0.all().chunks(CONCURRENT_CALLS_MAX) {
            let reports = join_all(batch.iter().map(|host| self.0.report(host, &question))).await;
            for (host, report) in batch.iter().zip(reports) {
                match report {
                    Ok(report) if report.confines_namespaces => {}
                    Ok(_) => support.outdated.push(host.name.clone()),
                    Err(_) => support.unreachable.push(host.name.clone()),
                }
            }
        }

        serde_json::to_value(support).map_err(Status::internal)
    }
}

/// Fails if undoing `upgrade` would end the confinement of a namespace.
pub(super) fn check_rollback(cluster: &Hosts, upgrade: &Upgrade) -> Result<()> {
    let mut earlier_builds = upgrade.hosts.iter().filter_map(|host| host.old.as_ref());
    if earlier_builds.all(|build| build.description.confines_namespaces) {
        return Ok(());
    }

    let namespaces = cluster.objects.list("namespaces", "", "");
    let confined = namespaces.iter().filter(|namespace| has_label(namespace));
    let names = Vec::from_iter(confined.map(|namespace| meta::name(namespace).to_owned()));
    if names.is_empty() {
        return Ok(());
    }

    let message = format!(
        "nothing was changed, because the earlier release does not enforce the confinement of \
         these namespaces: {}. Their pods could reach other namespaces and the hosts. Revoke \
         their grants and stop their pods, or accept that; then pass --allow-unconfined",
        list_names(&names)
    );
    Err(Status::failure(409, "Conflict", message))
}
