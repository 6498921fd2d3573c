//! The generic handlers, one file per verb. This file decodes HTTP requests and calls them.
//!
//! The handlers take typed options and values, so that in-process clients ([`super::local`]) can call
//! them without HTTP.

pub(crate) mod admit;
mod apply_body;
mod convert;
pub(crate) mod create;
pub(crate) mod delete;
pub(crate) mod deletecollection;
pub mod encode;
mod fields;
mod filter;
pub(crate) mod get;
pub(crate) mod list;
mod list_encoder;
pub(crate) mod list_item;
mod list_response;
mod node_feed;
pub mod patch;
mod prepare;
mod representation;
pub(crate) mod scale;
mod selection;
#[cfg(test)]
mod tests;
pub(crate) mod update;
pub mod watch;
pub mod write;

use http::{HeaderValue, StatusCode};

use super::audit;
use super::body::{self, Body, Reply};
use super::negotiate::{self, Format, NegotiatedFormat, OBJECT_FORMATS};
use super::query::Query;
use super::state::Call;
use super::websocket::WebSocketUpgrade;
use crate::client::PatchKind;
use crate::object::schema::decode::{self, Validation};
use crate::object::schema::{self, Root};
use crate::object::status::{Result, Status};
use crate::object::{Gvk, Value};
use crate::stdx::limits::REQUEST_BODY_BYTES_MAX;

/// The HTTP headers, body and query of a resource request.
pub struct Request {
    /// Method, path and headers.
    pub parts: http::request::Parts,
    /// The body, or `None` once it has been read.
    pub body: Option<Body>,
    /// The parsed query string.
    pub query: Query,
    /// The rest of the path after the subresource.
    pub rest: String,
}

/// Serves a standard verb on an object or collection.
pub(super) async fn handle_verb(call: &Call, request: &mut Request) -> Result<Reply> {
    let verb = call.attributes.verb.as_str();
    let special = !call.attributes.subresource.is_empty();
    let allowed = special || call.kind.verbs.iter().any(|one| one == verb);
    let named = !call.attributes.name.is_empty();
    let fits = match verb {
        "create" => !named,
        "get" | "update" | "patch" | "delete" => named,
        _ => true,
    };
    if !allowed || !fits {
        return Err(Status::method_not_supported(&call.kind.gvr(), verb));
    }

    let negotiated = match call.kind.crd_version() {
        Some(_) => {
            negotiate::accepted_for_custom(&request.parts.headers, request.query.flag("pretty"))?
        }
        None => request.negotiate(OBJECT_FORMATS)?,
    };

    match verb {
        "get" => {
            let bytes = get::get(call, request.query.get("resourceVersion")).await?;
            encode::object(call, &request.query, &negotiated, StatusCode::OK, bytes)
        }
        "list" => {
            let options = request.query.list()?;
            let page = list::list_lazily(call, &options).await?;
            list_response::stream(call, &request.query, &negotiated, page).await
        }
        "watch" => match node_feed::serve(call, &request.parts.headers, &request.query).await? {
            Some(reply) => Ok(reply),
            None => serve_http_watch(call, request, &negotiated).await,
        },
        "create" => {
            let options = request.query.write("CreateOptions")?;
            let body = request.object(call, &options.field_validation).await?;
            let written = create::create(call, body, &options).await?;
            encode::object(call, &request.query, &negotiated, StatusCode::CREATED, written.bytes)
        }
        "update" => {
            let options = request.query.write("UpdateOptions")?;
            let body = request.object(call, &options.field_validation).await?;
            let written = update::update(call, body, &options).await?;
            encode::written(call, &request.query, &negotiated, written)
        }
        "patch" => {
            let options = request.query.write("PatchOptions")?;
            let kind = patch_kind(request)?;
            let bytes = request.bytes().await?;
            let body = patch::read(call, kind, &bytes, &options)?;
            let (bytes, created) = patch::patch_to_json(call, kind, &body, &options).await?;
            let code = if created { StatusCode::CREATED } else { StatusCode::OK };
            encode::object(call, &request.query, &negotiated, code, bytes)
        }
        "delete" => serve_delete(call, request, &negotiated).await,
        "deletecollection" => {
            let body = request.delete_options().await?;
            let mut options = request.query.delete(body.as_ref())?;
            // Here, the query's version is that of the list, and no precondition.
            options.resource_version.take_if(|_| body.is_none());
            delete::warn_of_orphans(call, &options);
            let which = request.query.list()?;
            let page = deletecollection::delete(call, &options, &which).await?;
            list_response::stream(call, &request.query, &negotiated, page).await
        }
        other => Err(Status::method_not_supported(&call.kind.gvr(), other)),
    }
}

