//! API discovery: `/api`, `/apis` and their subpaths, in the legacy and the aggregated format.
//!
//! The documents are built from the registry that also routes requests, so the two cannot disagree.

use std::sync::Arc;

use base64::Engine;
use http::{HeaderValue, StatusCode, header};
use serde_json::json;
use sha2::{Digest, Sha256};

use super::aggregation::DiscoverySnapshot;
use super::body::{self, Reply};
use super::context::Incoming;
use super::kind::{Kind, Subresource};
use super::negotiate::{self, Format};
use super::registry::Registry;
use super::resources::Virtual;
use super::state::Api;
use super::state::documents::{AggregatedDocuments, Document};
use crate::object::schema::encode;
use crate::object::status::{Result, Status};
use crate::object::{GroupVersion, Gvk, Value};

/// Serves a discovery path. Returns `None` for other paths.
pub fn handle(api: &Api, incoming: &Incoming) -> Option<Result<Reply>> {
    let path = incoming.parts.uri.path().trim_end_matches('/');
    let parts: Vec<&str> = path.split('/').skip(1).collect();
    if !matches!(parts.first(), Some(&"api" | &"apis")) {
        return None;
    }
    if !matches!(incoming.parts.method, http::Method::GET | http::Method::HEAD) {
        return None;
    }

    let registry = api.registry.load_full();
    let all = ServedResources {
        registry: &registry,
        virtuals: &api.virtuals,
        remote: DiscoverySnapshot::capture(api),
    };
    let document = match parts.as_slice() {
        ["api"] | ["apis"] => {
            let named = parts[0] == "apis";
            if let Some(version) = accepted_aggregated_version(incoming) {
                return Some(Ok(serve_aggregated_discovery(
                    api, &registry, incoming, named, &version,
                )));
            }
            Some(if named { all.group_list() } else { core_versions() })
        }
        ["api", version] => all.resource_list("", version),
        ["apis", group] => all.group(group),
        ["apis", group, version] => all.resource_list(group, version),
        _ => None,
    };
    let Some(value) = document else { return Some(Err(Status::no_such_path())) };

    let negotiated = negotiate::accepted(
        &incoming.parts.headers,
        incoming.query.flag("pretty"),
        &[Format::Json, Format::Yaml],
    );
    Some(negotiated.map(|negotiated| match negotiated.format {
        Format::Yaml => {
            let text = encode::yaml(&value);
            body::reply(StatusCode::OK, "application/yaml", text)
        }
        _ => body::json(StatusCode::OK, &value),
    }))
}

/// Returns the accepted version of `apidiscovery.k8s.io`, unless the client prefers plain JSON.
fn accepted_aggregated_version(incoming: &Incoming) -> Option<String> {
    for clause in negotiate::clauses(&incoming.parts.headers) {
        if clause.kind != "application" || clause.subtype != "json" {
            continue;
        }
        if clause.param("as").is_empty() {
            return None;
        }
        let known = ["v2", "v2beta1"].contains(&clause.param("v"));
        if clause.param("g") == "apidiscovery.k8s.io"
            && clause.param("as") == "APIGroupDiscoveryList"
            && known
        {
            return Some(clause.param("v").to_owned());
        }
    }
    None
}

fn serve_aggregated_discovery(
    api: &Api,
    registry: &Arc<Registry>,
    incoming: &Incoming,
    named: bool,
    version: &str,
) -> Reply {
    let documents = {
        let mut cached = api.discovery.cached.lock();
        let remote = DiscoverySnapshot::capture(api);
        match &*cached {
            Some((of, with, documents)) if Arc::ptr_eq(of, registry) && with.is_same(&remote) => {
                documents.clone()
            }
            _ => {
                let all = ServedResources { registry, virtuals: &api.virtuals, remote };
                let documents = Arc::new(AggregatedDocuments {
                    core: all.aggregated_document(false),
                    named: all.aggregated_document(true),
                });
                *cached = Some((registry.clone(), all.remote, documents.clone()));
                documents
            }
        }
    };

    let document = if named { &documents.named } else { &documents.core };
    let etag = format!("\"{}\"", document.etag);
    let known = incoming.parts.headers.get(header::IF_NONE_MATCH);
    let mut reply = if known.is_some_and(|known| known.as_bytes() == etag.as_bytes()) {
        let mut reply = Reply::new(body::full(""));
        *reply.status_mut() = StatusCode::NOT_MODIFIED;
        reply
    } else {
        let mut value = document.value.clone();
        value["apiVersion"] = format!("apidiscovery.k8s.io/{version}").into();
        body::json(StatusCode::OK, &value)
    };

    let headers = reply.headers_mut();
    let content =
        format!("application/json;g=apidiscovery.k8s.io;v={version};as=APIGroupDiscoveryList");
    for (name, text) in [(header::CONTENT_TYPE, content), (header::ETAG, etag)] {
        if let Ok(text) = HeaderValue::from_str(&text) {
            headers.insert(name, text);
        }
    }
    headers.insert(header::VARY, HeaderValue::from_static("Accept"));
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("public"));
    reply
}

