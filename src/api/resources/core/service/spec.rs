//! Validation of a ServiceSpec. Most rules depend on `spec.type`.

use std::collections::HashSet;

use super::{is_externally_accessible, needs_health_port, spec_field, spec_string};
use crate::api::resources::core::endpoints::validate_endpoint_ip;
use crate::api::resources::field::{Errors, Field};
use crate::api::resources::{names, validate};
use crate::object::status::FieldError;
use crate::object::well_known::annotation;
use crate::object::{Value, meta};

const TYPES: &[&str] = &["ClusterIP", "ExternalName", "LoadBalancer", "NodePort"];
const POLICIES: &[&str] = &["Cluster", "Local"];
const FAMILIES: &[&str] = &["IPv4", "IPv6"];
const FAMILY_POLICIES: &[&str] = &["PreferDualStack", "RequireDualStack", "SingleStack"];
const DISTRIBUTIONS: &[&str] = &["PreferClose", "PreferSameNode", "PreferSameZone"];
const BALANCER_ONLY: &str = "may only be used when `type` is 'LoadBalancer'";
/// The maximum session affinity timeout: one day.
const AFFINITY_SECONDS_MAX: i64 = 86_400;
pub(super) const HINTS: &str = annotation::TOPOLOGY_AWARE_HINTS;
const MODE: &str = annotation::TOPOLOGY_MODE;
const SOURCE_RANGES: &str = "service.beta.kubernetes.io/load-balancer-source-ranges";

fn is_headless(service: &Value) -> bool {
    spec_field(service, "clusterIPs")
        .as_array()
        .is_some_and(|ips| matches!(ips.as_slice(), [item] if item == "None"))
}

/// Validates a Service on create and update.
pub(super) fn validate_service(service: &Value, old: Option<&Value>, out: &mut Errors) {
    let root = Field::root(service);
    let spec = root.get("spec");
    let metadata = root.get("metadata");
    validate_topology_annotations(&metadata.get("annotations"), out);

    let ports = spec.get("ports");
    let kind = spec.get("type");
    if ports.is_empty() && !is_headless(service) && kind.str_or_empty() != "ExternalName" {
        out.push(ports.required(""));
    }
    validate_type_specific_fields(&spec, service, out);
    validate_ports(&ports, out);

    validate::labels(&spec.get("selector"), out);
    validate_session_affinity(&spec, out);
    if kind.str_or_empty() != "ExternalName" {
        validate_cluster_ips(&spec, service, old, out);
    }
    validate_external_ips(&spec.get("externalIPs"), old, out);

    validate::require_one_of(&kind, TYPES, out);
    validate_port_conflicts(&spec, out);
    validate_load_balancer(&spec, &metadata.get("annotations"), out);
    validate_traffic_policies(&spec, service, out);
}

fn validate_topology_annotations(annotations: &Field, out: &mut Errors) {
    let hints = annotations.map_entry(HINTS);
    let mode = annotations.map_entry(MODE);
    if hints.is_set() && mode.is_set() && hints.str_or_empty() != mode.str_or_empty() {
        out.push(mode.invalid(format!("must match annotations[{HINTS}] when both are specified")));
    }
}

fn validate_type_specific_fields(spec: &Field, service: &Value, out: &mut Errors) {
    let ips = spec.get("clusterIPs");
    match spec.get("type").str_or_empty() {
        kind @ ("LoadBalancer" | "NodePort") if is_headless(service) => {
            let detail = format!("may not be set to 'None' for {kind} services");
            out.push(ips.list_item(0).invalid(detail));
        }
        "ExternalName" => {
            for name in ["clusterIPs", "ipFamilies", "ipFamilyPolicy"] {
                if !spec.get(name).is_empty() {
                    let detail = "may not be set for ExternalName services";
                    out.push(spec.get(name).forbidden(detail));
                }
            }

            let name = spec.get("externalName");
            let text = name.str_or_empty().strip_suffix('.').unwrap_or(name.str_or_empty());
            if text.is_empty() {
                out.push(name.required(""));
            }
            for message in
                names::validate_dns_subdomain(text).into_iter().filter(|_| !text.is_empty())
            {
                out.push(name.invalid_with_value(text, message));
            }
        }
        _ => {}
    }
}

