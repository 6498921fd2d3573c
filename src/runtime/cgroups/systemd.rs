//! Creates, updates and stops transient systemd slices over D-Bus.
//!
//! With Docker's systemd cgroup driver, systemd owns the cgroup files and resets foreign values on each
//! reload. A connection lasts for one call, so an idle node holds none.

use std::time::Duration;

use anyhow::Context;
use serde::Serialize;
use zbus::{Connection, DynamicType, Variant};

use super::limits::{CgroupLimits, Version};
use crate::runtime::pod::resources::CPU_PERIOD;

const TIMEOUT: Duration = Duration::from_secs(15);
/// The granularity of systemd's CPU quota: 1%, in microseconds per second.
const CPU_QUOTA_STEP: u64 = 10_000;

type Properties = Vec<(&'static str, Variant<'static>)>;

/// Calls a method of systemd's manager. Returns false if systemd responds with `expected_error`.
async fn call_manager<B>(method: &str, body: &B, expected_error: &str) -> anyhow::Result<bool>
where
    B: Serialize + DynamicType + Sync,
{
    let call = async {
        let connection =
            Connection::system().await.context("cannot connect to the system D-Bus")?;
        let service = Some("org.freedesktop.systemd1");
        let path = "/org/freedesktop/systemd1";
        let interface = Some("org.freedesktop.systemd1.Manager");
        match connection.call_method(service, path, interface, method, body).await {
            Ok(_) => Ok(true),
            Err(zbus::Error::MethodError(name, ..)) if name.as_str() == expected_error => Ok(false),
            Err(error) => Err(anyhow::Error::new(error).context(format!("{method} failed"))),
        }
    };

    tokio::time::timeout(TIMEOUT, Box::pin(call)).await.context("systemd did not respond")?
}

/// Returns the unit properties for these limits. `u64::MAX` means no limit.
fn limit_properties(limits: &CgroupLimits, version: Version) -> [(&'static str, u64); 4] {
    let or_unlimited = |limit: Option<i64>| limit.map_or(u64::MAX, i64::unsigned_abs);
    let quota = or_unlimited(limits.cpu_quota)
        .checked_mul(1_000_000 / CPU_PERIOD.unsigned_abs())
        .and_then(|per_second| per_second.checked_next_multiple_of(CPU_QUOTA_STEP));

    let (cpu, weight, memory) = match version {
        Version::V1 => ("CPUShares", limits.cpu_shares(), "MemoryLimit"),
        Version::V2 => ("CPUWeight", limits.cpu_weight(), "MemoryMax"),
    };
    [
        (cpu, weight.unsigned_abs()),
        ("CPUQuotaPerSecUSec", quota.unwrap_or(u64::MAX)),
        (memory, or_unlimited(limits.memory)),
        ("TasksMax", or_unlimited(limits.pids)),
    ]
}

/// Starts a slice with these limits, or updates it if it exists.
pub(super) async fn apply_slice(
    name: &str,
    limits: &CgroupLimits,
    version: Version,
) -> anyhow::Result<()> {
    let properties = || -> Properties {
        let limits = limit_properties(limits, version).into_iter();
        limits.map(|(name, value)| (name, Variant::from(value))).collect()
    };

    let mut initial = properties();
    initial.push(("Description", Variant::from("clusterd pods")));
    initial.push(("MemoryAccounting", Variant::from(true)));
    // With default dependencies, a shutdown would stop the slice and kill its containers while Docker is
    // still giving them their grace period.
    initial.push(("DefaultDependencies", Variant::from(false)));

    let start = (name, "replace", initial, Vec::<(&str, Properties)>::new());
    if !call_manager("StartTransientUnit", &start, "org.freedesktop.systemd1.UnitExists").await? {
        call_manager("SetUnitProperties", &(name, true, properties()), "").await?;
    }
    Ok(())
}

/// Stops a slice and all units in it.
pub(super) async fn stop_slice(name: &str) -> anyhow::Result<()> {
    let missing = "org.freedesktop.systemd1.NoSuchUnit";
    call_manager("StopUnit", &(name, "replace"), missing).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cpu_quota_is_rounded_up_to_a_whole_percent() {
        let limits = CgroupLimits { cpu_quota: Some(2500), ..CgroupLimits::unlimited(1000) };
        let expected = [
            ("CPUWeight", 39),
            ("CPUQuotaPerSecUSec", 30_000),
            ("MemoryMax", u64::MAX),
            ("TasksMax", u64::MAX),
        ];
        assert_eq!(limit_properties(&limits, Version::V2), expected);
        let unlimited = limit_properties(&CgroupLimits::unlimited(0), Version::V1);
        assert_eq!(unlimited[..2], [("CPUShares", 2), ("CPUQuotaPerSecUSec", u64::MAX)]);
    }
}
