//! The limits of the pod, QoS and root cgroups, and the cgroup files that hold them.

use serde::{Deserialize, Serialize};

use crate::model::predicates::{Amounts, pod_limits, pod_requests};
use crate::object::container_settings::ContainerSettings;
use crate::runtime::Machine;
use crate::runtime::pod::model::{ContainerKind, PodModel};
use crate::runtime::pod::resources::{
    CPU_PERIOD, CPU_SHARES_MIN, ContainerResources, ENGINE_MEMORY_MIN, millicores_to_cpu_quota,
    millicores_to_cpu_shares,
};

/// The kernel's highest PID limit.
pub(in crate::runtime) const PIDS_MAX: i64 = 4 * 1024 * 1024;

/// The version of the host's cgroup file system.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Version {
    V1,
    V2,
}

/// The settings of one cgroup. `None` means no limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct CgroupLimits {
    /// The CPU request in millicores, which determines the CPU weight.
    pub cpu_request: i64,
    /// The least CPU weight, as a multiple of the weight of a pod without a request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub least_cpu_weight: Option<i64>,
    /// Microseconds of CPU time in each period.
    pub cpu_quota: Option<i64>,
    /// The memory limit in bytes.
    pub memory: Option<i64>,
    /// The PID limit: the maximum number of processes and threads.
    pub pids: Option<i64>,
}

impl CgroupLimits {
    pub(super) fn unlimited(cpu_request: i64) -> Self {
        Self { cpu_request, least_cpu_weight: None, cpu_quota: None, memory: None, pids: None }
    }

    /// Returns the limits of all pods together: the machine's capacity minus the reservations.
    pub(super) fn for_root(machine: &Machine, pids: i64, reserved: &Amounts) -> Self {
        let amount = |name: &str| reserved.get(name).copied().unwrap_or(0);
        Self {
            memory: Some(machine.memory - amount("memory")),
            pids: reserved.get("pid").map(|reserved| pids - reserved),
            ..Self::unlimited(machine.cpus * 1000 - amount("cpu"))
        }
    }

    /// Returns a pod's limits. As upstream, a resource is limited only if the pod or all of its containers
    /// limit it.
    pub(in crate::runtime) fn for_pod(model: &PodModel, pod_max_pids: Option<i64>) -> Self {
        let units = model.units.iter().filter(|unit| unit.kind != ContainerKind::Ephemeral);
        let containers: Vec<_> = units.map(|unit| ContainerResources::new(model, unit)).collect();
        let limits = pod_limits(&model.pod);
        let limit = |name: &str, own: fn(&ContainerResources) -> i64| {
            limits.get(name).copied().filter(|_| containers.iter().all(|one| own(one) > 0))
        };

        // A very small pod memory limit leaves the OCI runtime too little memory to start a container.
        let is_small = containers.iter().any(|one| one.memory_limit <= ENGINE_MEMORY_MIN);
        let headroom = if is_small { ENGINE_MEMORY_MIN } else { 0 };

        Self {
            cpu_request: pod_requests(&model.pod).get("cpu").copied().unwrap_or(0),
            least_cpu_weight: ContainerSettings::of(&model.pod).cpu_weight.map(i64::from),
            cpu_quota: limit("cpu", |one| one.cpu_limit).map(millicores_to_cpu_quota),
            memory: limit("memory", |one| one.memory_limit).map(|sum| sum.saturating_add(headroom)),
            pids: pod_max_pids.filter(|limit| *limit > 0),
        }
    }

    /// Merges two sets of cgroup limits, taking the higher value for each resource.
    pub(crate) fn max(self, other: Self) -> Self {
        let max = |one: Option<i64>, other: Option<i64>| Some(one?.max(other?));
        Self {
            cpu_request: self.cpu_request.max(other.cpu_request),
            least_cpu_weight: other.least_cpu_weight,
            cpu_quota: max(self.cpu_quota, other.cpu_quota),
            memory: max(self.memory, other.memory),
            pids: other.pids,
        }
    }

    pub(super) fn cpu_shares(&self) -> i64 {
        let least = self.least_cpu_weight.unwrap_or(1) * CPU_SHARES_MIN;
        millicores_to_cpu_shares(self.cpu_request).max(least)
    }

    /// Maps the CPU shares (2 to 262144) linearly to a cgroup v2 weight (1 to 10000), as upstream.
    pub(super) fn cpu_weight(&self) -> i64 {
        let of_request = 1 + (millicores_to_cpu_shares(self.cpu_request) - 2) * 9999 / 262_142;
        of_request.max(self.least_cpu_weight.unwrap_or(1))
    }

    /// Returns the cgroup files to write, with their content.
    pub(super) fn files(&self, version: Version) -> [(&'static str, String); 4] {
        let or = |limit: Option<i64>, unlimited: &str| {
            limit.map_or_else(|| unlimited.to_owned(), |limit| limit.to_string())
        };
        match version {
            Version::V1 => [
                ("cpu.shares", self.cpu_shares().to_string()),
                ("cpu.cfs_quota_us", or(self.cpu_quota, "-1")),
                ("memory.limit_in_bytes", or(self.memory, "-1")),
                ("pids.max", or(self.pids, "max")),
            ],
            Version::V2 => [
                ("cpu.weight", self.cpu_weight().to_string()),
                ("cpu.max", format!("{} {CPU_PERIOD}", or(self.cpu_quota, "max"))),
                ("memory.max", or(self.memory, "max")),
                ("pids.max", or(self.pids, "max")),
            ],
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::runtime::pod::model::tests::pod_model_from_spec;

    fn file_values(spec: &Value, version: Version) -> [String; 4] {
        let limits = CgroupLimits::for_pod(&pod_model_from_spec(spec.clone()), Some(100));
        limits.files(version).map(|(_, value)| value)
    }

    #[test]
    fn a_pod_is_limited_only_if_it_or_all_its_containers_are() {
        let resources =
            json!({"requests": {"cpu": "400m"}, "limits": {"cpu": "1", "memory": "32Mi"}});
        let mut spec = json!({"overhead": {"memory": "1Mi"}, "containers": [
            {"name": "a", "resources": resources}, {"name": "b", "resources": resources}]});
        assert_eq!(file_values(&spec, Version::V1), ["819", "200000", "68157440", "100"]);
        assert_eq!(file_values(&spec, Version::V2), ["32", "200000 100000", "68157440", "100"]);
        spec["initContainers"] = json!([{"name": "unlimited"}]);
        assert_eq!(file_values(&spec, Version::V1), ["819", "-1", "-1", "100"]);
        spec["resources"] = json!({"requests": {"cpu": "1"}, "limits": {"memory": "99Mi"}});
        assert_eq!(file_values(&spec, Version::V2), ["39", "max 100000", "104857600", "100"]);
        let best_effort = json!({"containers": [{"name": "a"}]});
        assert_eq!(file_values(&best_effort, Version::V1), ["2", "-1", "-1", "100"]);
    }

    #[test]
    fn the_root_gets_the_capacity_minus_the_reservations() {
        let machine = Machine { cpus: 4, memory: 8 << 30, ..Machine::default() };
        let reserved = [("cpu", 500), ("memory", 1 << 30), ("pid", 768)];
        let reserved = reserved.map(|(name, amount)| (name.to_owned(), amount)).into();
        let root = CgroupLimits::for_root(&machine, 32768, &reserved);
        assert_eq!((root.cpu_shares(), root.memory, root.pids), (3584, Some(7 << 30), Some(32000)));
    }
}