fn validate_ports(ports: &Field, out: &mut Errors) {
    let mut seen = HashSet::new();
    for port in ports.items() {
        let name = port.get("name");
        if ports.len() > 1 {
            validate::required_format(&name, names::validate_dns_label, out);
        } else {
            validate::optional_format(&name, names::validate_dns_label, out);
        }
        if !name.str_or_empty().is_empty() && seen.contains(&name.str_or_empty()) {
            out.push(name.duplicate());
        }
        seen.insert(name.str_or_empty());

        validate::port_number(&port.get("port"), out);
        validate::protocol(&port.get("protocol"), out);
        validate::port_number_or_name(&port.get("targetPort"), out);
        let protocol = port.get("appProtocol");
        if protocol.is_set() {
            validate::string_format(&protocol, names::validate_qualified_name, out);
        }
    }
}

fn validate_session_affinity(spec: &Field, out: &mut Errors) {
    let affinity = spec.get("sessionAffinity");
    let config = spec.get("sessionAffinityConfig");
    validate::require_one_of(&affinity, &["ClientIP", "None"], out);
    if affinity.str_or_empty() == "None" && config.is_set() {
        out.push(config.forbidden("must not be set when session affinity is None"));
    }

    if affinity.str_or_empty() != "ClientIP" {
        return;
    }
    let client = config.get("clientIP");
    let seconds = client.get("timeoutSeconds");
    let missing = [&config, &client, &seconds].into_iter().find(|field| !field.is_set());
    if let Some(missing) = missing {
        out.push(missing.required("when session affinity type is ClientIP"));
    } else if !(1..=AFFINITY_SECONDS_MAX).contains(&seconds.as_integer().unwrap_or(0)) {
        let detail = format!("must be greater than 0 and less than {AFFINITY_SECONDS_MAX}");
        out.push(seconds.invalid(detail));
    }
}

fn validate_cluster_ips(spec: &Field, service: &Value, old: Option<&Value>, out: &mut Errors) {
    let ip = spec.get("clusterIP");
    let ips = spec.get("clusterIPs");
    match (ip.str_or_empty(), ips.items().next()) {
        ("", Some(_)) => {
            out.push(ips.invalid("must be empty when `clusterIP` is not specified"));
        }
        ("", None) => {}
        (_, None) => out.push(ips.required("")),
        (item, Some(first)) if first.str_or_empty() != item => {
            out.push(ips.invalid("first value must match `clusterIP`"));
        }
        _ => {}
    }

    let families = spec.get("ipFamilies");
    for (at, family) in families.items().enumerate() {
        if !FAMILIES.contains(&family.str_or_empty()) {
            out.push(family.not_supported(FAMILIES));
        }
        if families
            .items()
            .take(at.min(FAMILIES.len()))
            .any(|other| other.str_or_empty() == family.str_or_empty())
        {
            out.push(family.duplicate());
        }
    }
    validate::optional_one_of(&spec.get("ipFamilyPolicy"), FAMILY_POLICIES, out);

    // Stored addresses are not validated again, so that the Service can still be updated.
    let before = out.len();
    let known = old.map_or(&Value::Null, |old| spec_field(old, "clusterIPs"));
    for (at, item) in ips.items().enumerate() {
        if at == 0 && item.str_or_empty() == "None" {
            if ips.len() > 1 {
                out.push(ips.invalid("'None' must be the first and only value"));
            }
        } else if !known.as_array().is_some_and(|known| known.contains(item.value())) {
            validate::string_format(&item, names::validate_ip_address, out);
        }
    }
    let valid = out.len() == before;
    if ips.len() > 2 {
        out.push(ips.invalid("may only hold up to 2 values"));
    }

    if !valid || is_headless(service) {
        return;
    }

    let is_v6 = |ip: &Field| ip.str_or_empty().contains(':');
    if ips.len() > 1 && is_v6(&ips.list_item(0)) == is_v6(&ips.list_item(1)) {
        out.push(ips.invalid("may specify no more than one IP for each IP family"));
    }
    for ((at, item), family) in ips.items().enumerate().zip(families.items()) {
        if FAMILIES.contains(&family.str_or_empty())
            && (family.str_or_empty() == "IPv6") != is_v6(&item)
        {
            let family = family.str_or_empty();
            out.push(
                item.invalid(format!(
                    "expected an {family} value as indicated by `ipFamilies[{at}]`"
                )),
            );
        }
    }
}

