//! Keeps the kernel's connection tracking table large enough, and measures how full it is.
//!
//! Every connection of a node has an entry in the table, and the kernel drops new connections while the table
//! is full. A node raises the limit and sets the TCP timeouts as kube-proxy does, with these guarantees:
//!
//! - The limit and the hash size are never lowered. They belong to the whole machine, so a node in a
//!   container or in a test's network namespace leaves them alone.
//! - Without a flag, a timeout is replaced only while it has the kernel's default.
//! - A setting that cannot be written fails a background job, and nothing else.

use std::time::Duration;

use super::host_files::read_or_empty;
use super::options::ConntrackOptions;
use super::podnet::repairs::{Repairs, Restored};
use crate::stdx::os::sysctl::{SysctlError, Sysctls};
use crate::stdx::tasks::background_job::{BackgroundJob, JobKind};
use crate::stdx::tasks::blocking::spawn_blocking;
use crate::stdx::tasks::{RESTART, Tasks};

const COUNT: &str = "net.netfilter.nf_conntrack_count";
const LIMIT: &str = "net.netfilter.nf_conntrack_max";
/// The sysctl for the size of the hash table. The module parameter `hashsize` is the same setting, but a
/// container can write that one too.
const HASH_SIZE: &str = "net.netfilter.nf_conntrack_buckets";

const ENTRIES_PER_CORE: u32 = 32_768;
const ENTRIES_MIN: u32 = 131_072;
/// The most entries that the number of cores can call for, so that a large host does not spend gigabytes on
/// them.
const ENTRIES_BY_CORES_MAX: u64 = 1_048_576;
const ENTRIES_PER_BUCKET: u64 = 4;

/// From this usage, the table counts as nearly full. The alert `NodeHighNumberConntrackEntriesUsed` has the
/// same threshold.
const NEARLY_FULL_PERCENT: u64 = 75;
/// From this usage, the table counts as full. The count of a table that refuses connections wavers just below
/// its limit.
const FULL_PERCENT: u64 = 95;

/// How often the sysctls are checked. The kernel announces no change of them.
const CHECK_INTERVAL: Duration = Duration::from_secs(15);

/// The time for which the kernel remembers an idle TCP connection in one state, in seconds.
struct Timeout {
    sysctl: &'static str,
    of_kernel: u64,
    of_kube_proxy: u64,
}

/// The timeout of established connections. With the kernel's five days, the entries of vanished peers pile
/// up.
const ESTABLISHED: Timeout = Timeout {
    sysctl: "net.netfilter.nf_conntrack_tcp_timeout_established",
    of_kernel: 432_000,
    of_kube_proxy: 86_400,
};
/// The timeout of half-closed connections. With the kernel's minute, a slow answer loses its address
/// translation.
const CLOSE_WAIT: Timeout = Timeout {
    sysctl: "net.netfilter.nf_conntrack_tcp_timeout_close_wait",
    of_kernel: 60,
    of_kube_proxy: 3600,
};

/// How full the table is.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Usage {
    pub(crate) entries: u64,
    pub(crate) limit: u64,
}

impl Usage {
    /// Reads how full the table is. Returns `None` if the kernel tracks no connections, or has no limit.
    pub(crate) fn read(sysctls: Sysctls<'_>) -> Result<Option<Self>, SysctlError> {
        let Some(entries) = sysctls.get(COUNT)? else { return Ok(None) };
        let limit = sysctls.get(LIMIT)?.filter(|limit| *limit > 0);
        Ok(limit.map(|limit| Self { entries, limit }))
    }

    pub(crate) fn is_nearly_full(self) -> bool {
        self.entries * 100 > self.limit * NEARLY_FULL_PERCENT
    }

    pub(super) fn is_full(self) -> bool {
        self.entries * 100 > self.limit * FULL_PERCENT
    }
}

/// Returns the least limit that a node keeps on this host, or `None` if it leaves the limit alone.
pub(crate) fn least_limit(options: ConntrackOptions) -> Option<u64> {
    least_limit_with_cores(options, count_cores())
}

