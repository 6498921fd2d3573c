//! The usage of persistent and inline volumes, for `/stats/summary` and `/metrics`.
//!
//! A request starts the measurements that are due and waits briefly for them. A large directory or a
//! dead server therefore delays no scrape, and has at most one measurement in progress.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context, Result};
use jiff::Timestamp;
use serde_json::{Value, json};
use tokio::sync::{Semaphore, oneshot};

use super::machine::{self, Disk};
use super::volume_cache::CachedVolumeUsage;
use crate::object::time;
use crate::reconcile::Object;
use crate::runtime::volumes::record::{MountRecord, VolumeBackend};
use crate::runtime::volumes::{system, tree};
use crate::runtime::{Kubelet, SharedKubelet, csi};
use crate::stdx::metrics::ScrapeTimeFamily;

/// How long a volume's measured disk usage is cached (as upstream).
const AGE_MAX: Duration = Duration::from_secs(60);
/// A slow measurement is cached for this many times its duration, up to [`SLOW_AGE_MAX`]. Monitoring asks
/// constantly, and walking millions of files each minute would keep a core and the disk busy.
const SLOW_AGE_FACTOR: u32 = 100;
const SLOW_AGE_MAX: Duration = Duration::from_secs(3600);
/// How long a stats request waits for new volume usage measurements.
pub(super) const WAIT: Duration = Duration::from_secs(1);
/// Limits concurrent directory walks.
static WALKS: Semaphore = Semaphore::const_new(2);

/// The usage of one volume of one pod.
pub(super) struct VolumeStats {
    record: MountRecord,
    namespace: String,
    usage: Disk,
    at: Timestamp,
}

pub(super) async fn collect_volume_stats(kubelet: &SharedKubelet) -> Vec<VolumeStats> {
    let records = kubelet.volumes.records.filter(|record| record.state.path.is_some());
    let ids: BTreeSet<String> = records.iter().map(MountRecord::id).collect();
    kubelet.volumes.usage.0.lock().retain(|id, entry| entry.running || ids.contains(id));

    let started: Vec<_> =
        records.iter().filter_map(|record| start_measurement_if_due(kubelet, record)).collect();
    tokio::time::timeout(WAIT, futures::future::join_all(started)).await.ok();

    let pods = kubelet.pods.list("");
    let cache = kubelet.volumes.usage.0.lock();
    let measured = |record: MountRecord| {
        let (usage, at) = cache.get(&record.id())?.usage?;
        let namespace = pods.iter().find(|pod| pod.uid() == record.pod)?.namespace().to_owned();
        Some(VolumeStats { record, namespace, usage, at })
    };
    records.into_iter().filter_map(measured).collect()
}

/// Starts measuring a volume's disk usage if the cached value has expired; the returned channel signals
/// completion.
fn start_measurement_if_due(
    kubelet: &SharedKubelet,
    record: &MountRecord,
) -> Option<oneshot::Receiver<()>> {
    let mut cache = kubelet.volumes.usage.0.lock();
    let entry = cache.entry(record.id()).or_default();
    if entry.running || entry.expires > kubelet.clock.monotonic() {
        return None;
    }
    entry.running = true;
    drop(cache);

    let (done, ended) = oneshot::channel();
    let tasks = &kubelet.tasks;
    let kubelet = kubelet.clone();
    let record = record.clone();
    let stop = tasks.stop_token();
    tasks.spawn_once("volume usage", async move {
        let started = kubelet.clock.monotonic();
        let Some(usage) = stop.run_until_cancelled(measure_volume_usage(&kubelet, &record)).await
        else {
            return;
        };
        let usage = usage.unwrap_or_else(|error| {
            let MountRecord { pod: pod_uid, name: volume, .. } = &record;
            tracing::debug!(%pod_uid, %volume, "failed to measure volume usage: {error:#}");
            None
        });

        let usage = usage.map(|usage| (usage, kubelet.clock.now()));
        let now = kubelet.clock.monotonic();
        let age_max = usage.map_or(AGE_MAX, |_| cache_duration(now.saturating_sub(started)));
        let entry = CachedVolumeUsage { usage, expires: now + age_max, running: false };
        kubelet.volumes.usage.0.lock().insert(record.id(), entry);
        done.send(()).ok();
    });
    Some(ended)
}

