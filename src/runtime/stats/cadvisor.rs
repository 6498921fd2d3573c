//! `/metrics/cadvisor`: the commonly used series of cAdvisor.
//!
//! Only containers have series. cAdvisor also reports each pod's cgroup and sandbox, which every query
//! then has to filter out.

use std::collections::HashMap;

use super::cgroup_details::{DetailCgroups, Details, DeviceIo};
use super::history::{ContainerStats, Sample};
use super::interface::Interface;
use super::metrics::{NANOS_PER_SECOND, container_labels, pod_labels};
use super::{group_by_pod, machine};
use crate::runtime::Machine;
use crate::runtime::images::embedded::PAUSE_IMAGE;
use crate::stdx::metrics::ScrapeTimeFamily;

/// A container metric: name suffix, help and value.
type ContainerMetric = (&'static str, &'static str, fn(&ContainerStats, &Details) -> Option<f64>);

const CONTAINER_METRICS: &[ContainerMetric] = &[
    ("cpu_usage_seconds_total", "Cumulative cpu time consumed", |one, _| {
        Some(one.usage.cpu_nanos as f64 / NANOS_PER_SECOND)
    }),
    ("cpu_cfs_periods_total", "Number of elapsed periods of the CPU limit", |_, details| {
        Some(details.throttling?.periods as f64)
    }),
    ("cpu_cfs_throttled_periods_total", "Number of throttled periods", |_, details| {
        Some(details.throttling?.throttled_periods as f64)
    }),
    ("cpu_cfs_throttled_seconds_total", "Time for which it was throttled", |_, details| {
        Some(details.throttling?.throttled_seconds)
    }),
    ("spec_cpu_quota", "CPU time per period in microseconds", |_, details| {
        Some(details.throttling?.quota_micros as f64)
    }),
    ("spec_cpu_period", "Period of the CPU limit in microseconds", |_, details| {
        Some(details.throttling?.period_micros as f64)
    }),
    ("memory_usage_bytes", "Current memory usage in bytes", |one, _| Some(one.usage.memory as f64)),
    ("memory_working_set_bytes", "Current working set in bytes", |one, _| {
        Some(one.usage.working_set as f64)
    }),
    ("memory_rss", "Size of RSS in bytes", |one, _| Some(one.usage.rss as f64)),
    ("memory_cache", "Page cache in bytes", |_, details| Some(details.cache? as f64)),
    ("memory_swap", "Swap usage in bytes", |_, details| Some(details.swap? as f64)),
    ("oom_events_total", "Number of processes killed for lack of memory", |_, details| {
        Some(details.oom_kills? as f64)
    }),
    (
        "pressure_cpu_waiting_seconds_total",
        "Time in which some tasks waited for the CPU",
        |_, details| Some(details.pressures.cpu?.some.seconds()),
    ),
    (
        "pressure_cpu_stalled_seconds_total",
        "Time in which all tasks waited for the CPU",
        |_, details| Some(details.pressures.cpu?.full.seconds()),
    ),
    (
        "pressure_memory_waiting_seconds_total",
        "Time in which some tasks waited for memory",
        |_, details| Some(details.pressures.memory?.some.seconds()),
    ),
    (
        "pressure_memory_stalled_seconds_total",
        "Time in which all tasks waited for memory",
        |_, details| Some(details.pressures.memory?.full.seconds()),
    ),
    (
        "pressure_io_waiting_seconds_total",
        "Time in which some tasks waited for I/O",
        |_, details| Some(details.pressures.io?.some.seconds()),
    ),
    (
        "pressure_io_stalled_seconds_total",
        "Time in which all tasks waited for I/O",
        |_, details| Some(details.pressures.io?.full.seconds()),
    ),
    ("processes", "Number of processes in the container", |one, _| Some(one.usage.pids as f64)),
    ("spec_memory_limit_bytes", "Memory limit, 0 for none", |one, _| {
        Some(one.memory_limit.unwrap_or(0) as f64)
    }),
    ("start_time_seconds", "Start time since unix epoch", |one, _| {
        Some(one.started.as_nanosecond() as f64 / NANOS_PER_SECOND)
    }),
];

/// A counter of a device or an interface: name suffix, what it counts and value.
type DeviceMetric<T> = (&'static str, &'static str, fn(&T) -> u64);

const DISK_METRICS: [DeviceMetric<DeviceIo>; 4] = [
    ("reads_total", "reads completed", |io| io.reads),
    ("writes_total", "writes completed", |io| io.writes),
    ("reads_bytes_total", "bytes read", |io| io.read_bytes),
    ("writes_bytes_total", "bytes written", |io| io.written_bytes),
];

const NETWORK_METRICS: [DeviceMetric<Interface>; 8] = [
    ("receive_bytes_total", "bytes received", |one| one.received[0]),
    ("receive_packets_total", "packets received", |one| one.received[1]),
    ("receive_errors_total", "errors while receiving", |one| one.received[2]),
    ("receive_packets_dropped_total", "packets dropped while receiving", |one| one.received[3]),
    ("transmit_bytes_total", "bytes transmitted", |one| one.sent[0]),
    ("transmit_packets_total", "packets transmitted", |one| one.sent[1]),
    ("transmit_errors_total", "errors while transmitting", |one| one.sent[2]),
    ("transmit_packets_dropped_total", "packets dropped while transmitting", |one| one.sent[3]),
];