async fn serve_delete(
    call: &Call,
    request: &mut Request,
    negotiated: &NegotiatedFormat,
) -> Result<Reply> {
    let body = request.delete_options().await?;
    let query = &request.query;
    let options = query.delete(body.as_ref())?;
    delete::warn_of_orphans(call, &options);

    let deleted = delete::delete(call, &options).await?;
    let remains = matches!(deleted, delete::Deleted::Ending(_));
    let mut reply = encode::deleted(call, query, negotiated, deleted)?;

    // Upstream reserves 202 for clients that ask for a cascade with this deprecated option.
    if remains && query.orphan_dependents(body.as_ref()) == Some(false) {
        *reply.status_mut() = StatusCode::ACCEPTED;
    }
    Ok(reply)
}

async fn serve_http_watch(
    call: &Call,
    request: &mut Request,
    negotiated: &NegotiatedFormat,
) -> Result<Reply> {
    let upgrade = WebSocketUpgrade::accept(&mut request.parts, negotiated.format)?;

    let query = &request.query;
    let mut options = query.list()?;
    let explicit = query.has("sendInitialEvents");
    if explicit && !options.send_initial_events {
        // With an explicit `sendInitialEvents=false`, send only changes from now on.
        if matches!(options.resource_version.as_str(), "" | "0") {
            options.resource_version = call.api.data.fresh().await?.revision().to_string();
        }
    }
    let events = match watch::watch(call, &options).await {
        Ok(events) => events,
        Err(status) if status.is_expired() => watch::error_stream(status),
        Err(status) => return Err(status),
    };

    match upgrade {
        Some(upgrade) => encode::watch_messages(call, query, negotiated, events, upgrade),
        None if explicit && options.send_initial_events => {
            let reply = encode::watch(call, query, negotiated, events)?;
            Ok(body::gzip_if_accepted(reply, &request.parts.headers))
        }
        None => encode::watch(call, query, negotiated, events),
    }
}

fn patch_kind(request: &Request) -> Result<PatchKind> {
    let known = [PatchKind::Json, PatchKind::Merge, PatchKind::Strategic, PatchKind::Apply];
    let header = request.parts.headers.get(http::header::CONTENT_TYPE);
    let text = header.and_then(|value| value.to_str().ok()).unwrap_or("");
    let media = text.split(';').next().unwrap_or("").trim();
    known
        .into_iter()
        .find(|kind| kind.content_type() == media)
        .ok_or_else(|| negotiate::unsupported(&known.map(PatchKind::content_type)))
}

impl Request {
    /// Negotiates the response format among `formats`.
    pub fn negotiate(&self, formats: &[Format]) -> Result<NegotiatedFormat> {
        negotiate::accepted(&self.parts.headers, self.query.flag("pretty"), formats)
    }

    /// Reads the body, up to the request size limit.
    pub async fn bytes(&mut self) -> Result<bytes::Bytes> {
        match self.body.take() {
            Some(body) => body::read(body, REQUEST_BODY_BYTES_MAX).await,
            None => Ok(bytes::Bytes::new()),
        }
    }

    /// Decodes the request body as an object of the requested resource's kind.
    pub async fn object(&mut self, call: &Call, validation: &str) -> Result<Value> {
        let gvk = call.kind.gvk.clone();
        self.object_of(call, &gvk, validation).await
    }

    /// Decodes the body as an object of `gvk`.
    pub async fn object_of(&mut self, call: &Call, gvk: &Gvk, validation: &str) -> Result<Value> {
        let format = negotiate::content(&self.parts.headers)?;
        let bytes = self.bytes().await?;
        let (value, warnings) = match call.kind.crd_version().filter(|_| *gvk == call.kind.gvk) {
            Some(version) => {
                let decoded = version.decode(&bytes, format, validation_of(validation))?;
                (decoded.value, decoded.warnings)
            }
            None => decode_body(&bytes, format, gvk, validation)?,
        };

        for text in warnings {
            call.warn(text);
        }
        audit::record_request_object(&value);
        Ok(value)
    }

