//! Passes an authorized request to the module that serves it.

use std::sync::Arc;

use super::aggregation::{self, DiscoverySnapshot};
use super::body::{self, Reply};
use super::context::{Attributes, Incoming};
use super::handlers::{self, Request, scale};
use super::kind::Subresource;
use super::state::{Api, Call, endpoint};
use super::{
    custom, discovery, member_proxy, offload, openapi, server_info, subresources, virtual_resources,
};
use crate::object::Gvr;
use crate::object::status::{Result, Status};

/// Passes a request to a federation member, to its extension API server, or else to this server's handlers.
pub(super) async fn handle(api: &Arc<Api>, incoming: Incoming) -> Result<Reply> {
    if member_proxy::serves(&incoming.route) {
        return Box::pin(member_proxy::handle(api, incoming)).await;
    }
    if let Some(service) = aggregation::api_service_for_request(api, &incoming) {
        return Box::pin(aggregation::forward(api, &service, incoming)).await;
    }
    if let Some(computed) = aggregation::computed::for_request(api, &incoming) {
        return Box::pin(aggregation::computed::serve(computed, incoming)).await;
    }

    let is_openapi_index = incoming.parts.uri.path().trim_end_matches('/') == aggregation::OPENAPI;
    let reply = handle_locally(api, incoming).await?;
    if is_openapi_index {
        DiscoverySnapshot::capture(api).merge_openapi_index(reply).await
    } else {
        Ok(reply)
    }
}

/// Serves an authorized request without consulting APIServices.
pub async fn handle_locally(api: &Arc<Api>, incoming: Incoming) -> Result<Reply> {
    let Some(gvr) = &incoming.attributes.gvr else {
        let path = incoming.attributes.path.as_str();
        let is_openapi = path.starts_with("/openapi/");
        // These documents must list a CRD that was just created through another master.
        if is_openapi || path.starts_with("/apis") {
            custom::sync_registry_with_leader(api).await;
        }

        if is_openapi {
            return openapi::serve(api.clone(), incoming).await;
        }
        if let Some(reply) = discovery::handle(api, &incoming) {
            return reply;
        }
        if let Some(endpoint) = api.endpoint_at(&incoming.attributes.path) {
            return endpoint::handle(&*endpoint, incoming).await;
        }
        return Ok(server_info::handle(api, incoming.parts).await);
    };

    let deprecation = built_in_deprecation(gvr).map(str::to_owned);
    let Some(kind) = custom::find_stored_kind(api, gvr).await else {
        let mut reply = virtual_resources::handle(api, incoming).await?;
        handlers::add_warnings(&mut reply, deprecation.as_slice());
        return Ok(reply);
    };

    let Incoming { parts, body, query, route, attributes, context } = incoming;
    let call = Call::new(api.clone(), kind, attributes, context)?;
    if let Some(text) = deprecation.or_else(|| call.kind.crd_version()?.deprecation.clone()) {
        call.warn(text);
    }

    let mut request = Request { parts, body: Some(body), query, rest: route.rest };
    let mut reply = match handle_resource(&call, &mut request).await {
        Ok(reply) => reply,
        Err(status) => body::failure(&status),
    };
    handlers::add_warnings(&mut reply, &call.warnings.into_inner());
    Ok(reply)
}

/// Returns the warning for every request to a deprecated built-in resource.
fn built_in_deprecation(gvr: &Gvr) -> Option<&'static str> {
    match (gvr.group.as_str(), gvr.resource.as_str()) {
        ("", "endpoints") => {
            Some("v1 Endpoints is deprecated in v1.33+; use discovery.k8s.io/v1 EndpointSlice")
        }
        ("", "componentstatuses") => Some("v1 ComponentStatus is deprecated in v1.19+"),
        _ => None,
    }
}

/// Whether the request may make the server compile a namespace's expressions.
fn compiles_expressions(request: &Attributes) -> bool {
    let resource = request.gvr.as_ref().map_or("", |gvr| gvr.resource.as_str());

    matches!(resource, "resourceclaims" | "resourceclaimtemplates")
        && matches!(request.verb.as_str(), "create" | "patch")
        && request.subresource.is_empty()
}

async fn handle_resource(call: &Call, request: &mut Request) -> Result<Reply> {
    let subresource = call.attributes.subresource.as_str();
    let supports_verb = |verbs: &[&str]| {
        // OPTIONS is the only method that maps to no verb.
        let is_proxied_options =
            subresource == "proxy" && request.parts.method == http::Method::OPTIONS;
        is_proxied_options || verbs.contains(&call.attributes.verb.as_str())
    };

    match (subresource, call.kind.subresource(subresource)) {
        ("", _) => {}
        (_, None) => return Err(Status::no_such_path()),
        _ if subresource != "proxy" && !matches!(request.rest.as_str(), "" | "/") => {
            return Err(Status::no_such_path());
        }
        (_, Some(found)) if !supports_verb(found.verbs()) => {
            return Err(Status::method_not_supported(&call.kind.gvr(), &call.attributes.verb));
        }
        (_, Some(Subresource::Status)) => {}
        (_, Some(Subresource::Scale { .. })) => return scale::http(call, request).await,
        (_, Some(Subresource::Special { .. })) => {
            if let Some(reply) = subresources::handle(call, request).await {
                return reply;
            }
        }
    }

    if compiles_expressions(&call.attributes) {
        offload::offload_compilation(&call.attributes.namespace).await;
    }
    handlers::handle_verb(call, request).await
}
