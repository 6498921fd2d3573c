//! The commonly used series of node-exporter, read from `/proc`.
//!
//! A file that this kernel does not have gives no series.

mod disks;
mod network;

use crate::object::version::git_version;
use crate::stdx::metrics::process::{TICKS_PER_SECOND, boot_seconds};
use crate::stdx::metrics::{ScrapeTimeFamily, write_value};
use crate::stdx::os::optional_io::read_or_empty;

/// The columns of a CPU's line in `/proc/stat`.
const CPU_MODES: [&str; 8] =
    ["user", "nice", "system", "idle", "iowait", "irq", "softirq", "steal"];
/// Other lines of `/proc/stat`: key, name and help.
const STAT_VALUES: [(&str, &str, &str); 5] = [
    ("ctxt", "node_context_switches_total", "Number of context switches."),
    ("intr", "node_intr_total", "Number of interrupts."),
    ("processes", "node_forks_total", "Number of forks."),
    ("procs_running", "node_procs_running", "Number of runnable processes."),
    ("procs_blocked", "node_procs_blocked", "Number of processes that wait for I/O."),
];
const VMSTAT_KEYS: [&str; 7] =
    ["oom_kill", "pgfault", "pgmajfault", "pgpgin", "pgpgout", "pswpin", "pswpout"];

/// Renders the machine's metrics in the Prometheus text format. Blocks.
pub(crate) fn render() -> String {
    let mut out = String::new();
    write_cpu(&read_or_empty("/proc/stat"), &mut out);
    write_memory(&read_or_empty("/proc/meminfo"), &mut out);
    for resource in ["cpu", "io", "memory"] {
        write_pressure(resource, &read_or_empty(format!("/proc/pressure/{resource}")), &mut out);
    }
    write_kernel_values(&mut out);
    write_identity(&mut out);
    disks::write(&mut out);
    network::write(&mut out);
    out
}

/// Returns the first number on the line that begins with the word `key`.
fn value_of_key(text: &str, key: &str) -> Option<f64> {
    let rest = text.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(' '))?;
    rest.split_whitespace().next()?.parse().ok()
}

fn write_cpu(stat: &str, out: &mut String) {
    let mut family = ScrapeTimeFamily::new("node_cpu_seconds_total", "Time of each CPU by mode.");
    let cpus = stat.lines().filter_map(|line| line.strip_prefix("cpu")?.split_once(' '));
    for (cpu, columns) in cpus.filter(|(cpu, _)| !cpu.is_empty()) {
        let ticks = columns.split_whitespace().map_while(|text| text.parse::<f64>().ok());
        for (mode, ticks) in CPU_MODES.into_iter().zip(ticks) {
            family.add_sample(&[("cpu", cpu), ("mode", mode)], ticks / TICKS_PER_SECOND);
        }
    }
    family.write(out);

    for (key, name, help) in STAT_VALUES {
        if let Some(value) = value_of_key(stat, key) {
            write_value(out, name, help, value);
        }
    }
}

fn write_memory(meminfo: &str, out: &mut String) {
    for (key, rest) in meminfo.lines().filter_map(|line| line.split_once(':')) {
        let (number, suffix, factor) = match rest.strip_suffix(" kB") {
            Some(number) => (number, "_bytes", 1024.0),
            None => (rest, "", 1.0),
        };
        let Ok(value) = number.trim().parse::<f64>() else { continue };
        let name = key.trim_end_matches(')').replace(|c: char| !c.is_ascii_alphanumeric(), "_");
        let help = format!("{key} in /proc/meminfo.");
        write_value(out, &format!("node_memory_{name}{suffix}"), &help, value * factor);
    }
}

fn write_pressure(resource: &str, text: &str, out: &mut String) {
    for (key, name, tasks) in [("some", "waiting", "some tasks"), ("full", "stalled", "all tasks")]
    {
        let line = text.lines().find(|line| line.starts_with(key));
        let micros = line.and_then(|line| line.rsplit_once("total=")?.1.parse::<f64>().ok());
        // For the whole machine, "full" is not defined for the CPU.
        if let Some(micros) = micros.filter(|_| (resource, key) != ("cpu", "full")) {
            let name = format!("node_pressure_{resource}_{name}_seconds_total");
            let help = format!("Time for which {tasks} waited for {resource}.");
            write_value(out, &name, &help, micros / 1e6);
        }
    }
}

