//! Reads a container's restart count from its labels.

use crate::runtime::engine::Container;
use crate::runtime::labels;

/// Returns the attempt number in a container's label.
pub fn attempt_of(container: &Container) -> u32 {
    let label = container.labels.get(labels::ATTEMPT);
    label.and_then(|text| text.parse().ok()).unwrap_or(0)
}