    /// Decodes the body as `DeleteOptions`. Returns `None` if it is empty.
    pub async fn delete_options(&mut self) -> Result<Option<Value>> {
        let bytes = self.bytes().await?;
        if bytes.is_empty() {
            return Ok(None);
        }

        let table = schema::builtin();
        let root = table.root_by_name("meta.v1.DeleteOptions");
        let value = match negotiate::content(&self.parts.headers)? {
            Format::Json => {
                decode_ignoring_kind(root, |root| decode::json(&bytes, root, Validation::Ignore))
            }
            Format::Yaml => {
                decode_ignoring_kind(root, |root| decode::yaml(&bytes, root, Validation::Ignore))
            }
            Format::Protobuf => decode::protobuf(&bytes, &|_| root).map(|(_, value)| value),
        }?;

        audit::record_request_options(|| value.clone());
        Ok(Some(value))
    }
}

/// Decodes without checking the kind: clients send DeleteOptions in the resource's group version.
fn decode_ignoring_kind(
    root: Option<Root<'_>>,
    decode: impl FnOnce(Option<Root<'_>>) -> Result<decode::Decoded>,
) -> Result<Value> {
    let root = root.map(|root| Root { kind: None, ..root });
    decode(root).map(|decoded| decoded.value)
}

/// Decodes a body as an object of `gvk`, and returns it with the field validation warnings.
pub fn decode_body(
    bytes: &[u8],
    format: Format,
    gvk: &Gvk,
    validation: &str,
) -> Result<(Value, Vec<String>)> {
    let table = schema::builtin();
    let root = table.root(gvk);
    let how = validation_of(validation);

    let decoded = match format {
        Format::Json => decode::json(bytes, root, how)?,
        Format::Yaml => decode::yaml(bytes, root, how)?,
        Format::Protobuf => {
            let fits =
                |declared: &Gvk| declared.kind.is_empty() || decode::is_read_as(declared, gvk);
            let (declared, value) = decode::protobuf(bytes, &|declared| {
                if fits(declared) { root } else { table.root(declared) }
            })?;
            if !fits(&declared) {
                return Err(wrong_kind_error(&declared, gvk));
            }
            decode::Decoded { value, warnings: Vec::new() }
        }
    };

    let mut value = decoded.value;
    if let Some(map) = value.as_object_mut() {
        map.insert("apiVersion".to_owned(), gvk.api_version().into());
        map.insert("kind".to_owned(), gvk.kind.clone().into());
    }
    Ok((value, decoded.warnings))
}

fn wrong_kind_error(declared: &Gvk, expected: &Gvk) -> Status {
    let have = declared.api_version();
    let want = expected.api_version();
    if have == want {
        return Status::bad_request(format!(
            "{} in version {:?} cannot be handled as a {}: converting ({have}.{}) to ({want}.{}): \
             unknown conversion",
            declared.kind, declared.version, expected.kind, declared.kind, expected.kind
        ));
    }
    Status::bad_request(format!(
        "the API version in the data ({have}) does not match the expected API version ({want})"
    ))
}

/// Parses the `fieldValidation` parameter, which defaults to `Warn`.
pub fn validation_of(text: &str) -> Validation {
    match text {
        "Ignore" => Validation::Ignore,
        "Strict" => Validation::Strict,
        _ => Validation::Warn,
    }
}

/// Adds `Warning:` headers in upstream's form.
pub fn add_warnings(reply: &mut Reply, warnings: &[String]) {
    for text in warnings {
        let clean: String = text.chars().filter(|character| !character.is_control()).collect();
        let quoted = clean.replace('\\', "\\\\").replace('"', "\\\"");
        if let Ok(value) = HeaderValue::from_bytes(format!("299 - \"{quoted}\"").as_bytes()) {
            reply.headers_mut().append(http::header::WARNING, value);
        }
    }
}
