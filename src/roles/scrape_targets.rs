//! The metrics of this process's components, as targets of the built-in monitoring.
//!
//! Each component is a job with the name that kube-prometheus-stack gives it, so that its dashboards and
//! alerts work. `/metrics` of a master or a node has all their jobs, and `?job=NAME` selects one.

use std::sync::Arc;

use anyhow::Context as _;
use futures::FutureExt;
use http_body_util::BodyExt;

use crate::api::server::{Api, Metrics};
use crate::api::server_metrics;
use crate::api::state::API_SERVER_JOB;
use crate::client::request_metrics;
use crate::cluster::membership::alarms::AlarmMetrics;
use crate::ingress::proxy::Proxy;
use crate::interfaces::node::{SharedNodeStreams, full_body};
use crate::observability::monitoring::scrape::{Exposition, INGRESS_JOB, LocalTarget};
use crate::observability::monitoring::storage::Labels;
use crate::reconcile::queue_metrics;
use crate::runtime::stats::{KUBELET_JOB, node_exporter};
use crate::stdx::tasks::background_job;
use crate::stdx::tasks::blocking::spawn_blocking;
use crate::store::Store;
use crate::{net, runtime, scheduler};

const STORE_JOB: &str = "etcd";
const SCHEDULER_JOB: &str = "kube-scheduler";
const CONTROLLERS_JOB: &str = "kube-controller-manager";
const PROXY_JOB: &str = "kube-proxy";
const DNS_JOB: &str = "coredns";

struct JobMetrics {
    job: &'static str,
    write: Box<dyn Fn(&mut String) + Send + Sync>,
}

impl Metrics for JobMetrics {
    fn write(&self, out: &mut String) {
        (self.write)(out);
    }

    fn job(&self) -> &'static str {
        self.job
    }
}

/// Returns what a master's `/metrics` has besides the API server's own metrics.
pub(super) fn control_plane_metrics(store: &Store) -> Vec<Arc<dyn Metrics>> {
    let alarms = AlarmMetrics(store.clone());
    let store = store.clone();
    let write_store = move |out: &mut String| {
        alarms.write(out);
        store.write_metrics(out);
    };

    let write_controllers = |out: &mut String| {
        queue_metrics::write(out);
        request_metrics::IN_PROCESS.write(out);
        background_job::write_metrics(out);
        crate::cli::process::log_output::write_metrics(out);
        crate::model::health_checks::write_metrics(out);
        net::floating::metrics::write(out);
    };

    vec![
        Arc::new(JobMetrics { job: STORE_JOB, write: Box::new(write_store) }),
        Arc::new(JobMetrics { job: SCHEDULER_JOB, write: Box::new(scheduler::metrics::write) }),
        Arc::new(JobMetrics { job: CONTROLLERS_JOB, write: Box::new(write_controllers) }),
    ]
}

/// Adds the metrics of the Service proxy, DNS and the ingress to the node's `/metrics`.
pub(super) fn add_network_metrics(node: &runtime::Node, ingress: Proxy) {
    node.add_job_metrics(PROXY_JOB, net::proxy::metrics::write);
    node.add_job_metrics(DNS_JOB, net::dns::metrics::write);
    node.add_job_metrics(INGRESS_JOB, move |out| ingress.write_metrics(out));
}

/// Returns the targets of a master's components.
pub(super) fn master_targets(name: &str, api: &Arc<Api>) -> Vec<LocalTarget> {
    let target = |job: &'static str| {
        let api = Arc::downgrade(api);
        blocking_target(target_labels(job, name, ""), move || {
            let api = api.upgrade().context("the API server has stopped")?;
            server_metrics::render(&api, job).context("the master has no such job")
        })
    };
    [API_SERVER_JOB, STORE_JOB, SCHEDULER_JOB, CONTROLLERS_JOB].map(target).into()
}

/// Returns the target of the machine's own metrics, which need no kubelet.
pub(super) fn machine_target(name: &str) -> LocalTarget {
    blocking_target(target_labels("node-exporter", name, ""), || Ok(node_exporter::render()))
}

/// Returns the targets of the kubelet and of the node's network components.
pub(super) fn node_targets(name: &str, streams: &SharedNodeStreams) -> Vec<LocalTarget> {
    let target = |job: &str, path: &str| {
        let labels = target_labels(job, name, if job == KUBELET_JOB { path } else { "" });
        let streams = streams.clone();
        let name = name.to_owned();
        let uri = format!("{path}?job={job}");
        let collect = move || get_from_kubelet(streams.clone(), name.clone(), uri.clone()).boxed();
        LocalTarget { labels, collect: Arc::new(collect) }
    };

    let kubelet = ["/metrics", "/metrics/cadvisor", "/metrics/probes"];
    let kubelet = kubelet.map(|path| target(KUBELET_JOB, path));
    let network = [PROXY_JOB, DNS_JOB, INGRESS_JOB].map(|job| target(job, "/metrics"));
    kubelet.into_iter().chain(network).collect()
}

/// An empty `metrics_path` is left out.
fn target_labels(job: &str, node: &str, metrics_path: &str) -> Labels {
    let labels = [("job", job), ("instance", node), ("node", node), ("metrics_path", metrics_path)];
    Labels::from_iter(labels)
}

fn blocking_target(
    labels: Labels,
    render: impl Fn() -> anyhow::Result<String> + Clone + Send + Sync + 'static,
) -> LocalTarget {
    let collect = move || {
        let render = render.clone();
        async move { spawn_blocking(render).await?.map(Exposition::from) }.boxed()
    };
    LocalTarget { labels, collect: Arc::new(collect) }
}

async fn get_from_kubelet(
    streams: SharedNodeStreams,
    node: String,
    uri: String,
) -> anyhow::Result<Exposition> {
    let request = http::Request::get(uri).body(full_body(""))?;
    let body = streams.call(&node, request).await?.into_body().collect().await?;
    Ok(String::from_utf8(body.to_bytes().into())?.into())
}
