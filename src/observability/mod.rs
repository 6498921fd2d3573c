//! Shows what a cluster is doing: metrics and alerts, log search, the diagnosis and the web dashboard.
//!
//! These four components do not import each other.

pub(crate) mod dashboard;
pub(crate) mod diagnosis;
pub(crate) mod logging;
pub(crate) mod monitoring;
