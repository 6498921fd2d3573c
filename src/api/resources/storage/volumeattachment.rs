//! The API strategy for VolumeAttachment.

use serde_json::json;

use super::strategy::StorageKindStrategy;
use crate::api::kind::Column;
use crate::api::resources::columns::{AGE, CellSource, boolean_column, string_column};
use crate::api::resources::core::persistentvolume::spec::validate_inline_volume_spec;
use crate::api::resources::declarative::DeclarativeStrategy;
use crate::api::resources::field::{Errors, Field};
use crate::api::resources::rules::FieldValidationRule;
use crate::api::resources::validate;

const METADATA_BYTES_MAX: usize = 256 * 1024;
const MESSAGE_BYTES_MAX: usize = 1024;

pub(in crate::api::resources) const VOLUME_ATTACHMENT: StorageKindStrategy =
    StorageKindStrategy { declared: DECLARED, update: |_, _, _| {} };

const DECLARED: DeclarativeStrategy = DeclarativeStrategy {
    rules: &[
        ("spec.attacher", FieldValidationRule::Check(super::validate_driver_name)),
        ("spec.source", FieldValidationRule::Check(validate_source)),
        ("spec.nodeName", FieldValidationRule::Check(super::validate_object_name)),
    ],
    status_rules: &[("status", FieldValidationRule::Check(validate_status))],
    immutable: &["spec"],
    unconditional: false,
    new_status: || Some(json!({ "attached": false })),
    columns: &[
        Column { format: "name", ..string_column("Attacher") },
        string_column("PV"),
        string_column("Node"),
        boolean_column("Attached"),
        AGE,
    ],
    cells: &[
        CellSource::Text(&["spec", "attacher"]),
        CellSource::Text(&["spec", "source", "persistentVolumeName"]),
        CellSource::Text(&["spec", "nodeName"]),
        CellSource::Bool(&["status", "attached"]),
        CellSource::Age,
    ],
    ..DeclarativeStrategy::DEFAULT
};

fn validate_source(source: &Field, out: &mut Errors) {
    const ONE: &str = "must specify exactly one of inlineVolumeSpec and persistentVolumeName";
    let inline = source.get("inlineVolumeSpec");
    let name = source.get("persistentVolumeName");
    match (inline.is_set(), name.is_set()) {
        (false, false) => out.push(source.required(ONE)),
        (true, true) => out.push(source.forbidden(ONE)),
        (false, true) if name.str_or_empty().is_empty() => {
            out.push(name.required("must specify non empty persistentVolumeName"));
        }
        (true, false) => validate_inline_volume_spec(&inline, out),
        _ => {}
    }
    if name.is_set() {
        super::validate_object_name(&name, out);
    }
}

fn validate_status(status: &Field, out: &mut Errors) {
    let metadata = status.get("attachmentMetadata");
    let bytes: usize =
        metadata.entries().map(|(key, value)| key.len() + value.str_or_empty().len()).sum();
    if bytes > METADATA_BYTES_MAX {
        out.push(metadata.too_long(METADATA_BYTES_MAX));
    }
    for error in [status.get("attachError"), status.get("detachError")] {
        if error.get("message").str_or_empty().len() > MESSAGE_BYTES_MAX {
            out.push(error.get("message").too_long(MESSAGE_BYTES_MAX));
        }
        validate::in_range(&error.get("errorCode"), 0, i32::MAX.into(), out);
    }
}
