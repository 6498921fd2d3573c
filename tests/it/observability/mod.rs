//! Tests of metrics, alerts, log search, the diagnosis and the dashboard.

mod alerts;
mod dashboard;
mod diagnosis;
mod export;
mod logging;
mod metrics;
mod monitoring;
mod scrape;
