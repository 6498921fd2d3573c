//! The values that plug-ins can ask for with `capabilities`.

use std::ops::RangeInclusive;

use k8s_openapi::api::core::v1::Pod;
use serde_json::json;

use super::conflist::ConfList;
use crate::interfaces::node::PortMapping;
use crate::object::Value;
use crate::object::quantity::Quantity;
use crate::object::well_known::annotation::{EGRESS_BANDWIDTH, INGRESS_BANDWIDTH};
use crate::reconcile::Object as _;
use crate::stdx::net::ip::{DualStack, IpCidr};

pub(super) const PORT_MAPPINGS: &str = "portMappings";
const BANDWIDTH: &str = "bandwidth";
const IP_RANGES: &str = "ipRanges";
const POD_ANNOTATIONS: &str = "io.kubernetes.cri.pod-annotations";

/// Each direction with the annotation that limits it.
const BANDWIDTH_ANNOTATIONS: [(&str, &str); 2] =
    [("ingress", INGRESS_BANDWIDTH), ("egress", EGRESS_BANDWIDTH)];
const BITS_PER_SECOND: RangeInclusive<i64> = 1_000..=1_000_000_000_000_000;
/// A packet that is larger than the burst is never sent. This holds a jumbo frame.
const BURST_BITS_MIN: i64 = 80_000;

#[derive(Debug, thiserror::Error)]
pub(super) enum CapabilityError {
    #[error("the annotation {0} must be a number of bits per second from 1k to 1P, such as 10M")]
    Bandwidth(&'static str),
    #[error("the node has no pod CIDR yet (spec.podCIDR)")]
    NoPodCidr,
}

/// Returns the values of the capabilities that the network has, by name.
pub(super) fn values(
    list: &ConfList,
    pod: &Pod,
    ports: &[PortMapping],
    pod_cidrs: Option<DualStack<IpCidr>>,
) -> Result<Value, CapabilityError> {
    let mut values = json!({});

    if list.has_capability(PORT_MAPPINGS) && !ports.is_empty() {
        values[PORT_MAPPINGS] = ports.iter().map(port_mapping).collect();
    }
    // Also without limits, because the reference plug-in crashes in CHECK if the value is missing.
    if list.has_capability(BANDWIDTH) {
        values[BANDWIDTH] = bandwidth(pod)?;
    }
    if list.has_capability(IP_RANGES) {
        // A pod gets an address from each inner list.
        let subnets = pod_cidrs.ok_or(CapabilityError::NoPodCidr)?;
        values[IP_RANGES] =
            subnets.iter().map(|subnet| json!([{"subnet": subnet.to_string()}])).collect();
    }
    if list.has_capability(POD_ANNOTATIONS) {
        values[POD_ANNOTATIONS] = json!(pod.metadata.annotations.clone().unwrap_or_default());
    }

    Ok(values)
}

pub(super) fn is_bandwidth_ignored(list: &ConfList, pod: &Pod) -> bool {
    has_bandwidth_limit(pod) && !list.has_capability(BANDWIDTH)
}

fn has_bandwidth_limit(pod: &Pod) -> bool {
    BANDWIDTH_ANNOTATIONS.iter().any(|(_, key)| pod.annotation(key).is_some())
}

fn bandwidth(pod: &Pod) -> Result<Value, CapabilityError> {
    let mut limits = json!({});

    for (direction, key) in BANDWIDTH_ANNOTATIONS {
        let Some(text) = pod.annotation(key) else { continue };
        let rate = Quantity::parse(text).map_or(0, |rate| rate.units());
        if !BITS_PER_SECOND.contains(&rate) {
            return Err(CapabilityError::Bandwidth(key));
        }

        // The burst is the traffic of a tenth of a second.
        let burst = (rate / 10).clamp(BURST_BITS_MIN, i32::MAX.into());
        limits[format!("{direction}Rate")] = rate.into();
        limits[format!("{direction}Burst")] = burst.into();
    }

    Ok(limits)
}

fn port_mapping(port: &PortMapping) -> Value {
    json!({
        "hostPort": port.host_port,
        "containerPort": port.pod_port,
        "protocol": port.protocol.to_lowercase(),
        "hostIP": port.host_ip.map(|address| address.to_string()).unwrap_or_default(),
    })
}
