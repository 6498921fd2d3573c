//! `/openapi/v2` and `/openapi/v3`, which kubectl uses for `explain`, validation and `apply`.
//!
//! The documents are built on demand and cached compressed, because they are megabytes in size and rarely
//! requested.

use std::io::{Read, Write};
use std::sync::Arc;

use bytes::Bytes;
use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use http::{HeaderMap, HeaderValue, StatusCode, header};
use serde_json::json;
use sha2::{Digest, Sha256};

use super::body::{self, Reply};
use super::context::Incoming;
use super::custom::openapi::{self as custom, OpenApiVersion};
use super::kind::Subresource;
use super::negotiate;
use super::registry::Registry;
use super::resources::Virtual;
use super::state::Api;
use crate::object::schema::encode::encode_openapi_v2;
use crate::object::schema::openapi::{self, Resource};
use crate::object::status::{Result, Status};
use crate::object::{GroupVersion, Gvk, Value};
use crate::stdx::tasks::blocking::spawn_blocking;

/// The cache key of the v2 document.
const V2: &str = "v2";
/// The cache key of the v2 document in protobuf encoding.
const V2_PROTOBUF: &str = "v2 protobuf";
const PROTOBUF_TYPE: &str = "application/com.github.proto-openapi.spec.v2.v1.0+protobuf";

/// An owned form of [`Resource`]: one resource or subresource in a document's paths.
struct PathEntry {
    path: String,
    kind: Gvk,
    namespaced: bool,
    verbs: Vec<String>,
}

/// Runs [`handle`] on a blocking thread.
pub(super) async fn serve(api: Arc<Api>, incoming: Incoming) -> Result<Reply> {
    let guard = api.openapi.build_lock.clone().lock_owned().await;
    let span = tracing::Span::current();
    let work = move || {
        let _entered = span.enter();
        let _guard = guard;
        handle(&api, &incoming).unwrap_or_else(|| Err(Status::no_such_path()))
    };
    spawn_blocking(work).await.map_err(Status::internal)?
}

/// Serves an OpenAPI path. Returns `None` for other paths.
pub fn handle(api: &Api, incoming: &Incoming) -> Option<Result<Reply>> {
    let path = incoming.parts.uri.path().trim_end_matches('/');
    let registry = api.registry.load_full();
    if path == "/openapi/v3" {
        return Some(Ok(body::json(StatusCode::OK, &v3_discovery_index(api, &registry))));
    }

    let (name, hash) = if path == "/openapi/v2" {
        (V2, document_hash(api, &registry, None))
    } else {
        let name = path.strip_prefix("/openapi/v3/")?;
        let version =
            parse_group_version(name).filter(|version| is_served(api, &registry, version));
        let Some(version) = version else { return Some(Err(Status::no_such_path())) };
        let hash = document_hash(api, &registry, Some(&version));
        if let Some(reply) = redirect_outdated(incoming, name, &hash) {
            return Some(Ok(reply));
        }
        (name, hash)
    };

    if name == V2 && prefers_protobuf(&incoming.parts.headers) {
        return Some(serve_document(api, &registry, V2_PROTOBUF, &format!("{hash}-pb"), incoming));
    }
    if !accepts_json(&incoming.parts.headers) {
        return Some(Err(negotiate::not_acceptable(&[negotiate::Format::Json])));
    }
    Some(serve_document(api, &registry, name, &hash, incoming))
}

/// Parses a document name such as "api/v1" or "apis/apps/v1".
fn parse_group_version(name: &str) -> Option<GroupVersion> {
    match name.split('/').collect::<Vec<_>>().as_slice() {
        ["api", version] => Some(GroupVersion::new("", *version)),
        ["apis", group, version] => Some(GroupVersion::new(*group, *version)),
        _ => None,
    }
}

fn document_name(version: &GroupVersion) -> String {
    match version.group.as_str() {
        "" => format!("api/{}", version.version),
        group => format!("apis/{group}/{}", version.version),
    }
}

fn served_group_versions(api: &Api, registry: &Registry) -> Vec<GroupVersion> {
    let virtuals = api.virtuals.iter().map(|one| GroupVersion::new(one.gvk.0, one.gvk.1));
    let mut all: Vec<GroupVersion> = registry.versions().chain(virtuals).collect();
    all.sort();
    all.dedup();
    all
}

fn is_served(api: &Api, registry: &Registry, version: &GroupVersion) -> bool {
    served_group_versions(api, registry).contains(version)
}

