//! Adds the pods and the metrics of a federation's members, when an autoscaler's target is propagated.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use k8s_openapi::api::autoscaling::v2::MetricSpec;

use super::error::MetricError;
use super::metrics::{MetricsReader, Reading};
use crate::client::member_clients::MemberClients;
use crate::client::{ListOptions, SharedClient, Target};
use crate::object::federation::workload::HubCopy;
use crate::object::{Value, meta};
use crate::reconcile::{CachedPod, Object};

/// A member that takes longer is left out of this evaluation.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(10);
const CONCURRENT_MEMBERS_MAX: usize = 8;

/// A target's pods, and the reading of each of its metrics.
pub(super) struct Sample {
    pub pods: Vec<Arc<CachedPod>>,
    pub readings: Vec<Result<Reading, MetricError>>,
}

impl Sample {
    /// Adds a member's pods and their values. Metrics of the whole workload are read on the hub alone.
    fn add(&mut self, member: Self) {
        self.pods.extend(member.pods);
        for (own, added) in self.readings.iter_mut().zip(member.readings) {
            match (own, added) {
                (Ok(Reading::PerPod(own)), Ok(Reading::PerPod(added))) => own.extend(added),
                (own, Ok(added)) if own.is_err() => *own = Ok(added),
                _ => {}
            }
        }
    }
}

/// Adds the members that run `workload` to the hub's sample. Returns how many of the workload's replicas one
/// sampled pod stands for: less than one if they are duplicated, and more if a member does not answer.
pub(super) async fn add_members(
    sample: &mut Sample,
    workload: &Value,
    metrics: &[MetricSpec],
    reader: &MetricsReader<'_>,
    members: &MemberClients,
) -> f64 {
    let wanted = workload["spec"]["replicas"].as_i64().unwrap_or(1);
    let placed = HubCopy::of(workload).unwrap_or_default();

    let mut reads = Vec::new();
    for (cluster, share) in &placed.members {
        if let (Some(client), Some(share)) = (members.get(cluster), share.as_i64()) {
            reads.push(async move {
                let read = read_member(cluster, &client, metrics, reader);
                Some((share, tokio::time::timeout(MEMBER_TIMEOUT, read).await.ok()??))
            });
        }
    }

    let mut sampled = placed.spec["replicas"].as_i64().unwrap_or(0);
    let mut reads = futures::stream::iter(reads).buffer_unordered(CONCURRENT_MEMBERS_MAX);
    while let Some(read) = reads.next().await {
        if let Some((share, member)) = read {
            sampled = sampled.saturating_add(share);
            sample.add(member);
        }
    }

    if sampled > 0 { wanted as f64 / sampled as f64 } else { 1.0 }
}

/// Reads one member. Its pods are named `CLUSTER/NAME`, because other clusters have the same names.
async fn read_member(
    cluster: &str,
    client: &SharedClient,
    metrics: &[MetricSpec],
    hub: &MetricsReader<'_>,
) -> Option<Sample> {
    let options =
        ListOptions { label_selector: hub.pod_selector.to_owned(), ..ListOptions::default() };
    let list = client.list(&Target::all(&CachedPod::gvr(), hub.namespace), &options).await.ok()?;

    let mut sample = Sample { pods: Vec::new(), readings: Vec::new() };
    for bytes in &list.items {
        let mut pod: Value = serde_json::from_slice(bytes).ok()?;
        let name = format!("{cluster}/{}", meta::name(&pod));
        meta::set(&mut pod, &["metadata", "name"], name);
        sample.pods.push(Arc::new(CachedPod::from_value(pod).ok()?));
        tokio::task::coop::consume_budget().await;
    }

    let reader = MetricsReader { client, ..*hub };
    for metric in metrics {
        let reading = match metric.object.is_some() || metric.external.is_some() {
            true => Err(MetricError::HubOnly),
            false => reader.read(metric).await,
        };
        sample.readings.push(match reading {
            Ok(Reading::PerPod(values)) => {
                let values = values.into_iter().map(|(pod, it)| (format!("{cluster}/{pod}"), it));
                Ok(Reading::PerPod(values.collect()))
            }
            other => other,
        });
    }
    Some(sample)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::client::fake::FakeServer;
    use crate::controllers::Kinds;
    use crate::object::Gvr;
    use crate::object::federation::workload::HUB_COPY;
    use crate::stdx::clock::SystemClock;

    #[tokio::test]
    async fn members_that_answer_stand_for_all_replicas() {
        let server = FakeServer::new(SystemClock::shared());
        let metadata = json!({"namespace": "ns", "name": "web-0", "labels": {"app": "web"}});
        server.put(&CachedPod::gvr(), json!({"metadata": metadata, "spec": {"containers": []}}));
        let usage = json!({"metadata": metadata, "timestamp": "2026-01-01T00:00:00Z",
            "containers": [{"name": "c", "usage": {"cpu": "5m"}}]});
        server.put(&Gvr::new("metrics.k8s.io", "v1beta1", "pods"), usage);
        let (members, client, member) =
            (MemberClients::default(), server.client(), server.client());
        members.set(Some(Arc::new(move |name: &str| (name != "lost").then(|| member.clone()))));
        let kinds: Kinds = Arc::new(Vec::new);
        let reader = MetricsReader {
            client: &client,
            kinds: &kinds,
            namespace: "ns",
            pod_selector: "app=web",
        };
        let cpu = json!({"type": "Resource",
            "resource": {"name": "cpu", "target": {"type": "Utilization"}}});
        let metrics: [MetricSpec; 1] = [serde_json::from_value(cpu).unwrap()];
        for (lost, replicas, weight) in [(0, 2, 1.0), (0, 1, 0.5), (4, 6, 3.0)] {
            let placed = json!({"members": {"a": 1, "b": 1, "lost": lost}}).to_string();
            let workload = json!({"spec": {"replicas": replicas},
                "metadata": {"annotations": {HUB_COPY: placed}}});
            let mut sample = Sample { pods: Vec::new(), readings: vec![Err(MetricError::NoPods)] };
            assert_eq!(
                add_members(&mut sample, &workload, &metrics, &reader, &members).await,
                weight
            );
            let Ok(Reading::PerPod(values)) = &sample.readings[0] else { panic!("no values") };
            assert_eq!(values.len(), 2);
            assert_eq!(sample.pods.iter().map(|pod| values[pod.name()].millis).sum::<i64>(), 10);
        }
    }
}