fn validate_external_ips(list: &Field, old: Option<&Value>, out: &mut Errors) {
    let known = old.map_or(&Value::Null, |old| spec_field(old, "externalIPs"));
    let known: HashSet<&str> = array_or_empty(known).iter().filter_map(Value::as_str).collect();
    for ip in list.items() {
        let before = out.len();
        if !known.contains(ip.str_or_empty()) {
            validate::string_format(&ip, names::validate_ip_address, out);
        }
        if out.len() == before {
            validate_endpoint_ip(&ip, out);
        }
    }
}

fn validate_port_conflicts(spec: &Field, out: &mut Errors) {
    let ports = spec.get("ports");

    let mut nodes = HashSet::new();
    for port in ports.items() {
        let protocol = port.get("protocol").str_or_empty();
        let node = port.get("nodePort");
        let Some(number) = node.as_integer().filter(|number| *number != 0) else { continue };
        if spec.get("type").str_or_empty() == "ClusterIP" {
            out.push(node.forbidden("may not be used when `type` is 'ClusterIP'"));
        }
        if !nodes.insert((protocol, number)) {
            out.push(node.duplicate());
        }
    }

    let mut seen = HashSet::new();
    for port in ports.items() {
        let protocol = port.get("protocol").str_or_empty();
        let number = port.get("port").as_integer().unwrap_or(0);
        if !seen.insert((protocol, number)) {
            let displayed = serde_json::json!({ "protocol": protocol, "port": number });
            out.push(FieldError::duplicate(port.path(), displayed));
        }
    }
}

fn validate_load_balancer(spec: &Field, annotations: &Field, out: &mut Errors) {
    let is_load_balancer = spec.get("type").str_or_empty() == "LoadBalancer";
    let ranges = spec.get("loadBalancerSourceRanges");
    let annotation = annotations.map_entry(SOURCE_RANGES);
    if !ranges.is_empty() {
        // Upstream capitalizes `LoadBalancerSourceRanges` in error field paths.
        let displayed = spec.named_child("LoadBalancerSourceRanges", ranges.value());
        if !is_load_balancer {
            out.push(displayed.forbidden(BALANCER_ONLY));
        }
        for range in displayed.items() {
            for message in names::validate_cidr(range.str_or_empty().trim()) {
                out.push(range.invalid_with_value(range.str_or_empty().trim(), message));
            }
        }
    } else if annotation.is_set() {
        if !is_load_balancer {
            out.push(annotation.forbidden(BALANCER_ONLY));
        }
        let text = annotation.str_or_empty().trim();
        for range in text.split(',').map(str::trim).filter(|_| !text.is_empty()) {
            for message in names::validate_cidr(range) {
                out.push(annotation.invalid_with_value(range, message));
            }
        }
    }

    let allocate = spec.get("allocateLoadBalancerNodePorts");
    if allocate.is_set() && !is_load_balancer {
        out.push(allocate.forbidden(BALANCER_ONLY));
    }
    if !allocate.is_set() && is_load_balancer {
        out.push(FieldError::required("allocateLoadBalancerNodePorts", ""));
    }

    let class = spec.get("loadBalancerClass");
    if class.is_set() {
        if is_load_balancer {
            validate::string_format(&class, names::validate_qualified_name, out);
        } else {
            out.push(class.forbidden(BALANCER_ONLY));
        }
    }
}

fn validate_traffic_policies(spec: &Field, service: &Value, out: &mut Errors) {
    let external = spec.get("externalTrafficPolicy");
    let internal = spec.get("internalTrafficPolicy");
    if is_externally_accessible(service) {
        validate::require_one_of(&external, POLICIES, out);
    } else if !external.str_or_empty().is_empty() {
        out.push(external.invalid("may only be set for externally-accessible services"));
    }

    let health = spec.get("healthCheckNodePort");
    let number = health.as_integer().unwrap_or(0);
    if needs_health_port(service) {
        if number == 0 {
            out.push(health.required(""));
        } else {
            validate::port_number(&health, out);
        }
    } else if number != 0 {
        let detail =
            "may only be set when `type` is 'LoadBalancer' and `externalTrafficPolicy` is 'Local'";
        out.push(health.invalid(detail));
    }

    if !internal.is_set()
        && matches!(spec.get("type").str_or_empty(), "ClusterIP" | "NodePort" | "LoadBalancer")
    {
        out.push(internal.required(""));
    }
    validate::optional_one_of(&internal, POLICIES, out);
    validate::optional_one_of(&spec.get("trafficDistribution"), DISTRIBUTIONS, out);
}