fn v3_discovery_index(api: &Api, registry: &Registry) -> Value {
    let paths = served_group_versions(api, registry).into_iter().map(|version| {
        let name = document_name(&version);
        let hash = document_hash(api, registry, Some(&version));
        let url = format!("/openapi/v3/{name}?hash={hash}");
        (name, json!({ "serverRelativeURL": url }))
    });
    json!({ "paths": paths.collect::<serde_json::Map<_, _>>() })
}

/// Returns a document's hash. It is computed from the served resources and the clusterd version, which is
/// cheaper than building the document.
fn document_hash(api: &Api, registry: &Registry, version: Option<&GroupVersion>) -> String {
    let mut hasher = Sha256::new();
    hasher.update(crate::object::version::git_version());
    let mut add = |version: &GroupVersion| {
        for entry in path_entries(api, registry, version) {
            hasher.update(format!("{version} {} {} {:?};", entry.path, entry.kind, entry.verbs));
        }
        for kind in registry.in_version(&version.group, &version.version) {
            hasher.update(kind.crd_version().map_or("", |custom| custom.openapi_cache_key()));
        }
    };
    match version {
        Some(version) => add(version),
        None => served_group_versions(api, registry).iter().for_each(add),
    }
    hasher.finalize().iter().map(|byte| format!("{byte:02X}")).collect()
}

/// Redirects a request whose `hash` parameter is outdated to the current OpenAPI document's URL.
fn redirect_outdated(incoming: &Incoming, name: &str, hash: &str) -> Option<Reply> {
    let requested = incoming.query.get("hash");
    if requested.is_empty() || requested == hash {
        return None;
    }
    let mut reply = Reply::new(body::full(""));
    *reply.status_mut() = StatusCode::MOVED_PERMANENTLY;
    let to = format!("/openapi/v3/{name}?hash={hash}");
    reply.headers_mut().insert(header::LOCATION, HeaderValue::from_str(&to).ok()?);
    Some(reply)
}

/// Returns whether the `Accept` header prefers protobuf. client-go sends an older spelling of that media
/// type, with an `@`.
fn prefers_protobuf(headers: &HeaderMap) -> bool {
    negotiate::clauses(headers).first().is_some_and(|first| {
        format!("{}/{}", first.kind, first.subtype.replace('@', ".")) == PROTOBUF_TYPE
    })
}

fn accepts_json(headers: &HeaderMap) -> bool {
    let clauses = negotiate::clauses(headers);
    clauses.is_empty()
        || clauses.iter().any(|one| {
            matches!((one.kind, one.subtype), ("*" | "application", "*") | ("application", "json"))
        })
}

fn path_entries(api: &Api, registry: &Registry, version: &GroupVersion) -> Vec<PathEntry> {
    let mut all = Vec::new();
    for kind in registry.in_version(&version.group, &version.version) {
        let entry = |path: String, gvk: Gvk, verbs: Vec<String>| PathEntry {
            path,
            kind: gvk,
            namespaced: kind.namespaced,
            verbs,
        };
        all.push(entry(kind.resource.clone(), kind.gvk.clone(), kind.verbs.clone()));

        for one in &kind.subresources {
            let gvk = match one {
                Subresource::Status => kind.gvk.clone(),
                Subresource::Scale { .. } => super::handlers::scale::gvk(),
                Subresource::Special { body: (group, version, name), .. } => {
                    Gvk::new(*group, *version, *name)
                }
            };
            let verbs = one.verbs().iter().map(|verb| (*verb).to_owned()).collect();
            all.push(entry(format!("{}/{}", kind.resource, one.name()), gvk, verbs));
        }
    }

    let virtuals = api.virtuals.iter();
    let here = |one: &&Virtual| (one.gvk.0, one.gvk.1) == (&version.group, &version.version);
    all.extend(virtuals.filter(here).map(|one| PathEntry {
        path: one.resource.to_owned(),
        kind: Gvk::new(one.gvk.0, one.gvk.1, one.gvk.2),
        namespaced: one.namespaced,
        verbs: one.verbs.iter().map(|verb| (*verb).to_owned()).collect(),
    }));
    all
}

