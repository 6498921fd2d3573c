//! Adds a container's [`Tuning`] to its configuration for Docker.

use bollard::models::{HostConfig, HostConfigCgroupnsModeEnum, ResourcesUlimits};

use crate::object::container_settings::{CgroupNamespace, UNLIMITED};
use crate::runtime::engine::Tuning;

pub(super) fn tuned(mut config: HostConfig, tuning: &Tuning) -> HostConfig {
    for (name, limit) in &tuning.ulimits {
        let ulimits = config.ulimits.get_or_insert_default();
        ulimits.retain(|default| default.name.as_ref() != Some(name));
        ulimits.push(ResourcesUlimits {
            name: Some(name.clone()),
            soft: Some(limit.soft),
            hard: Some(limit.hard),
        });
    }

    // Docker refuses a limit on swap without a lower one on memory.
    if let (Some(total), Some(memory)) = (tuning.memory_and_swap, config.memory)
        && (total == UNLIMITED || total > memory)
    {
        config.memory_swap = Some(total);
    }
    config.cpuset_cpus.clone_from(&tuning.cpuset);

    if !tuning.device_cgroup_rules.is_empty() {
        config.device_cgroup_rules = Some(tuning.device_cgroup_rules.clone());
    }
    if let Some(namespace) = tuning.cgroup_namespace {
        config.cgroupns_mode = Some(match namespace {
            CgroupNamespace::Host => HostConfigCgroupnsModeEnum::HOST,
            CgroupNamespace::Private => HostConfigCgroupnsModeEnum::PRIVATE,
        });
    }
    if tuning.has_host_uts {
        config.uts_mode = Some("host".to_owned());
    }
    config
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::object::container_settings::Ulimit;

    #[test]
    fn each_option_replaces_its_default() {
        let defaults = json!({"Memory": 100, "MemorySwap": 100, "CgroupnsMode": "host",
            "Ulimits": [{"Name": "nofile", "Soft": 9, "Hard": 9}]});
        let tuning = Tuning {
            ulimits: [("nofile".to_owned(), Ulimit { soft: 1, hard: 2 })].into(),
            cpuset: Some("0-1".to_owned()),
            memory_and_swap: Some(300),
            device_cgroup_rules: vec!["c 1:3 r".to_owned()],
            cgroup_namespace: Some(CgroupNamespace::Private),
            has_host_uts: true,
        };
        let apply =
            |tuning| json!(tuned(serde_json::from_value(defaults.clone()).unwrap(), tuning));

        let expected = json!({"Memory": 100, "MemorySwap": 300, "CgroupnsMode": "private",
            "Ulimits": [{"Name": "nofile", "Soft": 1, "Hard": 2}], "CpusetCpus": "0-1",
            "DeviceCgroupRules": ["c 1:3 r"], "UTSMode": "host"});
        assert_eq!(apply(&tuning), expected);
        assert_eq!(apply(&Tuning::default()), defaults);
        assert_eq!(tuned(HostConfig::default(), &tuning).memory_swap, None);
    }
}
