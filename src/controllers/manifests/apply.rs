//! Applies one object of a manifest with server-side apply.

use super::ManifestsContext;
use super::holders::{ANNOTATION, FIELD_MANAGER, Holders, Source};
use super::parse::Manifest;
use crate::client::{PatchKind, Target, WriteOptions};
use crate::controllers::ServedKind;
use crate::object::status::Result;
use crate::object::{Gvr, Status, meta};

/// A `resourceVersion` that no newly created object has. An apply that creates uses it as a precondition,
/// so that it conflicts if another master has just created the same object.
const NO_RESOURCE_VERSION: &str = "1";

/// The result of applying an object.
pub(super) struct Applied {
    pub(super) changed: bool,
    /// Another master whose manifests have a different version of the object.
    pub(super) differs_from: Option<String>,
}

pub(super) async fn apply(
    context: &ManifestsContext,
    manifest: &Manifest,
    kind: Option<&ServedKind>,
) -> Result<Applied> {
    let Manifest { gvk, id, file, checksum, .. } = manifest;
    let kind = kind.ok_or_else(|| unknown_kind_error(manifest))?;
    let gvr = Gvr::new(&gvk.group, &gvk.version, &kind.gvr.resource);
    let target = Target::object(&gvr, &id.namespace, &id.name);

    let live = match context.client.get(&target).await {
        Err(status) if status.is_not_found() => None,
        found => Some(found?),
    };
    if live.as_ref().is_some_and(meta::is_deleting) {
        return Err(Status::conflict(&gvr, &id.name, "the object is being deleted"));
    }

    let mut holders = match &live {
        Some(live) => Holders::read(live, context),
        None => Holders { created: true, ..Holders::default() },
    };
    let source = Source { file: file.clone(), checksum: checksum.clone() };
    let previous = holders.masters.insert(context.master.clone(), source);

    let differing = holders.masters.iter().find(|(_, source)| source.checksum != *checksum);
    let differs_from = differing.map(|(master, _)| master.clone());
    // The most recently changed manifest wins, so a restart does not revert another master's change.
    if differs_from.is_some() && previous.is_some_and(|previous| previous.checksum == *checksum) {
        return Ok(Applied { changed: false, differs_from });
    }

    let version = live.as_ref().map_or(NO_RESOURCE_VERSION, meta::resource_version);
    let mut object = manifest.object.clone();
    meta::remove(&mut object, &["metadata", "namespace"]);
    if kind.namespaced {
        meta::set(&mut object, &["metadata", "namespace"], id.namespace.as_str());
    }
    meta::set(&mut object, &["metadata", "resourceVersion"], version);
    meta::set(&mut object, &["metadata", "annotations", ANNOTATION], holders.to_annotation());

    let options =
        WriteOptions { field_manager: FIELD_MANAGER.into(), force: true, ..Default::default() };
    match context.client.patch(&target, PatchKind::Apply, object, &options).await {
        Ok(stored) => {
            Ok(Applied { changed: meta::resource_version(&stored) != version, differs_from })
        }
        Err(status) if status == Status::no_such_path() => Err(unknown_kind_error(manifest)),
        Err(status) if id.group.is_empty() && id.kind == "Secret" => Err(hide_secret_data(status)),
        Err(status) => Err(status),
    }
}

fn unknown_kind_error(Manifest { gvk, .. }: &Manifest) -> Status {
    let message = format!(
        "no matches for kind {:?} in version {:?}; ensure CRDs are installed first",
        gvk.kind,
        gvk.api_version()
    );
    Status::failure(404, "NotFound", message)
}

/// Replaces an error message that could quote a Secret's data, because it goes to the log and to an Event.
fn hide_secret_data(mut status: Status) -> Status {
    if !status.is_not_found() && !status.is_conflict() {
        status.message = format!(
            "rejected with code {}; for the reason, which may quote the Secret, run `kubectl apply \
             --server-side --dry-run=server -f FILE`",
            status.code
        );
    }
    status
}
