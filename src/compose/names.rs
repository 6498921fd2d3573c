//! The names of a project's objects and images.

use sha2::{Digest, Sha256};

use super::project::model::Service;
use crate::object::names;
use crate::stdx::ids;

/// Leaves room for the suffixes of ReplicaSets, pods and published ports within 63 characters.
const NAME_LENGTH_MAX: usize = 44;

/// Returns eight hexadecimal digits that depend on the bytes.
pub(crate) fn short_hash(bytes: &[u8]) -> String {
    ids::hex(&Sha256::digest(bytes)[..4])
}

/// Turns a Compose name into a DNS label that starts with a letter.
pub(crate) fn object_name(name: &str) -> String {
    let plain = name.to_ascii_lowercase().replace(|c: char| !c.is_ascii_alphanumeric(), "-");
    let plain = plain.trim_matches('-');
    let prefix = if plain.starts_with(|c: char| c.is_ascii_alphabetic()) { "" } else { "x" };
    let plain = format!("{prefix}{plain}");
    match plain.len() > NAME_LENGTH_MAX {
        true => format!("{}-{}", &plain[..NAME_LENGTH_MAX - 9], short_hash(name.as_bytes())),
        false => plain,
    }
}

/// Returns the name of the object that stands for an `external` volume, secret or config.
pub(crate) fn external_name(name: &str) -> String {
    name.to_lowercase().replace('_', "-")
}

/// Returns the value of the label that selects the objects of a service.
pub(crate) fn label_value(name: &str) -> String {
    match names::validate_label_value(name).is_empty() {
        true => name.to_owned(),
        false => object_name(name),
    }
}

/// Returns the image that a service names, or else the name that Compose gives to its build.
pub(crate) fn image_name(stack: &str, name: &str, service: &Service) -> String {
    service.image.clone().unwrap_or_else(|| format!("{stack}-{name}").to_lowercase())
}
