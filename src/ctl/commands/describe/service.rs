//! Describes a Service and its ready endpoints.

use super::writer::{
    DescribeWriter, format_scalar, items, none_placeholder_if_empty, number, string_array_at, text,
};
use crate::client::ListOptions;
use crate::ctl::output::format_label_pairs;
use crate::ctl::session::Session;
use crate::object::{Value, meta};

/// Endpoints listed per port before "+ N more...", as in kubectl.
const ENDPOINTS_SHOWN: usize = 3;

pub async fn describe(session: &Session, object: &Value) -> anyhow::Result<DescribeWriter> {
    let kind = session.kind("endpointslices.discovery.k8s.io").await?;
    let options = ListOptions {
        label_selector: format!("kubernetes.io/service-name={}", meta::name(object)),
        ..ListOptions::default()
    };
    let target = session.target(kind, meta::namespace(object), "");
    let (slices, _) = session.list(kind, &target, &options).await?;
    let spec = &object["spec"];
    let mut out = DescribeWriter::default();
    out.field(0, "Name", meta::name(object));
    out.field(0, "Namespace", meta::namespace(object));
    out.write_string_map("Labels", meta::at(object, &["metadata", "labels"]), "=");
    out.annotations(meta::at(object, &["metadata", "annotations"]));
    out.field(0, "Selector", format_label_pairs(spec.get("selector")));
    out.field(0, "Type", text(spec, "type"));
    out.write_field_if_set(0, "IP Family Policy", text(spec, "ipFamilyPolicy"));
    out.field(
        0,
        "IP Families",
        none_placeholder_if_empty(&string_array_at(spec, &["ipFamilies"]).join(",")),
    );
    out.field(0, "IP", text(spec, "clusterIP"));
    out.field(
        0,
        "IPs",
        none_placeholder_if_empty(&string_array_at(spec, &["clusterIPs"]).join(",")),
    );
    out.write_field_if_set(0, "External IPs", &string_array_at(spec, &["externalIPs"]).join(","));
    out.write_field_if_set(0, "Desired LoadBalancer IP", text(spec, "loadBalancerIP"));
    out.write_field_if_set(0, "External Name", text(spec, "externalName"));
    let ingress = items(object, &["status", "loadBalancer", "ingress"]);
    let ingress: Vec<&str> = ingress
        .map(|item| match text(item, "ip") {
            "" => text(item, "hostname"),
            ip => ip,
        })
        .collect();
    out.write_field_if_set(0, "LoadBalancer Ingress", &ingress.join(", "));
    for port in items(spec, &["ports"]) {
        let name = match text(port, "name") {
            "" => "<unset>",
            name => name,
        };
        let protocol = text(port, "protocol");
        out.write_line(0, &format!("Port:\t{name}\t{}/{protocol}", number(port, &["port"])));
        out.field(0, "TargetPort", format!("{}/{protocol}", format_scalar(&port["targetPort"])));
        out.write_field_if_set(0, "AppProtocol", text(port, "appProtocol"));
        let node_port = number(port, &["nodePort"]);
        if node_port != 0 {
            out.write_line(0, &format!("NodePort:\t{name}\t{node_port}/{protocol}"));
        }
        out.field(0, "Endpoints", format_ready_endpoints(&slices, text(port, "name")));
    }
    out.field(0, "Session Affinity", text(spec, "sessionAffinity"));
    out.write_field_if_set(0, "External Traffic Policy", text(spec, "externalTrafficPolicy"));
    out.write_field_if_set(0, "Internal Traffic Policy", text(spec, "internalTrafficPolicy"));
    if number(spec, &["healthCheckNodePort"]) != 0 {
        out.field(0, "HealthCheck NodePort", number(spec, &["healthCheckNodePort"]));
    }
    let ranges = string_array_at(spec, &["loadBalancerSourceRanges"]).join(",");
    out.write_field_if_set(0, "LoadBalancer Source Ranges", &ranges);
    out.write_field_if_set(0, "Traffic Distribution", text(spec, "trafficDistribution"));
    Ok(out)
}

/// Formats the ready endpoints of the named port.
fn format_ready_endpoints(slices: &[Value], port: &str) -> String {
    let mut addresses = Vec::new();
    for slice in slices {
        for slice_port in
            items(slice, &["ports"]).filter(|slice_port| text(slice_port, "name") == port)
        {
            for endpoint in items(slice, &["endpoints"]) {
                let ready = meta::at(endpoint, &["conditions", "ready"]).and_then(Value::as_bool);
                if ready == Some(false) {
                    continue;
                }
                let address = string_array_at(endpoint, &["addresses"]);
                let Some(address) = address.first() else { continue };
                let number = format_scalar(&slice_port["port"]);
                addresses.push(match address.contains(':') {
                    true => format!("[{address}]:{number}"),
                    false => format!("{address}:{number}"),
                });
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
        let slices = [slice];
        assert_eq!(format_ready_endpoints(&slices, "http"), "10.0.0.1:80,[fd00::1]:80");
        assert_eq!(format_ready_endpoints(&slices, "other"), "");
    }
}
