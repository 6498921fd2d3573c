//! Resource usage of the node and its pods: `/stats/summary` and the Prometheus endpoints.
//!
//! [`sample`] takes samples and computes rates, [`cgroup`] and [`machine`] read the kernel's counters,
//! and [`metrics`] renders them for Prometheus. Usage is measured on request, so a node that is not
//! scraped does no work.

mod cadvisor;
pub mod cgroup;
mod cgroup_details;
mod ephemeral;
pub(super) mod ephemeral_cache;
mod history;
mod interface;
pub(super) mod kubelet;
pub(crate) mod machine;
pub(crate) mod metrics;
pub(crate) mod node_exporter;
pub(super) mod operations;
mod pressure;
mod probe_counts;
pub(crate) mod sample;
pub(super) mod sockets;
pub(super) mod volume_cache;
pub(crate) mod volumes;

use std::collections::BTreeMap;

use serde_json::{Value, json};

use self::history::{ContainerStats, SampleWithCpuRates};
use self::interface::Interface;
use self::machine::Disk;
use self::pressure::Pressures;
use super::SharedKubelet;
use super::engine::Usage;
use crate::model::new_volume::STORAGE_DISK_FIELD;
use crate::object::time;
use crate::reconcile::Object;
use crate::runtime::volumes::copies::summary;

/// The Prometheus job of the kubelet's own metrics.
pub(crate) const KUBELET_JOB: &str = "kubelet";

/// Groups containers by pod uid.
fn group_by_pod(containers: &[ContainerStats]) -> BTreeMap<&str, Vec<&ContainerStats>> {
    let mut pods = BTreeMap::<&str, Vec<&ContainerStats>>::new();
    for one in containers {
        pods.entry(one.pod.uid()).or_default().push(one);
    }
    pods
}

fn total_usage(all: &[&ContainerStats]) -> Usage {
    let mut total = Usage::default();
    for ContainerStats { usage, .. } in all {
        total.cpu_nanos += usage.cpu_nanos;
        total.memory += usage.memory;
        total.working_set += usage.working_set;
        total.rss += usage.rss;
        total.page_faults += usage.page_faults;
        total.major_page_faults += usage.major_page_faults;
        total.pids += usage.pids;
    }
    total
}

fn cpu_stats_json(usage: &Usage, rate: u64, now: &str) -> Value {
    json!({"time": now, "usageNanoCores": rate, "usageCoreNanoSeconds": usage.cpu_nanos})
}

fn memory_stats_json(usage: &Usage, limit: Option<u64>, now: &str) -> Value {
    let mut memory = json!({
        "time": now,
        "usageBytes": usage.memory,
        "workingSetBytes": usage.working_set,
        "rssBytes": usage.rss,
        "pageFaults": usage.page_faults,
        "majorPageFaults": usage.major_page_faults,
    });
    if let Some(limit) = limit {
        memory["availableBytes"] = limit.saturating_sub(usage.working_set).into();
    }
    memory
}

/// Builds network stats. The first interface is reported as upstream's default interface.
fn network_stats_json(interfaces: &[Interface], now: &str) -> Option<Value> {
    let of = |one: &Interface| {
        json!({"name": one.name, "rxBytes": one.received[0], "rxErrors": one.received[2],
            "txBytes": one.sent[0], "txErrors": one.sent[2]})
    };
    let mut network = of(interfaces.first()?);
    network["time"] = now.into();
    network["interfaces"] = interfaces.iter().map(of).collect();
    Some(network)
}

fn disk_stats_json(disk: Disk, now: &str) -> Value {
    json!({"time": now, "availableBytes": disk.available, "capacityBytes": disk.capacity,
        "usedBytes": disk.used, "inodesFree": disk.inodes_free, "inodes": disk.inodes,
        "inodesUsed": disk.inodes.saturating_sub(disk.inodes_free)})
}

