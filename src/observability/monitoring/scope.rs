//! For whom a query runs: who pays for it, and what it may read.

use std::time::Duration;

use super::storage::{Visibility, WriterFilter};
use crate::stdx::budget::Tenant;

/// The longest time for a query, including its wait for a turn.
pub(crate) const TIMEOUT_MAX: Duration = Duration::from_secs(50);
/// The time for a query of a namespace's rule or autoscaler. Other namespaces may wait this long.
const NAMESPACE_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone, Debug)]
pub(crate) struct Scope {
    pub(crate) tenant: Tenant,
    pub(crate) visibility: Visibility,
    /// Whether the permission covers only some namespaces. Such a query has lower limits, and does not see
    /// the samples of deleted namespaces of the same names.
    pub(crate) is_confined: bool,
    pub(crate) writers: WriterFilter,
    pub(crate) timeout: Duration,
}

impl Scope {
    /// Returns the scope of the cluster's own queries.
    pub(crate) fn cluster() -> Self {
        Self {
            tenant: Tenant::System,
            visibility: Visibility::All,
            is_confined: false,
            writers: WriterFilter::default(),
            timeout: TIMEOUT_MAX,
        }
    }

    /// Returns the scope of a namespace's rules and autoscalers.
    pub(crate) fn namespace(name: &str) -> Self {
        Self {
            tenant: Tenant::namespace(name),
            visibility: Visibility::Only([name.to_owned()].into()),
            is_confined: true,
            writers: WriterFilter::default(),
            timeout: NAMESPACE_TIMEOUT,
        }
    }
}