/// Reads the remaining counters from `cgroups`, which are by container id, and renders the page. Blocks.
pub(super) fn render(
    sample: &Sample,
    cgroups: &HashMap<String, DetailCgroups>,
    machine: &Machine,
) -> String {
    let mut families = container_families(sample, cgroups);
    families.extend(network_families(sample));
    for (name, help, value) in [
        ("machine_cpu_cores", "Number of logical CPU cores.", machine.cpus),
        ("machine_memory_bytes", "Amount of memory installed on the machine.", machine.memory),
    ] {
        families.push(ScrapeTimeFamily::new(name, help).with_sample(&[], value as f64));
    }

    let mut out = String::new();
    for family in families {
        family.write_with_timestamp(&mut out, sample.at.as_millisecond());
    }
    out
}

fn container_families(
    sample: &Sample,
    cgroups: &HashMap<String, DetailCgroups>,
) -> Vec<ScrapeTimeFamily> {
    let new_family = |(name, help, _): &ContainerMetric| {
        ScrapeTimeFamily::new(format!("container_{name}"), *help)
    };
    let mut families: Vec<_> = CONTAINER_METRICS.iter().map(new_family).collect();
    let mut disks = DISK_METRICS.map(|(name, counted, _)| counter_family("fs", name, counted));
    let mut last_seen = ScrapeTimeFamily::new("container_last_seen", "Unix time of this sample");
    let devices = machine::block_devices();

    for one in &sample.containers {
        let details = cgroups.get(&one.id).map(DetailCgroups::read).unwrap_or_default();
        let [container, namespace, pod] = container_labels(one);
        let id = format!("/{}", one.id);
        let labels =
            [container, namespace, pod, ("id", &id), ("image", &one.image), ("name", &one.id)];

        for (family, (_, _, value)) in families.iter_mut().zip(CONTAINER_METRICS) {
            if let Some(value) = value(one, &details) {
                family.add_sample(&labels, value);
            }
        }
        last_seen.add_sample(&labels, sample.at.as_second() as f64);

        for (number, io) in &details.io {
            let Some(device) = devices.iter().find(|it| it.number == *number) else { continue };
            let path = format!("/dev/{}", device.name);
            for (family, (_, _, value)) in disks.iter_mut().zip(DISK_METRICS) {
                family.add_extended_sample(&labels, &[("device", &path)], value(io) as f64);
            }
        }
    }

    families.extend(disks.into_iter().chain([last_seen]));
    families
}

fn counter_family(group: &str, name: &str, counted: &str) -> ScrapeTimeFamily {
    ScrapeTimeFamily::new(
        format!("container_{group}_{name}"),
        format!("Cumulative count of {counted}"),
    )
}

fn network_families(sample: &Sample) -> [ScrapeTimeFamily; NETWORK_METRICS.len()] {
    let pods = group_by_pod(&sample.containers);
    NETWORK_METRICS.map(|(name, counted, value)| {
        let mut family = counter_family("network", name, counted);
        for all in pods.values() {
            let [namespace, pod] = pod_labels(all[0]);
            // A hostNetwork pod sees the host's end of every other pod's interface.
            for interface in all[0].interfaces.iter().filter(|one| !one.leads_to_container()) {
                // cAdvisor reports the network for the sandbox, and many queries select `image!=""`.
                let image = ("image", PAUSE_IMAGE);
                let labels = [image, ("interface", interface.name.as_str()), namespace, pod];
                family.add_sample(&labels, value(interface) as f64);
            }
        }
        family
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::stats::pressure::tests::cgroup_under_pressure;

    #[test]
    fn containers_have_the_pressure_series_that_their_cgroup_measures() {
        let container = ContainerStats {
            pod: Default::default(),
            container: "main".to_owned(),
            id: "c1".to_owned(),
            image: String::new(),
            started: Default::default(),
            memory_limit: None,
            usage: Default::default(),
            interfaces: Vec::new(),
        };
        let sample = Sample {
            at: Default::default(),
            moment: Default::default(),
            machine: Default::default(),
            containers: vec![container],
        };
        let dir = cgroup_under_pressure();
        let cgroups = HashMap::from([("c1".to_owned(), DetailCgroups::V2(dir.path().to_owned()))]);
        let page = render(&sample, &cgroups, &Machine::default());

        for (name, expected) in [
            ("cpu_waiting", Some("2.5")),
            ("io_waiting", Some("2.5")),
            ("io_stalled", Some("0.5")),
            ("memory_waiting", None),
        ] {
            let series = format!("container_pressure_{name}_seconds_total{{");
            let line = page.lines().find(|line| line.starts_with(&series));
            assert_eq!(line.and_then(|line| line.split(' ').nth(1)), expected, "{page}");
        }
    }
}