fn with_resources<T>(path_entries: &[PathEntry], build: impl FnOnce(&[Resource<'_>]) -> T) -> T {
    let verbs: Vec<Vec<&str>> =
        path_entries.iter().map(|entry| entry.verbs.iter().map(String::as_str).collect()).collect();
    let resources: Vec<Resource<'_>> = path_entries
        .iter()
        .zip(&verbs)
        .map(|(entry, verbs)| Resource {
            path: &entry.path,
            kind: &entry.kind,
            namespaced: entry.namespaced,
            verbs,
        })
        .collect();
    build(&resources)
}

fn build_document(api: &Api, registry: &Registry, name: &str) -> Value {
    let release = super::server_info::version();
    let release = release["gitVersion"].as_str().unwrap_or("");
    if let Some(version) = parse_group_version(name) {
        let entries = path_entries(api, registry, &version);
        let mut document = with_resources(&entries, |served| {
            openapi::v3_document(&version.group, &version.version, release, served)
        });
        for kind in registry.in_version(&version.group, &version.version) {
            custom::complete_v3_operations(&mut document["paths"], kind);
            custom::add_schemas(&mut document["components"]["schemas"], kind, OpenApiVersion::V3);
        }
        return document;
    }

    let mut paths = serde_json::Map::new();
    let mut definitions = openapi::v2_definitions();
    for version in served_group_versions(api, registry) {
        let prefix = format!("/{}", document_name(&version));
        let entries = path_entries(api, registry, &version);
        let mut found = with_resources(&entries, |served| openapi::paths(&prefix, served));
        for kind in registry.in_version(&version.group, &version.version) {
            custom::complete_v3_operations(&mut found, kind);
            custom::add_schemas(&mut definitions, kind, OpenApiVersion::V2);
        }
        if let Value::Object(found) = found {
            paths.extend(
                found.into_iter().map(|(path, item)| (path, openapi::path_item_to_v2(item))),
            );
        }
    }

    let mut document = json!({"swagger": "2.0", "info": {"title": "Kubernetes", "version": release},
        "securityDefinitions": {"BearerToken": {"type": "apiKey", "in": "header",
            "name": "authorization", "description": "Bearer Token authentication"}},
        "security": [{"BearerToken": []}]});
    document["paths"] = paths.into();
    document["definitions"] = definitions;
    document
}

fn serve_document(
    api: &Api,
    registry: &Arc<Registry>,
    name: &str,
    hash: &str,
    incoming: &Incoming,
) -> Result<Reply> {
    let headers = &incoming.parts.headers;
    let etag = format!("\"{hash}\"");
    let known = headers.get(header::IF_NONE_MATCH);
    let mut reply = if known.is_some_and(|known| known.as_bytes() == etag.as_bytes()) {
        let mut reply = Reply::new(body::full(""));
        *reply.status_mut() = StatusCode::NOT_MODIFIED;
        reply
    } else {
        let content_type = if name == V2_PROTOBUF { PROTOBUF_TYPE } else { "application/json" };
        let zipped = cached_gzip_document(api, registry, name, hash)?;
        let requested = headers.get(header::ACCEPT_ENCODING).and_then(|value| value.to_str().ok());
        if requested.is_some_and(|text| text.contains("gzip")) {
            let mut reply = body::reply(StatusCode::OK, content_type, zipped);
            let gzip = HeaderValue::from_static("gzip");
            reply.headers_mut().insert(header::CONTENT_ENCODING, gzip);
            reply
        } else {
            let mut uncompressed = Vec::new();
            GzDecoder::new(&zipped[..]).read_to_end(&mut uncompressed).map_err(Status::internal)?;
            body::reply(StatusCode::OK, content_type, uncompressed)
        }
    };

    let headers = reply.headers_mut();
    if let Ok(etag) = HeaderValue::from_str(&etag) {
        headers.insert(header::ETAG, etag);
    }
    headers.insert(header::VARY, HeaderValue::from_static("Accept-Encoding, Accept"));
    let cache = if incoming.query.get("hash") == hash { "public, immutable" } else { "no-cache" };
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static(cache));
    Ok(reply)
}

fn cached_gzip_document(api: &Api, registry: &Registry, name: &str, hash: &str) -> Result<Bytes> {
    let cache = &api.openapi;
    if let Some((_, bytes)) = cache.documents.lock().get(name).filter(|(of, _)| of == hash) {
        return Ok(bytes.clone());
    }

    let value = build_document(api, registry, name);
    let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
    let uncompressed =
        if name == V2_PROTOBUF { encode_openapi_v2(&value) } else { body::to_bytes(&value) };
    encoder.write_all(&uncompressed).map_err(Status::internal)?;
    let bytes = Bytes::from(encoder.finish().map_err(Status::internal)?.into_boxed_slice());

    let mut documents = cache.documents.lock();
    let served = served_group_versions(api, registry);
    documents.retain(|name, _| {
        parse_group_version(name).is_none_or(|version| served.contains(&version))
    });
    documents.insert(name.to_owned(), (hash.to_owned(), bytes.clone()));
    Ok(bytes)
}