/// Builds `/stats/summary`; `brief` is the `only_cpu_and_memory` parameter. In addition to upstream's
/// fields it has `window`, the averaging period in seconds, which the metrics API reports.
pub(super) async fn build_summary(kubelet: &SharedKubelet, brief: bool) -> Value {
    let rated = kubelet.stats.sample_with_rates(&kubelet.host).await;
    let now = time::seconds(rated.sample.at);
    let pods = group_by_pod(&rated.sample.containers);
    let mut entries: Vec<Value> =
        pods.values().map(|all| pod_stats_json(&rated, all, brief, &now)).collect();

    if !brief {
        let (measured, ()) = tokio::join!(
            volumes::collect_volume_stats(kubelet),
            ephemeral::refresh(kubelet, &pods)
        );
        let filesystems = ephemeral::Filesystems::read(kubelet);
        for (entry, containers) in entries.iter_mut().zip(pods.values()) {
            volumes::add_to_summary(entry, &measured);
            kubelet.ephemeral_usage.add_to_summary(entry, containers, &filesystems);
            add_pod_pressure(kubelet, entry, containers, &now);
        }
    }

    json!({"node": node_stats_json(kubelet, &rated, brief, &now), "pods": entries,
        "window": rated.window.as_secs_f64()})
}

/// Adds the pressure of a pod and of its containers, which `entry` lists in the order of `containers`.
fn add_pod_pressure(
    kubelet: &SharedKubelet,
    entry: &mut Value,
    containers: &[&ContainerStats],
    now: &str,
) {
    let of_pod = containers.first().and_then(|one| kubelet.cgroups.pod_cgroup(&one.pod));
    Pressures::of_cgroups(of_pod.as_ref()).add_to_summary(entry, now);

    let listed = entry["containers"].as_array_mut().into_iter().flatten();
    for (entry, one) in listed.zip(containers) {
        let process = kubelet.stats.processes.lock().get(&one.id).cloned();
        let cgroups = process.and_then(|process| process.groups);
        Pressures::of_cgroups(cgroups.as_ref()).add_to_summary(entry, now);
    }
}

fn pod_stats_json(
    rated: &SampleWithCpuRates,
    all: &[&ContainerStats],
    brief: bool,
    now: &str,
) -> Value {
    let rate = |one: &ContainerStats| rated.containers.get(&one.id).copied().unwrap_or(0);
    let container = |one: &&ContainerStats| {
        json!({"name": one.container, "startTime": time::seconds(one.started),
            "cpu": cpu_stats_json(&one.usage, rate(one), now),
            "memory": memory_stats_json(&one.usage, one.memory_limit, now)})
    };
    let containers: Vec<Value> = all.iter().map(container).collect();
    let total = total_usage(all);
    let rates = all.iter().map(|one| rate(one)).sum();

    // Indexing cannot panic: a pod is listed only if it has at least one sampled container.
    let of = &all[0].pod;
    let started = of.status.as_ref().and_then(|status| status.start_time.as_ref());
    let started = started.map_or(all[0].started, |at| at.0);
    let mut pod = json!({
        "podRef": {"name": of.name(), "namespace": of.namespace(), "uid": of.uid()},
        "startTime": time::seconds(started),
        "containers": containers,
        "cpu": cpu_stats_json(&total, rates, now),
        "memory": memory_stats_json(&total, None, now),
    });

    if !brief {
        pod["process_stats"] = json!({ "process_count": total.pids });
        // A hostNetwork pod has no network stats of its own.
        let on_host = of.spec.as_ref().is_some_and(|spec| spec.host_network == Some(true));
        if let Some(network) = network_stats_json(&all[0].interfaces, now).filter(|_| !on_host) {
            pod["network"] = network;
        }
    }
    pod
}

fn node_stats_json(
    kubelet: &SharedKubelet,
    rated: &SampleWithCpuRates,
    brief: bool,
    now: &str,
) -> Value {
    let usage = &rated.sample.machine;
    let total = u64::try_from(kubelet.machine.memory).ok();
    let started = jiff::Timestamp::from_second(machine::boot_seconds()).unwrap_or_default();
    let mut node = json!({
        "nodeName": kubelet.config.name,
        "startTime": time::seconds(started),
        "cpu": cpu_stats_json(usage, rated.machine, now),
        "memory": memory_stats_json(usage, total, now),
    });
    if brief {
        return node;
    }

    Pressures::of_host().add_to_summary(&mut node, now);
    if let Some(network) = network_stats_json(&machine::own_interfaces(), now) {
        node["network"] = network;
    }
    if let Some(found) = machine::disk(&kubelet.config.data_dir) {
        node["fs"] = disk_stats_json(found, now);
    }
    if let Some(found) = machine::disk(&kubelet.image_directory()) {
        node["runtime"] = json!({"imageFs": disk_stats_json(found, now), "containerFs": disk_stats_json(found, now)});
    }
    node[STORAGE_DISK_FIELD] = json!(summary::storage_disk(kubelet));
    node["rlimit"] = json!({"time": now, "maxpid": machine::pid_max(), "curproc": usage.pids});
    node
}
