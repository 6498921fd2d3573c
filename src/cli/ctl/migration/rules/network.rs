//! The addresses and ports of Services.

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::networking::v1::ServiceCIDR;

use crate::model::floating::ADDRESS_REQUESTS;
use crate::model::migration::Finding;
use crate::model::migration::Verdict::{NeedsStep, NotNeeded};
use crate::object::ingress::{HTTP_PORT, HTTPS_PORT};
use crate::object::node_ports::PortRange;
use crate::reconcile::Object;

/// The defaults of k3s, which are clusterd's too.
pub(crate) const K3S_SERVICE_CIDR: &str = "10.43.0.0/16";
pub(crate) const K3S_DNS_ADDRESS: &str = "10.43.0.10";

pub(super) fn check_service_range(range: ServiceCIDR) -> Finding {
    let ranges = range.spec.and_then(|spec| spec.cidrs).unwrap_or_default().join(",");

    if ranges.contains(':') {
        let step = format!(
            "Set `service-cidr: {ranges}` and the old `cluster-cidr` (docs/reference/ipv6.md)."
        );
        NeedsStep.because("IPv6 is off by default", step)
    } else if ranges == K3S_SERVICE_CIDR {
        NotNeeded.because("clusterd has the same default", "Leave these behind.")
    } else {
        let step = format!("Set `service-cidr: {ranges}` before the first master starts.");
        NeedsStep.because("it is not the default range", step)
    }
}

pub(super) fn check_service(service: &Service) -> Vec<Finding> {
    let mut findings = check_load_balancer(service);
    findings.extend(check_node_ports(service));
    findings.extend(check_families(service));
    findings
}

fn check_families(service: &Service) -> Option<Finding> {
    let spec = service.spec.as_ref()?;
    // Such a Service lists both families in any cluster.
    if spec.cluster_ip.as_deref() == Some("None") && spec.selector.is_none() {
        return None;
    }

    let needs_ipv6 = spec.ip_family_policy.as_deref() == Some("RequireDualStack")
        || spec.ip_families.iter().flatten().any(|family| family == "IPv6");
    let step = "Give cluster-cidr and service-cidr an IPv6 range (docs/reference/ipv6.md).";
    needs_ipv6.then(|| NeedsStep.because("it needs IPv6", step))
}

fn check_node_ports(service: &Service) -> Option<Finding> {
    let spec = service.spec.as_ref()?;
    let ports = spec.ports.iter().flatten().filter_map(|port| port.node_port);
    let range = PortRange::default();
    let outside = ports
        .chain(spec.health_check_node_port)
        .find(|&port| port != 0 && !range.contains(port.into()))?;

    let step =
        "Include the port in service-node-port-range (docs/reference/services.md#node-ports).";
    Some(NeedsStep.because(format!("its node port {outside} is outside {range}"), step))
}

fn check_load_balancer(service: &Service) -> Vec<Finding> {
    let spec = service.spec.as_ref().filter(|spec| spec.type_.as_deref() == Some("LoadBalancer"));
    let Some(spec) = spec else { return Vec::new() };

    if let Some(class) = &spec.load_balancer_class {
        let reason = format!("it has the loadBalancerClass {class}");
        return vec![NeedsStep.because(reason, "Keep that load balancer, or remove the field.")];
    }

    let requested = ADDRESS_REQUESTS.iter().find_map(|name| service.annotation(name));
    if let Some(address) = requested.or(spec.load_balancer_ip.as_deref()) {
        let step =
            "Include the address in load-balancer-pool (docs/reference/floating-addresses.md).";
        return vec![NeedsStep.because(format!("it asks for the address {address}"), step)];
    }

    let mut findings = Vec::new();
    let status = service.status.iter().filter_map(|status| status.load_balancer.as_ref());
    let entries = status.flat_map(|status| status.ingress.iter().flatten());
    let addresses: Vec<&str> = entries.filter_map(|entry| entry.ip.as_deref()).collect();
    if !addresses.is_empty() {
        let step = "Keep the address, or tell its clients the new one \
                    (docs/guides/migration.md#switch-the-addresses).";
        findings.push(NeedsStep.because(format!("it is at {}", addresses.join(", ")), step));
    }

    let ingress_ports = [HTTP_PORT, HTTPS_PORT].map(i32::from);
    if spec.ports.iter().flatten().any(|port| ingress_ports.contains(&port.port)) {
        let reason = "it competes with the built-in ingress for port 80 or 443 of the nodes";
        let step = "Set load-balancer-pool, so that it gets an address of its own.";
        findings.push(NeedsStep.because(reason, step));
    }
    findings
}
