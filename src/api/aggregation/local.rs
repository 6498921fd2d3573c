//! Keeps one local APIService for each built-in and custom group and version, and writes the
//! Available condition.
//!
//! The built-in `metrics.k8s.io` has no APIService, so that metrics-server can create its own.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures::{StreamExt, stream};
use serde_json::json;

use super::{ApiService, GROUP, RESOURCE, api_service_name};
use crate::api::bootstrap::apiserver_user;
use crate::api::built_in::{built_in_priority, local_available_condition};
use crate::api::local::LocalClient;
use crate::api::state::Api;
use crate::api::{custom, metrics, object_store, storage};
use crate::client::{Client, DeleteOptions, Target, WriteOptions};
use crate::object::status::Result;
use crate::object::well_known::label::AUTOMANAGED;
use crate::object::{GroupVersion, Gvr, Value, meta, time};

/// The group and version priority of custom resources.
pub(super) const CUSTOM_PRIORITY: (i64, i64) = (1000, 100);
/// The maximum number of APIServices created concurrently. Concurrent writes are committed in batches.
const CONCURRENT_WRITES_MAX: usize = 32;

/// Returns an in-process client tied to the current Raft term, if this master is the leader.
fn leader_client(api: &Arc<Api>) -> Option<LocalClient> {
    let leadership = api.data.store().leadership();
    let now = leadership.borrow();
    let client = || LocalClient::new(api.clone(), apiserver_user(), "kube-apiserver");
    now.is_self.then(|| client().in_term(now.term))
}

fn api_service_target(name: &str) -> Target {
    Target::object(&Gvr::new(GROUP, "v1", RESOURCE), "", name)
}

/// Ignores NotFound and Conflict errors, because the competing write triggers another reconciliation.
fn ignore_write_conflict(result: Result<Value>) -> Result<()> {
    match result {
        Err(status) if !matches!(status.code, 404 | 409) => Err(status),
        _ => Ok(()),
    }
}

/// On the leader, creates missing local APIServices and deletes those of removed custom resources.
pub(super) async fn sync_local_api_services(
    api: &Arc<Api>,
    services: &[Arc<ApiService>],
) -> Result<()> {
    let Some(client) = leader_client(api) else { return Ok(()) };

    let mut missing = served_versions(api);
    for service in services {
        let is_served = missing.remove(&service.version);
        if service.backend.is_some() {
            continue;
        }
        if service.automanaged && !is_served {
            let options = DeleteOptions { uid: Some(service.uid.clone()), ..Default::default() };
            ignore_write_conflict(
                client.delete(&api_service_target(&service.name()), &options).await,
            )?;
        } else if !service.available || service.reason != "Local" {
            set_available_condition(api, service, &local_available_condition()).await?;
        }
    }

    let collection = api_service_target("");
    let options = WriteOptions::default();
    let mut creates = Vec::new();
    for version in &missing {
        creates.push(client.create(&collection, local_api_service(version), &options));
    }
    let creates = stream::iter(creates).buffer_unordered(CONCURRENT_WRITES_MAX).boxed();
    creates.collect::<Vec<_>>().await.into_iter().try_for_each(ignore_write_conflict)
}

fn served_versions(api: &Api) -> BTreeSet<GroupVersion> {
    let virtuals = api.virtuals.iter().map(|one| GroupVersion::new(one.gvk.0, one.gvk.1));
    let virtuals = virtuals.filter(|version| version.group != metrics::GROUP);

    let registry = custom::refresh_registry(api);
    registry.versions().chain(virtuals).filter(|it| it.group != GROUP).collect()
}

fn local_api_service(GroupVersion { group, version }: &GroupVersion) -> Value {
    let built_in = built_in_priority(group, version);
    let (group_priority, version_priority) = built_in.unwrap_or(CUSTOM_PRIORITY);
    let mut service = json!({
        "metadata": {"name": api_service_name(group, version),
            "labels": {AUTOMANAGED: if built_in.is_some() { "onstart" } else { "true" }}},
        "spec": {"version": version, "groupPriorityMinimum": group_priority,
            "versionPriority": version_priority},
    });
    if !group.is_empty() {
        service["spec"]["group"] = group.as_str().into();
    }
    service
}

/// On the leader, updates an APIService's Available condition if it changed. Other conditions are kept.
pub(super) async fn set_available_condition(
    api: &Arc<Api>,
    service: &ApiService,
    wanted: &Value,
) -> Result<()> {
    let name = service.name();
    let entry = api.data.cached().get(&storage::key(RESOURCE, GROUP, "", &name));
    let Some((client, entry)) = leader_client(api).zip(entry) else { return Ok(()) };

    let mut object = object_store::decode(&entry.value)?;
    if ApiService::parse(&object).backend != service.backend {
        return Ok(());
    }

    let mut conditions = object["status"]["conditions"].as_array().cloned().unwrap_or_default();
    let position = conditions.iter().position(|it| it["type"] == "Available");
    let old = position.map(|at| conditions.remove(at)).unwrap_or_default();
    if ["status", "reason", "message"].iter().all(|field| old[field] == wanted[field]) {
        return Ok(());
    }

    let mut new = wanted.clone();
    new["lastTransitionTime"] = match old["status"] == new["status"] {
        true => old["lastTransitionTime"].clone(),
        false => time::seconds(api.clock.now()).into(),
    };
    conditions.insert(position.unwrap_or(0), new);
    meta::set(&mut object, &["status", "conditions"], conditions);

    ignore_write_conflict(
        client
            .update(&api_service_target(&name).sub("status"), object, &WriteOptions::default())
            .await,
    )
}