/// Numbers in short files: path, position, name and help.
const FILE_VALUES: [(&str, usize, &str, &str); 7] = [
    ("/proc/loadavg", 0, "node_load1", "Load average over 1 minute."),
    ("/proc/loadavg", 1, "node_load5", "Load average over 5 minutes."),
    ("/proc/loadavg", 2, "node_load15", "Load average over 15 minutes."),
    ("/proc/sys/fs/file-nr", 0, "node_filefd_allocated", "Number of open files."),
    ("/proc/sys/fs/file-nr", 2, "node_filefd_maximum", "Limit of open files."),
    (
        "/proc/sys/net/netfilter/nf_conntrack_count",
        0,
        "node_nf_conntrack_entries",
        "Number of tracked connections.",
    ),
    (
        "/proc/sys/net/netfilter/nf_conntrack_max",
        0,
        "node_nf_conntrack_entries_limit",
        "Limit of tracked connections.",
    ),
];

fn write_kernel_values(out: &mut String) {
    for (path, position, name, help) in FILE_VALUES {
        let text = read_or_empty(path);
        if let Some(Ok(value)) = text.split_whitespace().nth(position).map(str::parse) {
            write_value(out, name, help, value);
        }
    }

    let vmstat = read_or_empty("/proc/vmstat");
    for key in VMSTAT_KEYS {
        if let Some(value) = value_of_key(&vmstat, key) {
            ScrapeTimeFamily::untyped(
                format!("node_vmstat_{key}"),
                format!("{key} in /proc/vmstat."),
            )
            .with_sample(&[], value)
            .write(out);
        }
    }

    write_value(out, "node_boot_time_seconds", "Unix time of the boot.", boot_seconds() as f64);
    let now = jiff::Timestamp::now().as_millisecond() as f64 / 1e3;
    write_value(out, "node_time_seconds", "The machine's Unix time.", now);
}

fn write_identity(out: &mut String) {
    let uname = rustix::system::uname();
    let fields = [
        ("machine", uname.machine()),
        ("nodename", uname.nodename()),
        ("release", uname.release()),
        ("sysname", uname.sysname()),
        ("version", uname.version()),
    ];
    let labels = fields.map(|(name, value)| (name, value.to_str().unwrap_or("")));
    ScrapeTimeFamily::new("node_uname_info", "The output of uname. The value is always 1.")
        .with_sample(&labels, 1.0)
        .write(out);

    // Dashboards list the nodes by this series.
    ScrapeTimeFamily::new("node_exporter_build_info", "clusterd's version. The value is always 1.")
        .with_sample(&[("version", &git_version())], 1.0)
        .write(out);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stdx::metrics::assert_lines;

    #[test]
    fn proc_files_get_node_exporters_names_and_units() {
        let mut out = String::new();
        write_cpu("cpu  9 9 9 9 9 9 9 9\ncpu0 150 0 50 700 1 2 3 4 5 6\nintr 7 1 2\n", &mut out);
        write_memory("MemTotal:  2 kB\nActive(anon):  1 kB\nHugePages_Total:   3\n", &mut out);
        write_pressure("io", "some avg10=0.00 total=1500000\nfull avg10=0.00 total=0\n", &mut out);
        let lines = [
            r#"node_cpu_seconds_total{cpu="0",mode="user"} 1.5"#,
            r#"node_cpu_seconds_total{cpu="0",mode="idle"} 7"#,
            "node_intr_total 7",
            "node_memory_MemTotal_bytes 2048",
            "node_memory_Active_anon_bytes 1024",
            "node_memory_HugePages_Total 3",
            "node_pressure_io_waiting_seconds_total 1.5",
        ];
        assert_lines(&out, &lines);
        assert_eq!(out.matches("node_cpu_seconds_total{").count(), CPU_MODES.len());
    }
}
