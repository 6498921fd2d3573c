//! Prometheus' standard metrics of a process, read from `/proc`.

use super::write_value;

/// Clock ticks per second in `/proc`.
pub(crate) const TICKS_PER_SECOND: f64 = 100.0;

/// A metric that cannot be read is left out, so that the others are still served.
fn read_or_empty(path: &str) -> String {
    std::fs::read_to_string(path).unwrap_or_else(|error| {
        tracing::debug!(path, %error, "failed to read process metrics");
        String::new()
    })
}

/// Returns the boot time in seconds since the Unix epoch.
pub(crate) fn boot_seconds() -> i64 {
    let stat = read_or_empty("/proc/stat");
    let line = stat.lines().find_map(|line| line.strip_prefix("btime "));
    line.and_then(|text| text.parse().ok()).unwrap_or(0)
}

/// Appends the `process_*` metrics.
pub(crate) fn write(out: &mut String) {
    let stat = read_or_empty("/proc/self/stat");
    let status = read_or_empty("/proc/self/status");

    // Fields of `/proc/PID/stat` are numbered as in proc(5). Field 2 is the command, which may contain
    // spaces.
    let field = |number: usize| -> Option<f64> {
        stat.rsplit_once(')')?.1.split_whitespace().nth(number - 3)?.parse().ok()
    };
    let cpu = field(14).zip(field(15)).map(|(user, system)| (user + system) / TICKS_PER_SECOND);
    let start = field(22).map(|ticks| boot_seconds() as f64 + ticks / TICKS_PER_SECOND);

    let resident = status.lines().find_map(|line| {
        let kib: f64 = line.strip_prefix("VmRSS:")?.split_whitespace().next()?.parse().ok()?;
        Some(kib * 1024.0)
    });
    let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;

    for (name, help, value) in [
        ("process_cpu_seconds_total", "User and system CPU time in seconds.", cpu),
        ("process_start_time_seconds", "Start time in seconds since the Unix epoch.", start),
        ("process_resident_memory_bytes", "Resident memory in bytes.", resident),
        ("process_virtual_memory_bytes", "Virtual memory in bytes.", field(23)),
        ("process_threads", "Number of threads.", field(20)),
        ("process_open_fds", "Number of open file descriptors.", count_open_files()),
        ("process_max_fds", "Limit of open file descriptors.", limit.map(|limit| limit as f64)),
    ] {
        if let Some(value) = value {
            write_value(out, name, help, value);
        }
    }
}

fn count_open_files() -> Option<f64> {
    const DIRECTORY: &str = "/proc/self/fd";
    // Since Linux 6.2 the directory's size is the count. Listing it is slow with many connections.
    match std::fs::metadata(DIRECTORY).ok()?.len() {
        0 => Some(std::fs::read_dir(DIRECTORY).ok()?.count() as f64),
        count => Some(count as f64),
    }
}
