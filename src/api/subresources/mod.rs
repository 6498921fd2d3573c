//! Subresources with a meaning of their own, one file each.
//!
//! Why a table by name: the kinds' list says which kind has which; here stands who answers. What is
//! not in this table is a plain write of a part of the object ([`super::handlers`]): `status`,
//! `finalize`, `approval`, `ephemeralcontainers`, `resize`.

pub mod binding;
mod connect;
pub mod eviction;
pub(crate) mod proxy;
mod rewrite;
mod streams;

use http::StatusCode;

use super::admission::chain::admit_unstored;
use super::authn::service_account::DEFAULT_LIFE_SECONDS;
use super::body::Reply;
use super::handlers::{Request, encode, get};
use super::hooks::Asked;
use super::kind::Subresource;
use super::negotiate::Format;
use super::object_store::Moment;
use super::state::Call;
use crate::object::status::{Result, Status};
use crate::object::{Gvk, Value, meta};

const FORMATS: &[Format] = &[Format::Json, Format::Yaml, Format::Protobuf];

/// Answers a request to a special subresource; `None`: the verb on the object does.
pub async fn handle(call: &Call, request: &mut Request) -> Option<Result<Reply>> {
    Some(match call.attributes.subresource.as_str() {
        "log" | "exec" | "attach" | "portforward" => streams::handle(call, request).await,
        "proxy" => proxy::handle(call, request).await,
        "binding" | "eviction" | "token" => posted(call, request).await,
        "finalize" | "approval" | "ephemeralcontainers" | "resize" => return None,
        other => Err(Status::failure(
            501,
            "NotImplemented",
            format!("the {other} subresource is not served yet"),
        )),
    })
}

/// A POST of a body of another kind.
async fn posted(call: &Call, request: &mut Request) -> Result<Reply> {
    let wish = request.wish(FORMATS)?;
    let options = request.query.write("CreateOptions")?;
    let gvk = body_kind(call)?;
    let body = request.object_of(call, &gvk, &options.field_validation).await?;
    let answer = post(call, body, options.dry_run).await?;
    let gvk = meta::gvk(&answer).unwrap_or(gvk);
    encode::value(&request.query, &wish, StatusCode::CREATED, &gvk, answer)
}

fn body_kind(call: &Call) -> Result<Gvk> {
    match call.kind.subresource(&call.attributes.subresource) {
        Some(Subresource::Special { body: (group, version, kind), .. }) => {
            Ok(Gvk::new(*group, *version, *kind))
        }
        _ => Err(Status::no_such_path()),
    }
}

/// Fills in what webhooks and policies expect to find in a posted object.
fn default(call: &Call, body: &mut Value) {
    if meta::namespace(body).is_empty() {
        meta::set(body, &["metadata", "namespace"], call.attributes.namespace.as_str());
    }
    if call.attributes.subresource == "token" {
        if meta::name(body).is_empty() {
            meta::set(body, &["metadata", "name"], call.attributes.name.as_str());
        }
        if body["spec"]["expirationSeconds"].is_null() {
            meta::set(body, &["spec", "expirationSeconds"], DEFAULT_LIFE_SECONDS);
        }
    }
}

/// The same for components of this process.
pub async fn post(call: &Call, mut body: Value, dry_run: bool) -> Result<Value> {
    default(call, &mut body);
    match call.attributes.subresource.as_str() {
        "binding" => Ok(binding::bind(call, &body, dry_run).await?.to_value()),
        "eviction" => Ok(eviction::evict(call, &body, dry_run).await?.to_value()),
        name => {
            let (resource, group) = &call.kind.storage;
            let at = (group.clone(), resource.clone(), name.to_owned());
            let hook = call.api.post_only.get(&at).ok_or_else(|| {
                Status::failure(501, "NotImplemented", format!("nothing answers {resource}/{name}"))
            })?;
            let parent = super::object_store::decode(&get::get(call, "").await?)?;
            let (gvk, mut warnings) = (body_kind(call)?, Vec::new());
            let admitted =
                admit_unstored(&call.api, &call.attributes, gvk, body, dry_run, &mut warnings)
                    .await;
            warnings.into_iter().for_each(|text| call.warn(text));
            let body = admitted?;
            let view = Moment(call.api.data.fresh().await?);
            let asked = Asked {
                attributes: &call.attributes,
                request: &call.request,
                view: &view,
                now: call.api.clock.now(),
                dry_run,
            };
            hook.post(&asked, &parent, body).await
        }
    }
}
