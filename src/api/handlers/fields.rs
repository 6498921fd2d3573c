//! Field management: managedFields of ordinary writes, and server-side apply.
//!
//! The patch library works on objects only. This module supplies the manager, time and subresource from
//! the request.

use super::write::{self, Form, Rules, Written};
use crate::api::state::Call;
use crate::client::WriteOptions;
use crate::object::patch::apply::{self, Manager};
use crate::object::schema::decode::Validation;
use crate::object::status::{Result, Status};
use crate::object::{Value, meta};

/// The maximum length of a field manager name derived from the `User-Agent`, in bytes (upstream's
/// `prefixFromUserAgent`).
const AGENT_BYTES_MAX: usize = 128;

pub(super) fn request_field_manager(call: &Call, options: &WriteOptions) -> Manager {
    let name = if options.field_manager.is_empty() {
        let agent = call.request.user_agent.split('/').next().unwrap_or("");
        agent.chars().filter(|c| !c.is_control()).take(AGENT_BYTES_MAX).collect()
    } else {
        options.field_manager.clone()
    };

    let splits = call.kind.has_status() && call.kind.strategy.splits_status();
    let reset = match call.attributes.subresource.as_str() {
        // The spec of a CertificateSigningRequest is immutable, so no field manager owns it.
        "" if call.kind.gvk.group == "certificates.k8s.io"
            && call.kind.gvk.kind == "CertificateSigningRequest" =>
        {
            vec![vec!["spec"], vec!["status"]]
        }
        "" | "scale" if splits => vec![vec!["status"]],
        "status" if call.kind.crd_version().is_some() => vec![vec!["metadata"], vec!["spec"]],
        "status" => vec![vec!["spec"]],
        _ => Vec::new(),
    };

    Manager {
        name,
        api_version: call.kind.gvk.api_version(),
        subresource: call.attributes.subresource.clone(),
        time: call.api.clock.now(),
        reset,
    }
}

/// Returns a function that records a create, update or patch in managedFields.
pub fn update<'a>(
    call: &'a Call,
    options: &'a WriteOptions,
) -> impl Fn(Option<&Value>, Value) -> Result<Value> + Send + Sync + 'a {
    move |old, mut new| {
        if let Some(root) = call.kind.merge_schema() {
            apply::track(root, old, &mut new, &request_field_manager(call, options));
        }
        Ok(new)
    }
}

/// Performs a server-side apply, which creates the object if it does not exist.
pub async fn apply(call: &Call, config: &Value, options: &WriteOptions) -> Result<Written> {
    let root = call.kind.merge_schema().ok_or_else(Status::no_such_path)?;
    let who = request_field_manager(call, options);
    let track = |_: Option<&Value>, new: Value| Ok(new);
    let create = call.attributes.subresource.is_empty();
    let rules = Rules { create, track: &track, options };

    let next = |old: Option<&Value>| {
        let object = apply::apply(root, old, config, &who, options.force)?;
        if meta::name(&object).is_empty() {
            return Err(Status::bad_request(format!(
                "the name of the object ({} based on URL) was undeterminable: name must be provided",
                call.attributes.name
            )));
        }

        let Some(version) = call.kind.crd_version() else { return Ok(object) };
        Ok(version
            .check_metadata_and_prune(object, Validation::Ignore)
            .map_err(Status::bad_request)?
            .value)
    };

    write::update(call, Form::Apply, &rules, &next).await
}