fn core_versions() -> Value {
    json!({"kind": "APIVersions", "versions": ["v1"], "serverAddressByClientCIDRs": []})
}

/// All served resources: stored, virtual and aggregated.
struct ServedResources<'a> {
    registry: &'a Registry,
    virtuals: &'a [Virtual],
    remote: DiscoverySnapshot,
}

impl ServedResources<'_> {
    /// Returns the groups and their versions, including groups with only virtual resources.
    fn groups(&self) -> Vec<(String, Vec<String>)> {
        let mut groups = self.registry.groups();
        for one in self.virtuals {
            let (group, version, _) = one.gvk;
            match groups.iter_mut().find(|(name, _)| name == group) {
                Some((_, versions)) if versions.iter().any(|have| have == version) => {}
                Some((_, versions)) => versions.push(version.to_owned()),
                None => groups.push((group.to_owned(), vec![version.to_owned()])),
            }
        }
        groups.sort_by_key(|(group, _)| super::registry::group_rank(group));
        self.remote.merge_groups(&mut groups);
        groups
    }

    fn group_list(&self) -> Value {
        let groups = self.groups().into_iter().filter(|(group, _)| !group.is_empty());
        let groups: Vec<Value> =
            groups.map(|(group, versions)| api_group_entry(&group, &versions)).collect();
        json!({"kind": "APIGroupList", "apiVersion": "v1", "groups": groups})
    }

    fn group(&self, name: &str) -> Option<Value> {
        let (group, versions) =
            self.groups().into_iter().find(|(group, _)| group == name && !group.is_empty())?;
        let mut value = api_group_entry(&group, &versions);
        value["kind"] = "APIGroup".into();
        value["apiVersion"] = "v1".into();
        Some(value)
    }

    fn virtual_resources_in(&self, group: &str, version: &str) -> impl Iterator<Item = &Virtual> {
        let at = (group.to_owned(), version.to_owned());
        self.virtuals.iter().filter(move |one| one.gvk.0 == at.0 && one.gvk.1 == at.1)
    }

    fn resource_list(&self, group: &str, version: &str) -> Option<Value> {
        let kinds = self.registry.in_version(group, version);
        let mut resources: Vec<(String, Value)> = Vec::new();
        for kind in kinds {
            resources.push((kind.resource.clone(), api_resource_entry(kind)));
            for one in &kind.subresources {
                let name = format!("{}/{}", kind.resource, one.name());
                resources.push((name.clone(), subresource_entry(kind, one, &name)));
            }
        }
        for one in self.virtual_resources_in(group, version) {
            resources.push((one.resource.to_owned(), virtual_resource_entry(one)));
        }

        if resources.is_empty() {
            return None;
        }

        resources.sort_by(|a, b| a.0.cmp(&b.0));
        let resources: Vec<Value> = resources.into_iter().map(|(_, value)| value).collect();
        Some(json!({"kind": "APIResourceList", "apiVersion": "v1", "resources": resources,
            "groupVersion": GroupVersion::new(group, version).to_string()}))
    }

    fn aggregated_document(&self, named: bool) -> Document {
        let groups = self.groups().into_iter().filter(|(group, _)| group.is_empty() != named);
        let items: Vec<Value> = groups
            .map(|(group, versions)| {
                let versions: Vec<Value> = versions
                    .iter()
                    .map(|version| {
                        self.remote.version_entry(&group, version).unwrap_or_else(|| {
                            json!({"version": version, "freshness": "Current",
                                "resources": self.aggregated_resources(&group, version)})
                        })
                    })
                    .collect();
                json!({"metadata": {"name": group, "creationTimestamp": null},
                    "versions": versions})
            })
            .collect();

        let value = json!({"kind": "APIGroupDiscoveryList", "metadata": {}, "items": items});
        let hash = Sha256::digest(body::to_bytes(&value));
        let etag = hash.iter().map(|byte| format!("{byte:02X}")).collect();
        Document { value, etag }
    }

    fn aggregated_resources(&self, group: &str, version: &str) -> Vec<Value> {
        let mut all: Vec<(String, Value)> = Vec::new();
        for kind in self.registry.in_version(group, version) {
            let mut one = aggregated_resource_entry(
                &kind.resource,
                &kind.singular,
                &kind.gvk,
                kind.namespaced,
                &kind.verbs,
            );
            if !kind.short_names.is_empty() {
                one["shortNames"] = kind.short_names.clone().into();
            }
            if !kind.categories.is_empty() {
                one["categories"] = kind.categories.clone().into();
            }

            let mut subs: Vec<&Subresource> = kind.subresources.iter().collect();
            subs.sort_by_key(|sub| sub.name());
            let subs: Vec<Value> = subs
                .into_iter()
                .map(|sub| {
                    let gvk = subresource_body_kind(kind, sub);
                    json!({"subresource": sub.name(), "verbs": sub.verbs(),
                        "responseKind": {"group": gvk.group, "version": gvk.version,
                            "kind": gvk.kind}})
                })
                .collect();

            if !subs.is_empty() {
                one["subresources"] = subs.into();
            }
            all.push((kind.resource.clone(), one));
        }

        for one in self.virtual_resources_in(group, version) {
            let gvk = Gvk::new(one.gvk.0, one.gvk.1, one.gvk.2);
            let verbs: Vec<String> = one.verbs.iter().map(|verb| (*verb).to_owned()).collect();
            let mut value =
                aggregated_resource_entry(one.resource, one.singular, &gvk, one.namespaced, &verbs);
            if !one.short_names.is_empty() {
                value["shortNames"] = json!(one.short_names);
            }
            all.push((one.resource.to_owned(), value));
        }

        all.sort_by(|a, b| a.0.cmp(&b.0));
        all.into_iter().map(|(_, value)| value).collect()
    }
}