fn least_limit_with_cores(options: ConntrackOptions, cores: u64) -> Option<u64> {
    let per_core = u64::from(options.conntrack_max_per_core.unwrap_or(ENTRIES_PER_CORE));
    let minimum = u64::from(options.conntrack_min.unwrap_or(ENTRIES_MIN));

    (per_core > 0).then(|| (per_core * cores).min(ENTRIES_BY_CORES_MAX).max(minimum))
}

/// Counts all cores of the host, including those on which this process may not run.
fn count_cores() -> u64 {
    let statistics = read_or_empty("/proc/stat");
    let cores = statistics.lines().filter(|line| line.starts_with("cpu"));

    // The first line is the sum of all cores.
    cores.skip(1).count() as u64
}

/// Starts the task that applies the settings now, and again whenever another program has undone them.
pub(super) fn start(options: ConntrackOptions, repairs: Repairs, tasks: &Tasks) {
    tasks.spawn_loop("conntrack settings", RESTART, move || maintain(options, repairs.clone()));
}

async fn maintain(options: ConntrackOptions, repairs: Repairs) -> anyhow::Result<()> {
    let job = BackgroundJob::new(JobKind::CONNTRACK);
    let limit = spawn_blocking(move || least_limit(options)).await?;
    let mut was_applied = false;

    loop {
        match spawn_blocking(move || apply(Sysctls::of_host(), options, limit)).await? {
            Ok(changed) => {
                if was_applied {
                    repairs.report(&changed);
                }
                was_applied = true;
                job.succeeded();
            }
            Err(error) => {
                let message = format!(
                    "{:#}; make /proc/sys writable for clusterd, or keep the host's values by \
                     setting conntrack-max-per-core and both conntrack-tcp-timeout keys to 0",
                    anyhow::Error::new(error)
                );
                if !job.is_failing() {
                    tracing::warn!("{message}");
                }
                job.failed(message);
            }
        }

        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

/// Applies the settings, and returns the sysctls that were changed. A sysctl that cannot be written does not
/// hold up the others.
fn apply(
    sysctls: Sysctls<'_>,
    options: ConntrackOptions,
    limit: Option<u64>,
) -> Result<Restored, SysctlError> {
    let mut results = vec![
        ESTABLISHED.apply(sysctls, options.conntrack_tcp_timeout_established),
        CLOSE_WAIT.apply(sysctls, options.conntrack_tcp_timeout_close_wait),
    ];
    if let Some(limit) = limit {
        results.push(raise(sysctls, LIMIT, limit));
        results.push(raise(sysctls, HASH_SIZE, limit / ENTRIES_PER_BUCKET));
    }

    results.into_iter().filter_map(Result::transpose).collect()
}

/// The name of a sysctl that had to be changed, or `None` if it was in order.
type Change = Result<Option<&'static str>, SysctlError>;

fn raise(sysctls: Sysctls<'_>, name: &'static str, minimum: u64) -> Change {
    // The limit 0 means that there is none, so any other would be lower.
    if sysctls.get(name)? == Some(0) {
        return Ok(None);
    }
    Ok(sysctls.raise_machine_wide(name, minimum)?.then_some(name))
}

impl Timeout {
    /// Sets the timeout to the flag's value. Without a flag, it replaces the kernel's default by
    /// kube-proxy's. Each network namespace has its own timeouts, so a node in a container sets them too.
    fn apply(&self, sysctls: Sysctls<'_>, flag: Option<Duration>) -> Change {
        let Some(current) = sysctls.get(self.sysctl)? else { return Ok(None) };
        let wanted = match flag.map(|timeout| timeout.as_secs()) {
            None if current == self.of_kernel => self.of_kube_proxy,
            None | Some(0) => current,
            Some(seconds) => seconds,
        };
        if wanted == current {
            return Ok(None);
        }

        sysctls.set(self.sysctl, wanted)?;
        Ok(Some(self.sysctl))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stdx::os::sysctl::FakeSysctls;

    /// The settings of a host with 1 GB of memory after its boot.
    const SMALL_HOST: [(&str, u64); 4] =
        [(LIMIT, 7680), (HASH_SIZE, 7680), (ESTABLISHED.sysctl, 432_000), (CLOSE_WAIT.sysctl, 60)];

    /// Applies the options to a host with two cores, and returns its settings in the order of `SMALL_HOST`.
    fn settings_after(host: &FakeSysctls, options: ConntrackOptions) -> [u64; 4] {
        apply(host.sysctls(), options, least_limit_with_cores(options, 2)).unwrap();
        SMALL_HOST.map(|(name, _)| host.value(name))
    }

    #[test]
    fn the_limit_follows_the_cores_within_kube_proxys_bounds() {
        let defaults = ConntrackOptions::default();
        for (cores, limit) in [(1, 131_072), (4, 131_072), (8, 262_144), (256, 1_048_576)] {
            assert_eq!(least_limit_with_cores(defaults, cores), Some(limit), "{cores}");
        }

        let larger = ConntrackOptions { conntrack_min: Some(2_000_000), ..defaults };
        assert_eq!(least_limit_with_cores(larger, 256), Some(2_000_000));
        assert!(count_cores() >= 1);
    }

    #[test]
    fn a_small_host_gets_kube_proxys_settings_and_gets_them_back() {
        let host = FakeSysctls::of_machine(&SMALL_HOST);
        let defaults = ConntrackOptions::default();
        assert_eq!(settings_after(&host, defaults), [131_072, 32_768, 86_400, 3600]);

        host.sysctls().set(LIMIT, 1000).unwrap();
        assert_eq!(
            apply(host.sysctls(), defaults, Some(131_072)).unwrap(),
            Restored::from([LIMIT])
        );
        assert_eq!(host.value(LIMIT), 131_072);
        assert!(apply(host.sysctls(), defaults, Some(131_072)).unwrap().is_empty());
    }

    #[test]
    fn a_higher_limit_and_an_operators_timeouts_stay() {
        for own in [[500_000, 65_536, 600, 10], [0, 65_536, 864_000, 7200]] {
            let host = FakeSysctls::of_machine(&SMALL_HOST);
            for ((name, _), value) in SMALL_HOST.into_iter().zip(own) {
                host.sysctls().set(name, value).unwrap();
            }

            assert_eq!(settings_after(&host, ConntrackOptions::default()), own);
        }
    }

    #[test]
    fn a_flag_sets_its_value_and_zero_sets_nothing() {
        let host = FakeSysctls::of_machine(&SMALL_HOST);
        host.sysctls().set(CLOSE_WAIT.sysctl, 10).unwrap();
        let options = ConntrackOptions {
            conntrack_max_per_core: Some(0),
            conntrack_min: Some(500_000),
            conntrack_tcp_timeout_established: Some(Duration::ZERO),
            conntrack_tcp_timeout_close_wait: Some(Duration::from_secs(300)),
        };

        assert_eq!(settings_after(&host, options), [7680, 7680, 432_000, 300]);
    }

    #[test]
    fn a_guest_sets_only_its_own_timeouts() {
        let guest = FakeSysctls::of_guest(&SMALL_HOST);
        assert_eq!(settings_after(&guest, ConntrackOptions::default()), [7680, 7680, 86_400, 3600]);
    }

    #[test]
    fn a_read_only_limit_is_an_error_that_holds_up_nothing_else() {
        let host = FakeSysctls::of_machine(&SMALL_HOST);
        host.make_read_only(LIMIT);

        let error = apply(host.sysctls(), ConntrackOptions::default(), Some(131_072)).unwrap_err();
        assert!(error.to_string().ends_with(LIMIT), "{error}");
        assert_eq!([HASH_SIZE, CLOSE_WAIT.sysctl].map(|name| host.value(name)), [32_768, 3600]);
    }

    #[test]
    fn a_table_without_a_limit_never_fills() {
        let usage = |entries, limit| {
            let host = FakeSysctls::of_guest(&[(COUNT, entries), (LIMIT, limit)]);
            Usage::read(host.sysctls()).unwrap()
        };

        assert!(usage(1000, 0).is_none());
        assert!(!usage(900, 1000).unwrap().is_full() && usage(990, 1000).unwrap().is_full());
    }
}
