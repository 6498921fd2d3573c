//! Subresources with dedicated handlers.
//!
//! Each kind declares its subresources, and this module dispatches them by name. `status`, `finalize`,
//! `approval`, `ephemeralcontainers` and `resize` are ordinary partial updates, which [`super::handlers`]
//! serves.

pub(crate) mod binding;
mod commands;
mod connect;
pub(crate) mod eviction;
pub(crate) mod proxy;
mod rewrite;
mod streams;

use http::StatusCode;

pub(crate) use self::streams::admit_stream;
use super::admission::chain::admit_unstored;
use super::authn::service_account::DEFAULT_EXPIRATION_SECONDS;
use super::body::Reply;
use super::handlers::{Request, encode, get};
use super::hooks::HookRequest;
use super::kind::Subresource;
use super::negotiate::OBJECT_FORMATS;
use super::state::Call;
use crate::object::status::{Result, Status};
use crate::object::{Gvk, Value, meta};

/// Serves a subresource that has a dedicated handler. Returns `None` for those that the generic handlers
/// serve, such as `status`.
pub async fn handle(call: &Call, request: &mut Request) -> Option<Result<Reply>> {
    Some(match call.attributes.subresource.as_str() {
        "log" | "exec" | "attach" | "portforward" => streams::handle(call, request).await,
        "proxy" => proxy::handle(call, request).await,
        "binding" | "eviction" | "token" => handle_post(call, request).await,
        "finalize" | "approval" | "ephemeralcontainers" | "resize" => return None,
        other => Err(Status::failure(
            501,
            "NotImplemented",
            format!("the {other} subresource is not served yet"),
        )),
    })
}

/// Serves a POST to a subresource whose body is of a different kind than the parent object, such as an
/// Eviction of a Pod.
async fn handle_post(call: &Call, request: &mut Request) -> Result<Reply> {
    let negotiated = request.negotiate(OBJECT_FORMATS)?;
    let options = request.query.write("CreateOptions")?;
    let gvk = body_kind(call)?;
    let body = request.object_of(call, &gvk, &options.field_validation).await?;
    let response = post(call, body, options.dry_run).await?;
    let gvk = meta::gvk(&response).unwrap_or(gvk);
    encode::value(&request.query, &negotiated, StatusCode::CREATED, &gvk, response)
}

fn body_kind(call: &Call) -> Result<Gvk> {
    match call.kind.subresource(&call.attributes.subresource) {
        Some(Subresource::Special { body: (group, version, kind), .. }) => {
            Ok(Gvk::new(*group, *version, *kind))
        }
        _ => Err(Status::no_such_path()),
    }
}

/// Defaults the posted object's namespace, and a TokenRequest's name and expiration, because admission
/// webhooks and policies expect them.
fn default_posted_object(call: &Call, body: &mut Value) {
    if meta::namespace(body).is_empty() {
        meta::set(body, &["metadata", "namespace"], call.attributes.namespace.as_str());
    }
    if call.attributes.subresource == "token" {
        if meta::name(body).is_empty() {
            meta::set(body, &["metadata", "name"], call.attributes.name.as_str());
        }
        if body["spec"]["expirationSeconds"].is_null() {
            meta::set(body, &["spec", "expirationSeconds"], DEFAULT_EXPIRATION_SECONDS);
        }
    }
}

/// Creates a Binding, Eviction or TokenRequest from a decoded body.
pub async fn post(call: &Call, mut body: Value, dry_run: bool) -> Result<Value> {
    default_posted_object(call, &mut body);
    if meta::namespace(&body) != call.attributes.namespace {
        return Err(Status::bad_request(
            "the namespace of the provided object does not match the namespace sent on the request",
        ));
    }

    match call.attributes.subresource.as_str() {
        "binding" => Ok(binding::bind(call, &body, dry_run).await?.to_value()),
        "eviction" => Ok(eviction::evict(call, &body, dry_run).await?.to_value()),
        name => post_to_hook(call, name, body, dry_run).await,
    }
}

/// Admits a posted object, and passes it to the handler that is registered for the subresource `name`.
async fn post_to_hook(call: &Call, name: &str, body: Value, dry_run: bool) -> Result<Value> {
    let (resource, group) = &call.kind.storage;
    let at = (group.clone(), resource.clone(), name.to_owned());
    let hook = call.api.post_only.get(&at).ok_or_else(|| {
        Status::failure(
            501,
            "NotImplemented",
            format!("no handler is registered for {resource}/{name}"),
        )
    })?;
    let parent = super::object_store::decode(&get::get(call, "").await?)?;

    let gvk = body_kind(call)?;
    let mut warnings = Vec::new();
    let admitted = admit_unstored(
        &call.api.admission_context(),
        &call.attributes,
        gvk,
        body,
        dry_run,
        &mut warnings,
    )
    .await;
    warnings.into_iter().for_each(|text| call.warn(text));
    let body = admitted?;

    // The hook reads local state, which must include every write that has been acknowledged.
    call.api.data.fresh().await?;
    let hook_request =
        HookRequest { attributes: &call.attributes, now: call.api.clock.now(), dry_run };
    hook.post(&hook_request, &parent, body).await
}
