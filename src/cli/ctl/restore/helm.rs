//! Adapts Helm's release records for a restore into another namespace.
//!
//! An upgrade, a rollback and an uninstall change or delete the objects that a record lists. So the restored
//! records list only objects of the new namespace: none of the original, of another namespace or of the whole
//! cluster.

use std::io::Read;

use anyhow::Result;
use base64::prelude::{BASE64_STANDARD, Engine};
use flate2::Compression;
use flate2::read::{GzDecoder, GzEncoder};

use super::copy;
use super::fields::{group_kind, items_mut};
use super::request::Request;
use crate::cli::ctl::resource::discovery::Kind;
use crate::object::schema::{decode, encode};
use crate::object::{Value, meta};

const RELEASE: [&str; 2] = ["data", "release"];
/// The largest size of a decompressed record. A namespace's users write these records, so one could be
/// crafted to expand without end.
const RELEASE_BYTES_MAX: u64 = 64 << 20;

/// Adapts a release record to the new namespace. Any other object is left as it is.
pub(super) fn relocate_record(request: &Request, object: &mut Value, kinds: &[Kind]) -> Result<()> {
    let is_labelled = meta::text(object, &["metadata", "labels", "owner"]) == "helm";
    if !is_labelled || meta::at(object, &RELEASE).is_none() {
        return Ok(());
    }

    let mut release = read(object)?;
    meta::set(&mut release, &["namespace"], request.target());
    relocate_manifest(request, &mut release, kinds)?;

    for hook in items_mut(&mut release, "/hooks") {
        relocate_manifest(request, hook, kinds)?;
    }
    if let Some(Value::Array(hooks)) = release.get_mut("hooks") {
        hooks.retain(|hook| hook["manifest"] != "");
    }

    write(object, &release)
}

pub(in crate::cli::ctl) fn read(record: &Value) -> Result<Value> {
    let mut bytes = BASE64_STANDARD.decode(meta::text(record, &RELEASE))?;
    if record["kind"] == "Secret" {
        bytes = BASE64_STANDARD.decode(bytes)?;
    }

    let mut json = Vec::new();
    GzDecoder::new(bytes.as_slice()).take(RELEASE_BYTES_MAX).read_to_end(&mut json)?;
    Ok(serde_json::from_slice(&json)?)
}

pub(super) fn write(record: &mut Value, release: &Value) -> Result<()> {
    let mut bytes = Vec::new();
    GzEncoder::new(release.to_string().as_bytes(), Compression::best()).read_to_end(&mut bytes)?;

    let mut text = BASE64_STANDARD.encode(bytes);
    if record["kind"] == "Secret" {
        text = BASE64_STANDARD.encode(text);
    }
    meta::set(record, &RELEASE, text);
    Ok(())
}

/// Rewrites the field `manifest` of a release or a hook.
fn relocate_manifest(request: &Request, holder: &mut Value, kinds: &[Kind]) -> Result<()> {
    let mut manifest = String::new();
    let objects = decode::yaml_documents(meta::text(holder, &["manifest"]).as_bytes());
    for mut object in objects.map_err(anyhow::Error::msg)? {
        let (group, kind) = group_kind(&object);
        let is_inside = ["", &request.name].contains(&meta::namespace(&object))
            && kinds.iter().any(|it| it.namespaced && it.gvr.group == group && it.kind == kind);

        if is_inside && copy::reason_to_omit(&object).is_none() {
            copy::relocate(request, &mut object);
            manifest += &format!("---\n{}", encode::yaml(&object));
        }
    }

    meta::set(holder, &["manifest"], manifest);
    Ok(())
}