fn aggregated_resource_entry(
    resource: &str,
    singular: &str,
    gvk: &Gvk,
    namespaced: bool,
    verbs: &[String],
) -> Value {
    json!({"resource": resource, "singularResource": singular, "verbs": verbs,
        "responseKind": {"group": gvk.group, "version": gvk.version, "kind": gvk.kind},
        "scope": if namespaced { "Namespaced" } else { "Cluster" }})
}

fn api_group_entry(group: &str, versions: &[String]) -> Value {
    let of = |version: &String| json!({"groupVersion": GroupVersion::new(group, version).to_string(), "version": version});
    let all: Vec<Value> = versions.iter().map(of).collect();
    json!({"name": group, "preferredVersion": all.first(), "versions": all})
}

fn api_resource_entry(kind: &Kind) -> Value {
    let mut value = json!({"name": kind.resource, "singularName": kind.singular,
        "namespaced": kind.namespaced, "kind": kind.gvk.kind, "verbs": kind.verbs,
        "storageVersionHash": storage_hash(&kind.storage_version)});
    if !kind.short_names.is_empty() {
        value["shortNames"] = kind.short_names.clone().into();
    }
    if !kind.categories.is_empty() {
        value["categories"] = kind.categories.clone().into();
    }
    value
}

fn virtual_resource_entry(one: &Virtual) -> Value {
    let mut value = json!({"name": one.resource, "singularName": one.singular,
        "namespaced": one.namespaced, "kind": one.gvk.2, "verbs": one.verbs});
    if !one.short_names.is_empty() {
        value["shortNames"] = json!(one.short_names);
    }
    value
}

fn subresource_entry(kind: &Kind, one: &Subresource, name: &str) -> Value {
    let gvk = subresource_body_kind(kind, one);
    let mut value = json!({"name": name, "singularName": "", "namespaced": kind.namespaced,
        "kind": gvk.kind, "verbs": one.verbs()});
    if gvk.group_version() != kind.gvk.group_version() {
        value["group"] = gvk.group.into();
        value["version"] = gvk.version.into();
    }
    value
}

fn subresource_body_kind(kind: &Kind, one: &Subresource) -> Gvk {
    match one {
        Subresource::Status => kind.gvk.clone(),
        Subresource::Scale { .. } => super::handlers::scale::gvk(),
        Subresource::Special { body: (group, version, name), .. } => {
            Gvk::new(*group, *version, *name)
        }
    }
}

/// Computes `storageVersionHash` as upstream does.
fn storage_hash(gvk: &Gvk) -> String {
    let text = format!("{}/{}/{}", gvk.group, gvk.version, gvk.kind);
    base64::engine::general_purpose::STANDARD.encode(&Sha256::digest(text)[..8])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_storage_hash_is_upstreams() {
        assert_eq!(storage_hash(&Gvk::new("", "v1", "Pod")), "xPOwRZ+Yhw8=");
        assert_eq!(storage_hash(&Gvk::new("apps", "v1", "Deployment")), "8aSe+NMegvE=");
    }

    #[test]
    fn every_served_kind_is_in_discovery() {
        let registry = Registry::new(crate::api::resources::all());
        let all = ServedResources {
            registry: &registry,
            virtuals: crate::api::resources::VIRTUAL,
            remote: DiscoverySnapshot::default(),
        };
        for kind in registry.all() {
            let list = all.resource_list(&kind.gvk.group, &kind.gvk.version).unwrap();
            let names: Vec<&str> = list["resources"]
                .as_array()
                .unwrap()
                .iter()
                .filter_map(|r| r["name"].as_str())
                .collect();
            assert!(names.contains(&kind.resource.as_str()), "{}", kind.gvk);
        }
        let groups = all.group_list();
        let names: Vec<&str> = groups["groups"]
            .as_array()
            .unwrap()
            .iter()
            .filter_map(|g| g["name"].as_str())
            .collect();
        assert!(names.contains(&"authentication.k8s.io"), "{names:?}");
        assert!(!names.contains(&""));
    }
}
