//! The storage.k8s.io group.

pub(super) mod csidriver;
pub(super) mod csinode;
pub(super) mod csistoragecapacity;
pub(super) mod storageclass;
pub(super) mod strategy;
#[cfg(test)]
mod tests;
pub(super) mod volumeattachment;
pub(super) mod volumeattributesclass;

use super::field::{Errors, Field};
use super::names;
use super::podspec::sources::validate_driver_name;

/// Maximum total size of the `parameters` of a StorageClass or VolumeAttributesClass.
const PARAMETER_BYTES_MAX: usize = 256 * 1024;
const PARAMETERS_MAX: usize = 512;

/// Validates the name of a provisioner or driver.
fn validate_provisioner(field: &Field, out: &mut Errors) {
    if field.str_or_empty().is_empty() {
        out.push(field.required(""));
        return;
    }
    let lower = field.str_or_empty().to_lowercase();
    names::validate_qualified_name(&lower).into_iter().for_each(|message| {
        out.push(field.invalid_with_value(lower.as_str(), message));
    });
}

fn validate_parameters(field: &Field, out: &mut Errors) {
    if field.len() > PARAMETERS_MAX {
        return out.push(field.too_long(PARAMETERS_MAX));
    }
    let mut bytes = 0;
    for (key, value) in field.entries() {
        if key.is_empty() {
            out.push(field.invalid_with_value("", "field can not be empty."));
        }
        bytes += key.len() + value.str_or_empty().len();
    }
    if bytes > PARAMETER_BYTES_MAX {
        out.push(field.too_long(PARAMETER_BYTES_MAX));
    }
}

/// Validates a field that names another object. An empty name is reported as invalid, not as missing.
fn validate_object_name(field: &Field, out: &mut Errors) {
    super::validate::string_format(field, names::validate_dns_subdomain, out);
}
