//! The check of clusterd's annotation with Docker's settings, which upstream does not have.

use super::{Outcome, Pod, violation};
use crate::object::container_settings::{CONTAINER_SETTINGS, ContainerSettings};

pub(super) fn check_container_settings(pod: &Pod<'_>) -> Outcome {
    let text = pod.annotations?.get(CONTAINER_SETTINGS)?.as_str()?;
    let detail = match ContainerSettings::parse(text).map(|settings| settings.reaching_host()) {
        Ok(keys) if keys.is_empty() => return None,
        Ok(keys) => format!("annotation {CONTAINER_SETTINGS} must not set {}", keys.join(", ")),
        Err(error) => format!("annotation {CONTAINER_SETTINGS} is invalid: {error}"),
    };
    violation("settings that reach the host", detail)
}
