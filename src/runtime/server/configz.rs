//! Serves `/configz`: the node's settings as the fields of a KubeletConfiguration.
//!
//! A field is listed only if it has a counterpart here.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use crate::object::quantity::Quantity;
use crate::runtime::Kubelet;
use crate::runtime::options::fixed_settings;
use crate::stdx::encoding::duration;

pub(super) fn describe(kubelet: &Kubelet) -> Value {
    let options = &kubelet.options;
    let images = &options.images;
    let restart_period = duration::format(options.max_container_restart_period);
    let transition_period = duration::format(options.eviction.eviction_pressure_transition_period);
    let cluster_dns = kubelet.config.cluster_dns.map(|addresses| addresses.to_string());

    let mut settings = fixed_settings();
    for (field, value) in [
        ("allowedUnsafeSysctls", json!(options.allowed_unsafe_sysctls)),
        ("cgroupDriver", json!(kubelet.engine_features.lock().cgroup_driver)),
        ("clusterDNS", cluster_dns.iter().flat_map(|list| list.split(',')).collect()),
        ("clusterDomain", json!(kubelet.config.cluster_domain)),
        ("crashLoopBackOff", json!({"maxContainerRestartPeriod": restart_period})),
        ("evictionHard", json!(options.eviction.describe_hard_thresholds())),
        ("evictionPressureTransitionPeriod", json!(transition_period)),
        ("imageGCHighThresholdPercent", json!(images.image_gc_high_threshold)),
        ("imageGCLowThresholdPercent", json!(images.image_gc_low_threshold)),
        ("imageMaximumGCAge", json!(duration::format(images.image_maximum_gc_age))),
        ("imageMinimumGCAge", json!(duration::format(images.image_minimum_gc_age))),
        ("kubeReserved", json!(describe_reservation(&options.cgroups.kube_reserved))),
        ("maxPods", json!(options.max_pods)),
        ("podPidsLimit", json!(options.cgroups.pod_max_pids.unwrap_or(-1))),
        ("port", json!(kubelet.config.port)),
        ("systemReserved", json!(describe_reservation(&options.cgroups.system_reserved))),
        ("volumePluginDir", json!(options.volume_plugin_dir.to_string_lossy())),
    ] {
        settings[field] = value;
    }
    json!({"kubeletconfig": settings})
}

fn describe_reservation(amounts: &[(String, i64)]) -> BTreeMap<&str, String> {
    let mut described = BTreeMap::new();
    for (name, amount) in amounts {
        let quantity = match name.as_str() {
            "cpu" => Quantity::from_millis(*amount),
            "pid" => Quantity::from_units(*amount),
            _ => Quantity::from_bytes(*amount),
        };
        described.insert(name.as_str(), quantity.to_string());
    }
    described
}
