//! Describes a Service and its ready endpoints.

use super::writer::{DescribeWriter, none_placeholder_if_empty, or_if_empty};
use crate::cli::ctl::output::format_label_pairs;
use crate::cli::ctl::session::Session;
use crate::client::ListOptions;
use crate::model::view;
use crate::model::view::network::{EndpointSlice, Service, ServicePort};
use crate::object::Value;
use crate::object::well_known::label::SERVICE_NAME;
use crate::stdx::net::ip::join_host_port;

/// Endpoints listed per port before "+ N more...", as in kubectl.
const ENDPOINTS_SHOWN: usize = 3;

pub async fn describe(session: &Session, object: &Value) -> anyhow::Result<DescribeWriter> {
    let Service { metadata, spec, status } = view::read(object);
    let slices = list_slices(session, &metadata).await?;

    let mut out = DescribeWriter::default();
    out.field(0, "Name", &metadata.name);
    out.field(0, "Namespace", &metadata.namespace);
    out.labels_and_annotations(&metadata);
    out.field(0, "Selector", format_label_pairs(&spec.selector));
    out.field(0, "Type", &spec.kind);

    out.write_field_if_set(0, "IP Family Policy", &spec.ip_family_policy);
    out.field(0, "IP Families", none_placeholder_if_empty(&spec.ip_families.join(",")));
    out.field(0, "IP", &spec.cluster_ip);
    out.field(0, "IPs", none_placeholder_if_empty(&spec.cluster_ips.join(",")));
    out.write_field_if_set(0, "External IPs", &spec.external_ips.join(","));
    out.write_field_if_set(0, "Desired LoadBalancer IP", &spec.load_balancer_ip);
    out.write_field_if_set(0, "External Name", &spec.external_name);

    let ingress = status.load_balancer.ingress.iter();
    let ingress: Vec<&str> = ingress.map(|it| or_if_empty(&it.ip, &it.hostname)).collect();
    out.write_field_if_set(0, "LoadBalancer Ingress", &ingress.join(", "));

    for port in &spec.ports {
        write_port(&mut out, port, &slices);
    }

    out.field(0, "Session Affinity", &spec.session_affinity);
    out.write_field_if_set(0, "External Traffic Policy", &spec.external_traffic_policy);
    out.write_field_if_set(0, "Internal Traffic Policy", &spec.internal_traffic_policy);
    if spec.health_check_node_port != 0 {
        out.field(0, "HealthCheck NodePort", spec.health_check_node_port);
    }
    let ranges = spec.load_balancer_source_ranges.join(",");
    out.write_field_if_set(0, "LoadBalancer Source Ranges", &ranges);
    out.write_field_if_set(0, "Traffic Distribution", &spec.traffic_distribution);
    Ok(out)
}

pub(super) async fn list_slices(
    session: &Session,
    service: &view::Metadata,
) -> anyhow::Result<Vec<EndpointSlice>> {
    let kind = session.kind("endpointslices.discovery.k8s.io").await?;
    let options = ListOptions {
        label_selector: format!("{SERVICE_NAME}={}", service.name),
        ..ListOptions::default()
    };
    let target = session.target(kind, &service.namespace, "");
    let (slices, _) = session.list(kind, &target, &options).await?;
    Ok(view::read_all(&slices))
}

fn write_port(out: &mut DescribeWriter, port: &ServicePort, slices: &[EndpointSlice]) {
    let name = or_if_empty(&port.name, "<unset>");
    let protocol = &port.protocol;

    out.write_line(0, &format!("Port:\t{name}\t{}/{protocol}", port.port));
    out.field(0, "TargetPort", format!("{}/{protocol}", port.target_port));
    out.write_field_if_set(0, "AppProtocol", &port.app_protocol);
    if let Some(node_port) = port.node_port.filter(|number| *number != 0) {
        out.write_line(0, &format!("NodePort:\t{name}\t{node_port}/{protocol}"));
    }
    out.field(0, "Endpoints", format_ready_endpoints(slices, &port.name));
}

/// Formats the ready endpoints of the named port.
pub(super) fn format_ready_endpoints(slices: &[EndpointSlice], port_name: &str) -> String {
    let mut addresses = Vec::new();
    for slice in slices {
        for port in slice.ports.iter().filter(|port| port.name == port_name) {
            let number = port.port.map(|number| number.to_string()).unwrap_or_default();
            let ready = slice.endpoints.iter().filter(|it| it.conditions.ready != Some(false));
            for address in ready.filter_map(|endpoint| endpoint.addresses.first()) {
                addresses.push(join_host_port(address, &number));
            }
        }
    }

    let more = addresses.len().saturating_sub(ENDPOINTS_SHOWN);
    addresses.truncate(ENDPOINTS_SHOWN);
    let text = addresses.join(",");
    if more > 0 { format!("{text} + {more} more...") } else { text }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn only_ready_endpoints_of_the_port_are_shown() {
        let slice = json!({"ports": [{"name": "http", "port": 80}], "endpoints": [
            {"addresses": ["10.0.0.1"], "conditions": {"ready": true}},
            {"addresses": ["10.0.0.2"], "conditions": {"ready": false}},
            {"addresses": ["fd00::1"]}]});
        let slices = [view::read(&slice)];
        assert_eq!(format_ready_endpoints(&slices, "http"), "10.0.0.1:80,[fd00::1]:80");
        assert_eq!(format_ready_endpoints(&slices, "other"), "");
    }
}