pub(super) fn cache_duration(measurement: Duration) -> Duration {
    measurement.saturating_mul(SLOW_AGE_FACTOR).clamp(AGE_MAX, SLOW_AGE_MAX)
}

async fn measure_volume_usage(kubelet: &Kubelet, record: &MountRecord) -> Result<Option<Disk>> {
    let path = record.state.path.clone().context("not mounted")?;
    match &record.source {
        VolumeBackend::Csi(source) => {
            csi::Volume::new(kubelet, record, source).await?.stats().await
        }
        VolumeBackend::LocalPath { enforce_size: false, .. } => {
            let _permit = WALKS.acquire().await?;
            let capacity = u64::try_from(record.capacity)?;
            system::run_on_blocking_thread(move || {
                let tree::DiskUsage { bytes: used, inodes } = tree::disk_usage(&path)?;
                Ok(machine::disk(&path).map(|disk| Disk {
                    capacity,
                    available: capacity.saturating_sub(used).min(disk.available),
                    used,
                    inodes: inodes.saturating_add(disk.inodes_free),
                    inodes_free: disk.inodes_free,
                }))
            })
            .await
        }
        VolumeBackend::HostPath(_) => Ok(None),
        _ if record.state.flex.as_ref().is_some_and(|flex| !flex.has_metrics) => Ok(None),
        _ if record.block => Ok(None),
        _ => system::run_on_blocking_thread(move || Ok(machine::disk(&path))).await,
    }
}

/// Sets the `volume` field of a pod's `/stats/summary` entry to the usage of that pod's volumes.
pub(super) fn add_to_summary(pod: &mut Value, all: &[VolumeStats]) {
    let entry = |one: &VolumeStats| {
        let mut entry = super::disk_stats_json(one.usage, &time::seconds(one.at));
        entry["name"] = json!(one.record.volume);
        if let Some(claim) = &one.record.claim {
            entry["pvcRef"] = json!({"name": claim, "namespace": one.namespace});
        }
        entry
    };

    let own = all.iter().filter(|one| pod["podRef"]["uid"] == one.record.pod);
    let own: Vec<Value> = own.map(entry).collect();
    if !own.is_empty() {
        pod["volume"] = own.into();
    }
}

const GAUGES: [(&str, &str, fn(&Disk) -> u64); 6] = [
    ("available_bytes", "Number of available bytes in", |disk| disk.available),
    ("capacity_bytes", "Capacity in bytes of", |disk| disk.capacity),
    ("inodes", "Maximum number of inodes in", |disk| disk.inodes),
    ("inodes_free", "Number of free inodes in", |disk| disk.inodes_free),
    ("inodes_used", "Number of used inodes in", |disk| {
        disk.inodes.saturating_sub(disk.inodes_free)
    }),
    ("used_bytes", "Number of used bytes in", |disk| disk.used),
];

/// Renders the `kubelet_volume_stats_*` metrics and `clusterd_volume_data_missing`, with one series per
/// PersistentVolumeClaim.
pub(in crate::runtime) async fn render_volume_metrics(kubelet: &SharedKubelet) -> String {
    let series = |one: VolumeStats| Some(((one.namespace, one.record.claim?), one.usage));
    let claims: BTreeMap<_, _> =
        collect_volume_stats(kubelet).await.into_iter().filter_map(series).collect();

    let mut text = String::new();
    for (name, help, value) in GAUGES.iter().filter(|_| !claims.is_empty()) {
        let help = format!("[ALPHA] {help} the volume");
        let mut family = ScrapeTimeFamily::new(format!("kubelet_volume_stats_{name}"), help);
        for ((namespace, claim), usage) in &claims {
            let labels = [("namespace", namespace.as_str()), ("persistentvolumeclaim", claim)];
            family.add_sample(&labels, value(usage) as f64);
        }
        family.write(&mut text);
    }

    kubelet.volumes.data_guard.write_metrics(&mut text);
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_measurement_is_repeated_less_often() {
        let cached = [0, 3, 600].map(|seconds| cache_duration(Duration::from_secs(seconds)));
        assert_eq!(cached.map(|it| it.as_secs()), [60, 300, 3600]);
    }
}