/// Validates changes to the cluster IPs, IP families, load balancer class and health check port.
pub(super) fn check_update(new: &Value, old: &Value, out: &mut Errors) {
    let root = Field::root(new);
    let spec = root.get("spec");
    let is_external_name = |service: &Value| spec_string(service, "type") == "ExternalName";
    if !is_external_name(new) && !is_external_name(old) {
        let was_headless = is_headless(old);
        let now_headless = is_headless(new);
        if !(was_headless && now_headless) {
            validate_cluster_ips_update(&spec, new, old, out);
        }
        if !was_headless && !now_headless {
            validate_ip_families_update(&spec, new, old, out);
        }
    }

    let is_load_balancer = |service: &Value| spec_string(service, "type") == "LoadBalancer";
    if is_load_balancer(new) && is_load_balancer(old) {
        let class = spec.get("loadBalancerClass");
        if !validate::semantic_eq(class.value(), spec_field(old, "loadBalancerClass")) {
            out.push(class.invalid("may not change once set"));
        }
    }

    let health = spec.get("healthCheckNodePort");
    if needs_health_port(new)
        && needs_health_port(old)
        && !validate::semantic_eq(health.value(), spec_field(old, "healthCheckNodePort"))
    {
        out.push(health.forbidden("field is immutable"));
    }
}

fn array_or_empty(value: &Value) -> &[Value] {
    value.as_array().map(Vec::as_slice).unwrap_or_default()
}

fn validate_single_stack(spec: &Field, what: &str, out: &mut Errors) {
    let policy = spec.get("ipFamilyPolicy");
    if policy.str_or_empty() != "SingleStack" {
        let detail = format!("must be set to 'SingleStack' when releasing the secondary {what}");
        out.push(policy.invalid(detail));
    }
}

fn validate_cluster_ips_update(spec: &Field, new: &Value, old: &Value, out: &mut Errors) {
    let field = spec.get("clusterIPs");
    let current = array_or_empty(spec_field(new, "clusterIPs"));
    let before = array_or_empty(spec_field(old, "clusterIPs"));
    let changed = |at: usize, out: &mut Errors| {
        let displayed = field.value().clone();
        out.push(field.list_item(at).invalid_with_value(displayed, "may not change once set"));
    };

    if current.len() == before.len() {
        (0..current.len()).filter(|at| current[*at] != before[*at]).for_each(|at| changed(at, out));
        return;
    }

    if current.is_empty() {
        let displayed = field.value().clone();
        out.push(
            field.list_item(0).invalid_with_value(displayed, "primary clusterIP can not be unset"),
        );
    } else if !before.is_empty() && current[0] != before[0] {
        changed(0, out);
    }

    if current.len() == 1 && before.len() > 1 {
        validate_single_stack(spec, "clusterIP", out);
    }
}

fn validate_ip_families_update(spec: &Field, new: &Value, old: &Value, out: &mut Errors) {
    let field = spec.get("ipFamilies");
    let current = array_or_empty(spec_field(new, "ipFamilies"));
    let before = array_or_empty(spec_field(old, "ipFamilies"));
    let differs = if current.len() == before.len() {
        current != before
    } else {
        !current.is_empty() && !before.is_empty() && current[0] != before[0]
    };
    if differs {
        let displayed = field.value().clone();
        out.push(field.list_item(0).invalid_with_value(displayed, "may not change once set"));
    }

    if current.len() < before.len() {
        if meta::at(new, &["spec", "clusterIPs"]).is_none_or(|ips| array_or_empty(ips).is_empty()) {
            let displayed = field.value().clone();
            out.push(
                field
                    .list_item(0)
                    .invalid_with_value(displayed, "primary ipFamily can not be unset"),
            );
        }
        if current.len() == 1 {
            validate_single_stack(spec, "ipFamily", out);
        }
    }
}
