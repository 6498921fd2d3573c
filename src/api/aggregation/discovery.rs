//! The part of discovery and of the OpenAPI index that comes from extension API servers.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use http::StatusCode;
use serde_json::json;

use super::OPENAPI;
use super::local::CUSTOM_PRIORITY;
use crate::api::backend;
use crate::api::body::{self, Reply};
use crate::api::built_in::built_in_priority;
use crate::api::kind::version_rank;
use crate::api::state::Api;
use crate::api::state::aggregation::{ApiService, DiscoverySnapshot, FetchedDiscovery, Resource};
use crate::object::status::{Result, Status};
use crate::object::{GroupVersion, Gvr, Value};

impl DiscoverySnapshot {
    /// Takes a snapshot of the current state.
    pub(crate) fn capture(api: &Api) -> Self {
        Self {
            services: super::list_api_services(api),
            discovered: api.aggregator.discovered.load_full(),
            computed: super::computed::served_groups(api),
        }
    }

    /// Returns whether two snapshots have the same APIServices and discovery data.
    pub(crate) fn is_same(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.services, &other.services)
            && Arc::ptr_eq(&self.discovered, &other.discovered)
    }

    fn remote_services(&self) -> impl Iterator<Item = &Arc<ApiService>> {
        self.services.iter().filter(|service| service.backend.is_some())
    }

    fn current_discovery(&self, service: &ApiService) -> Option<&Arc<FetchedDiscovery>> {
        self.discovered.get(&service.version).filter(|it| it.current && service.available)
    }

    /// Adds the aggregated API groups and versions to a discovery list, and sorts groups and versions by
    /// priority.
    pub(crate) fn merge_groups(&self, groups: &mut Vec<(String, Vec<String>)>) {
        for GroupVersion { group, version } in
            self.remote_services().map(|service| &service.version)
        {
            match groups.iter_mut().find(|(name, _)| name == group) {
                Some((_, versions)) if versions.contains(version) => {}
                Some((_, versions)) => versions.push(version.clone()),
                None => groups.push((group.clone(), vec![version.clone()])),
            }
        }

        for (group, versions) in &self.computed {
            if groups.iter().all(|(name, _)| name != group) {
                let versions = versions.iter().map(|version| (*version).to_owned());
                groups.push(((*group).to_owned(), versions.collect()));
            }
        }

        let stored = self.services.iter();
        let stored: HashMap<_, _> =
            stored.map(|it| (&it.version, (it.group_priority, it.version_priority))).collect();
        let priority = |group: &str, version: &str| {
            let stored = || stored.get(&GroupVersion::new(group, version)).copied();
            built_in_priority(group, version).or_else(stored).unwrap_or(CUSTOM_PRIORITY)
        };

        for (group, versions) in groups.iter_mut() {
            versions.sort_by_cached_key(|it| Reverse((priority(group, it).1, version_rank(it))));
        }
        groups.sort_by_cached_key(|(group, versions)| {
            Reverse(versions.iter().map(|version| priority(group, version).0).max())
        });
    }

    /// Returns the APIGroupDiscoveryList entry of an aggregated API version, or `None` if it is served
    /// locally.
    pub(crate) fn version_entry(&self, group: &str, version: &str) -> Option<Value> {
        let wanted = GroupVersion::new(group, version);
        let service = self.remote_services().find(|service| service.version == wanted)?;
        Some(match self.current_discovery(service) {
            Some(found) => json!({"version": version, "freshness": "Current",
                "resources": to_aggregated_discovery(&wanted, &found.resources)}),
            None => json!({"version": version, "freshness": "Stale"}),
        })
    }

    /// Returns each aggregated resource in its preferred version. The resources of an unavailable
    /// extension API server are included, so that a namespace is not removed while it may still have
    /// objects there.
    pub(crate) fn resources(&self) -> Vec<(Gvr, &Resource)> {
        let mut services: Vec<_> = self.remote_services().collect();
        services.sort_by_key(|it| {
            Reverse((it.available, it.version_priority, version_rank(&it.version.version)))
        });

        let mut seen = HashSet::new();
        let mut all = Vec::new();
        for service in services {
            let Some(discovered) = self.discovered.get(&service.version) else { continue };
            let GroupVersion { group, version } = &service.version;
            for resource in &discovered.resources {
                if !resource.name.contains('/') && seen.insert((group, &resource.name)) {
                    all.push((Gvr::new(group, version, &resource.name), resource));
                }
            }
        }
        all
    }

    /// Adds the OpenAPI documents of extension API servers to the index at `/openapi/v3`.
    pub(crate) async fn merge_openapi_index(&self, reply: Reply) -> Result<Reply> {
        if reply.status() != StatusCode::OK || self.remote_services().count() == 0 {
            return Ok(reply);
        }

        let mut index = backend::read_json(reply).await.map_err(Status::internal)?;
        for service in self.remote_services() {
            let name = format!("apis/{}", service.version);
            crate::object::meta::remove(&mut index, &["paths", &name]);
            if let Some(query) =
                self.current_discovery(service).and_then(|it| it.openapi_query.as_ref())
            {
                let url = format!("{OPENAPI}/{name}{query}");
                index["paths"][name] = json!({ "serverRelativeURL": url });
            }
        }

        Ok(body::json(StatusCode::OK, &index))
    }
}

/// Converts APIResourceList entries to the `apidiscovery.k8s.io` format, which lists subresources under
/// their parent resource.
fn to_aggregated_discovery(served: &GroupVersion, resources: &[Resource]) -> Vec<Value> {
    let mut all: BTreeMap<&str, Value> = BTreeMap::new();
    for one in resources {
        let (name, subresource) = one.name.split_once('/').unwrap_or((&one.name, ""));
        let kind = match one.version.as_str() {
            "" => json!({"group": served.group, "version": served.version, "kind": one.kind}),
            version => json!({"group": one.group, "version": version, "kind": one.kind}),
        };
        let verbs = json!(one.verbs.as_deref().unwrap_or_default());

        // Custom metrics APIs list subresources without their parent, whose kind then stays empty.
        let entry = all.entry(name).or_insert_with(|| {
            json!({"resource": name, "singularResource": "", "verbs": [],
                "responseKind": {"group": "", "version": "", "kind": ""},
                "scope": if one.namespaced { "Namespaced" } else { "Cluster" }})
        });

        if !subresource.is_empty() {
            let item = json!({"subresource": subresource, "responseKind": kind, "verbs": verbs});
            match &mut entry["subresources"] {
                Value::Array(list) => list.push(item),
                absent => *absent = json!([item]),
            }
            continue;
        }

        entry["responseKind"] = kind;
        entry["verbs"] = verbs;
        entry["singularResource"] = one.singular_name.as_str().into();
        for (field, names) in [("shortNames", &one.short_names), ("categories", &one.categories)] {
            if let Some(names) = names {
                entry[field] = json!(names);
            }
        }
    }

    all.into_values().collect()
}
