//! API aggregation: an APIService hands a group and version to an extension API server.
//!
//! Requests are routed by the stored APIService objects. Discovery is served from what each master's
//! monitor last fetched, so it never waits for a backend.

mod client;
pub(crate) mod computed;
mod discovery;
mod local;
mod monitor;
mod proxy;

use std::sync::Arc;

pub(crate) use self::client::RoutingClient;
pub(crate) use self::monitor::start;
pub(crate) use self::proxy::forward;
use super::backend::ClientConfig;
use super::built_in::built_in_priority;
use super::context::Incoming;
use super::state::Api;
use super::state::aggregation::ApiService;
pub(crate) use super::state::aggregation::DiscoverySnapshot;
use super::storage;
use crate::object::well_known::label::AUTOMANAGED;
use crate::object::{GroupVersion, Value, meta};

const GROUP: &str = "apiregistration.k8s.io";
const RESOURCE: &str = "apiservices";
pub(crate) const OPENAPI: &str = "/openapi/v3";

impl ApiService {
    fn parse(object: &Value) -> Self {
        let spec = &object["spec"];
        let group = meta::text(spec, &["group"]);
        let version = meta::text(spec, &["version"]);
        let is_remote = spec["service"].is_object() && built_in_priority(group, version).is_none();
        let mut conditions = object["status"]["conditions"].as_array().into_iter().flatten();
        let condition = conditions.find(|it| it["type"] == "Available").unwrap_or(&Value::Null);

        Self {
            version: GroupVersion::new(group, version),
            uid: meta::uid(object).to_owned(),
            backend: is_remote.then(|| ClientConfig::of_api_service(spec)),
            group_priority: spec["groupPriorityMinimum"].as_i64().unwrap_or(0),
            version_priority: spec["versionPriority"].as_i64().unwrap_or(0),
            available: condition["status"] == "True",
            reason: meta::text(condition, &["reason"]).to_owned(),
            automanaged: object["metadata"]["labels"][AUTOMANAGED] == "true",
        }
    }

    fn name(&self) -> String {
        api_service_name(&self.version.group, &self.version.version)
    }
}

fn api_service_name(group: &str, version: &str) -> String {
    format!("{version}.{group}")
}

fn list_api_services(api: &Api) -> Arc<[Arc<ApiService>]> {
    api.aggregator.services.get(&api.data.cached(), RESOURCE, GROUP, &ApiService::parse)
}

/// Returns the APIService that routes this group and version to an extension API server, if any.
fn find_remote_api_service(api: &Api, group: &str, version: &str) -> Option<Arc<ApiService>> {
    if built_in_priority(group, version).is_some() {
        return None;
    }

    // Every custom resource request runs this check, so it must cost only one store lookup.
    let entry = api.data.cached().get(&storage::key(
        RESOURCE,
        GROUP,
        "",
        &api_service_name(group, version),
    ))?;
    if !std::str::from_utf8(&entry.value).ok()?.contains("\"service\"") {
        return None;
    }

    let version = GroupVersion::new(group, version);
    list_api_services(api).iter().find(|it| it.version == version && it.backend.is_some()).cloned()
}

/// Returns the APIService whose extension API server must get this request, if there is one.
pub(crate) fn api_service_for_request(api: &Api, incoming: &Incoming) -> Option<Arc<ApiService>> {
    if let Some(gvr) = &incoming.attributes.gvr {
        return find_remote_api_service(api, &gvr.group, &gvr.version);
    }

    let path = incoming.parts.uri.path().trim_end_matches('/');
    let rest = path.strip_prefix(OPENAPI).unwrap_or(path).strip_prefix("/apis/")?;
    let (group, version) = rest.split_once('/')?;
    find_remote_api_service(api, group, version)
}
