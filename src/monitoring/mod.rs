//! Built-in monitoring.

pub(crate) mod api;
pub(crate) mod metrics_api;
pub(crate) mod options;
pub(crate) mod promql;
pub(crate) mod remote_write;
pub(crate) mod rules;
pub(crate) mod scrape;
pub(crate) mod state_metrics;
pub(crate) mod storage;
