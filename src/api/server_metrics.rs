//! The content of a master's `/metrics`: the API server's own metrics, and those of the other components.

use std::collections::BTreeSet;

use super::authn::token_extension;
use super::state::{API_SERVER_JOB, Api, Metrics};
use super::storage;
use crate::object::version::{MINOR, git_version};
use crate::stdx::metrics::{ScrapeTimeFamily, process};
use crate::store::KeyRange;

/// Renders the metrics of one Prometheus job, or of all for "". Returns `None` for an unknown job.
pub(crate) fn render(api: &Api, job: &str) -> Option<String> {
    let is_selected = |name: &str| job.is_empty() || job == name;
    let parts: Vec<_> = api.metrics.iter().filter(|part| is_selected(part.job())).collect();
    let mut out = String::new();
    if is_selected(API_SERVER_JOB) {
        write_api_server_metrics(api, &mut out);
    } else if parts.is_empty() {
        return None;
    }

    parts.iter().for_each(|part| part.write(&mut out));
    process::write(&mut out);
    Some(out)
}

fn write_api_server_metrics(api: &Api, out: &mut String) {
    api.request_metrics.write(out);
    if let Some(log) = api.audit_log.get() {
        log.write_metrics(out);
    }
    api.flow_control.write_metrics(out);
    token_extension::write_metrics(out);

    let (reads, writes) = api.flow_control.running_requests();
    ScrapeTimeFamily::new("apiserver_current_inflight_requests", "Number of running requests.")
        .with_sample(&[("request_kind", "readOnly")], reads as f64)
        .with_sample(&[("request_kind", "mutating")], writes as f64)
        .write(out);

    ScrapeTimeFamily::new(
        "kubernetes_build_info",
        "The Kubernetes version. The value is always 1.",
    )
    .with_sample(&[("git_version", &git_version()), ("major", "1"), ("minor", MINOR)], 1.0)
    .write(out);

    write_object_counts(api, out);
}

fn write_object_counts(api: &Api, out: &mut String) {
    let registry = api.registry.load();
    let view = api.data.cached();
    let prefixes: BTreeSet<String> =
        registry.all().map(|kind| storage::prefix(&kind.storage.0, &kind.storage.1)).collect();

    let mut family =
        ScrapeTimeFamily::new("apiserver_storage_objects", "Number of stored objects.");
    for prefix in prefixes {
        let count = view.count(&KeyRange::prefix(prefix.as_bytes().to_vec()), None);
        family.add_sample(&[("resource", prefix.trim_end_matches('/'))], count as f64);
    }
    family.write(out);
}
