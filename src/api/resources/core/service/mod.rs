//! Service defaulting, update preparation and table columns.
//!
//! A Service is a union over `type`, and clients often omit allocated fields or leave stale ones. Like
//! upstream, an update restores omitted allocations and clears fields that the new type does not use.

mod spec;

use std::collections::HashSet;

use jiff::Timestamp;
use serde_json::json;

use crate::api::allocate;
use crate::api::kind::{Column, Strategy, Write, age};
use crate::api::resources::columns::{
    AGE, format_labels, list_at, or_placeholder, string_column, strings_at, wide_column,
};
use crate::api::resources::defaulting::{
    existing_map_mut, get_or_create_map, list_items_mut, set_default,
};
use crate::api::resources::field::{Errors, Field};
use crate::api::resources::{names, validate};
use crate::api::storage::{Companion, Lookup};
use crate::object::status::{FieldError, Result};
use crate::object::{Map, Value, annotations, meta};

/// The API strategy for Service. The `api::allocate` module allocates cluster IPs and node ports.
pub(in crate::api::resources) struct Service;

/// The default timeout of `sessionAffinity: ClientIP`.
const AFFINITY_SECONDS: i64 = 10_800;

fn spec_string<'a>(service: &'a Value, name: &str) -> &'a str {
    meta::text(service, &["spec", name])
}

fn spec_field<'a>(service: &'a Value, name: &str) -> &'a Value {
    meta::at(service, &["spec", name]).unwrap_or(&Value::Null)
}

fn needs_node_port(service: &Value) -> bool {
    matches!(spec_string(service, "type"), "NodePort" | "LoadBalancer")
}

fn needs_health_port(service: &Value) -> bool {
    spec_string(service, "type") == "LoadBalancer"
        && spec_string(service, "externalTrafficPolicy") == "Local"
}

/// Returns whether the Service is accessible from outside the cluster.
fn is_externally_accessible(service: &Value) -> bool {
    needs_node_port(service)
        || (spec_string(service, "type") == "ClusterIP"
            && !list_at(service, &["spec", "externalIPs"]).is_empty())
}

/// Removes `internalTrafficPolicy` from an ExternalName Service, which gets no traffic. An invalid value
/// stays for validation to refuse.
fn drop_unused_traffic_policy(service: &mut Value) {
    if spec_string(service, "type") == "ExternalName"
        && matches!(spec_string(service, "internalTrafficPolicy"), "Cluster" | "Local")
    {
        meta::remove(service, &["spec", "internalTrafficPolicy"]);
    }
}

impl Strategy for Service {
    fn default(&self, object: &mut Value) {
        let Some(spec) = existing_map_mut(object, &["spec"]) else { return };
        set_default(spec, "sessionAffinity", "None");
        set_default(spec, "type", "ClusterIP");

        let affinity = spec.get("sessionAffinity").and_then(Value::as_str).unwrap_or("");
        if affinity == "None" {
            spec.remove("sessionAffinityConfig");
        } else if affinity == "ClientIP"
            && let Some(config) = get_or_create_map(spec, "sessionAffinityConfig")
            && let Some(client) = get_or_create_map(config, "clientIP")
        {
            set_default(client, "timeoutSeconds", AFFINITY_SECONDS);
        }

        for port in list_items_mut(spec, "ports") {
            if let Some(port) = port.as_object_mut() {
                default_port(port);
            }
        }

        let kind = spec.get("type").and_then(Value::as_str).unwrap_or("").to_owned();
        if matches!(kind.as_str(), "ClusterIP" | "NodePort" | "LoadBalancer") {
            set_default(spec, "internalTrafficPolicy", "Cluster");
        }
        if kind == "LoadBalancer" {
            set_default(spec, "allocateLoadBalancerNodePorts", true);
        }
        if is_externally_accessible(object)
            && let Some(spec) = existing_map_mut(object, &["spec"])
        {
            set_default(spec, "externalTrafficPolicy", "Cluster");
        }

        let Some(status) = existing_map_mut(object, &["status", "loadBalancer"]) else { return };
        for ingress in list_items_mut(status, "ingress").filter_map(Value::as_object_mut) {
            if kind == "LoadBalancer" && ingress.contains_key("ip") {
                set_default(ingress, "ipMode", "VIP");
            }
        }
    }

    fn prepare_create(&self, _write: &Write<'_>, object: &mut Value) {
        object["status"] = json!({ "loadBalancer": {} });
        drop_unused_traffic_policy(object);

        let ip = spec_string(object, "clusterIP").to_owned();
        if !ip.is_empty() && list_at(object, &["spec", "clusterIPs"]).is_empty() {
            meta::set(object, &["spec", "clusterIPs"], vec![Value::from(ip)]);
        }
    }

    fn prepare_update(&self, _write: &Write<'_>, new: &mut Value, old: &Value) {
        allocate::prepare_update(new, old);
        drop_unused_traffic_policy(new);

        if spec_string(old, "type") == "LoadBalancer" && spec_string(new, "type") != "LoadBalancer"
        {
            meta::set(new, &["status", "loadBalancer"], json!({}));
        }
    }

    fn companions(
        &self,
        write: &Write<'_>,
        new: Option<&mut Value>,
        old: Option<&Value>,
        view: &dyn Lookup,
    ) -> Result<Vec<Companion>> {
        if write.subresource == "status" {
            return Ok(Vec::new());
        }
        allocate::companions(new, old, view, write.now)
    }

    fn counts_generation(&self) -> bool {
        false
    }

    fn allows_create_on_update(&self) -> bool {
        true
    }

    fn validate_create(&self, _write: &Write<'_>, object: &Value) -> Vec<FieldError> {
        let mut out = Errors::new();
        spec::validate_service(object, None, &mut out);
        out
    }

    fn validate_update(&self, write: &Write<'_>, new: &Value, old: &Value) -> Vec<FieldError> {
        let mut out = Errors::new();
        if write.subresource == "status" {
            validate_load_balancer_status(new, old, &mut out);
        } else {
            spec::check_update(new, old, &mut out);
            spec::validate_service(new, Some(old), &mut out);
        }
        out
    }

    fn warnings(&self, new: &Value, old: Option<&Value>) -> Vec<String> {
        if old.is_some_and(|old| old["spec"] == new["spec"] && old["status"] != new["status"]) {
            return Vec::new();
        }
        [service_warnings(new), annotations::service_warnings(new)].concat()
    }

    fn check_name(&self, name: &str) -> Option<String> {
        names::first_validation_error(names::validate_dns_label, name)
    }

    fn selectable_names(&self) -> &'static [&'static str] {
        &["spec.clusterIP", "spec.type"]
    }

    fn selectable_fields(&self, object: &Value) -> Vec<(&'static str, String)> {
        vec![
            ("spec.clusterIP", spec_string(object, "clusterIP").to_owned()),
            ("spec.type", spec_string(object, "type").to_owned()),
        ]
    }

    fn returns_deleted(&self) -> bool {
        true
    }

    fn columns(&self) -> &'static [Column] {
        const COLUMNS: &[Column] = &[
            string_column("Type"),
            string_column("Cluster-IP"),
            string_column("External-IP"),
            string_column("Port(s)"),
            AGE,
            wide_column("Selector"),
        ];
        COLUMNS
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let ips = strings_at(object, &["spec", "clusterIPs"]);
        vec![
            spec_string(object, "type").into(),
            ips.first().copied().unwrap_or("<none>").into(),
            external_address(object).into(),
            or_placeholder(&ports_cell(object), "<none>").into(),
            age(object, now).into(),
            format_labels(spec_field(object, "selector").as_object()).into(),
        ]
    }
}

fn service_warnings(service: &Value) -> Vec<String> {
    let has = |name: &str| !Field::root(spec_field(service, name)).is_empty();
    let headless =
        spec_string(service, "type") == "ClusterIP" && spec_string(service, "clusterIP") == "None";
    let is_external_name = spec_string(service, "type") == "ExternalName";

    let rules = [
        (
            meta::at(service, &["metadata", "annotations", spec::HINTS]).is_some(),
            "annotation service.kubernetes.io/topology-aware-hints is deprecated, please use \
             service.kubernetes.io/topology-mode instead",
        ),
        (headless && has("loadBalancerIP"), "spec.loadBalancerIP is ignored for headless services"),
        (headless && has("externalIPs"), "spec.externalIPs is ignored for headless services"),
        (
            headless && spec_string(service, "sessionAffinity") != "None",
            "spec.SessionAffinity is ignored for headless services",
        ),
        (
            !headless && !is_external_name && has("externalIPs"),
            "spec.externalIPs is deprecated and may no longer be implemented in some clusters",
        ),
        (
            is_external_name && has("externalIPs"),
            "spec.externalIPs is ignored when spec.type is \"ExternalName\"",
        ),
        (
            !is_external_name && has("externalName"),
            "spec.externalName is ignored when spec.type is not \"ExternalName\"",
        ),
        (
            spec_string(service, "trafficDistribution") == "PreferClose",
            "spec.trafficDistribution: \"PreferClose\" is deprecated; use \"PreferSameZone\"",
        ),
    ];

    rules.into_iter().filter(|(applies, _)| *applies).map(|(_, text)| text.to_owned()).collect()
}

fn default_port(port: &mut Map) {
    set_default(port, "protocol", "TCP");
    let number = port.get("port").cloned();
    let target = port.get("targetPort");
    let unset =
        target.is_none_or(|target| target.is_null() || target == "" || target.as_i64() == Some(0));
    if unset && let Some(number) = number {
        port.insert("targetPort".to_owned(), number);
    }
}

fn validate_load_balancer_status(new: &Value, old: &Value, out: &mut Errors) {
    let root = Field::root(new);
    let status = root.get("status");
    let balancer = status.get("loadBalancer");
    let ingress = balancer.get("ingress");
    if spec_string(new, "type") != "LoadBalancer" && !ingress.is_empty() {
        out.push(ingress.forbidden("may only be used when `spec.type` is 'LoadBalancer'"));
        return;
    }

    let before: HashSet<&str> = list_at(old, &["status", "loadBalancer", "ingress"])
        .iter()
        .map(|item| meta::text(item, &["ip"]))
        .collect();
    for item in ingress.items() {
        let ip = item.get("ip");
        let mode = item.get("ipMode");
        let host = item.get("hostname");
        if !ip.str_or_empty().is_empty() && !before.contains(&ip.str_or_empty()) {
            validate::string_format(&ip, names::validate_ip_address, out);
        }

        if !mode.is_set() {
            if !ip.str_or_empty().is_empty() {
                out.push(mode.required("must be specified when `ip` is set"));
            }
        } else if ip.str_or_empty().is_empty() {
            out.push(mode.forbidden("may not be specified when `ip` is not set"));
        } else {
            validate::optional_one_of(&mode, &["Proxy", "VIP"], out);
        }

        validate::optional_format(&host, names::validate_dns_subdomain, out);
        if host.str_or_empty().parse::<std::net::IpAddr>().is_ok() {
            out.push(host.invalid("must be a DNS name, not an IP address"));
        }
    }
}

fn external_address(service: &Value) -> String {
    let external_ips = strings_at(service, &["spec", "externalIPs"]);
    match spec_string(service, "type") {
        "ClusterIP" | "NodePort" => or_placeholder(&external_ips.join(","), "<none>").to_owned(),
        "LoadBalancer" => {
            let mut given: Vec<&str> = list_at(service, &["status", "loadBalancer", "ingress"])
                .iter()
                .map(|item| {
                    or_placeholder(meta::text(item, &["ip"]), meta::text(item, &["hostname"]))
                })
                .filter(|address| !address.is_empty())
                .collect();
            given.sort_unstable();
            given.dedup();

            given.extend(external_ips);
            or_placeholder(&given.join(","), "<pending>").to_owned()
        }
        "ExternalName" => spec_string(service, "externalName").to_owned(),
        _ => "<unknown>".to_owned(),
    }
}

fn format_port(port: &Value) -> String {
    let protocol = meta::text(port, &["protocol"]);
    let number = port["port"].as_i64().unwrap_or(0);
    match port["nodePort"].as_i64() {
        Some(node @ 1..) => format!("{number}:{node}/{protocol}"),
        _ => format!("{number}/{protocol}"),
    }
}

fn ports_cell(service: &Value) -> String {
    list_at(service, &["spec", "ports"]).iter().map(format_port).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::resources::testing::{
        create_errors, prepared_for_create, prepared_for_update, update_errors,
    };

    fn service_with_spec(spec: Value) -> Value {
        prepared_for_create(&Service, json!({"metadata": {"name": "s"}, "spec": spec}))
    }

    #[test]
    fn defaults_match_upstream() {
        let object = service_with_spec(json!({"ports": [{"port": 80}], "clusterIP": "10.0.0.1"}));
        assert_eq!(
            object["spec"],
            json!({
                "ports": [{"port": 80, "protocol": "TCP", "targetPort": 80}],
                "clusterIP": "10.0.0.1", "clusterIPs": ["10.0.0.1"],
                "sessionAffinity": "None", "type": "ClusterIP",
                "internalTrafficPolicy": "Cluster",
            })
        );
        assert_eq!(object["status"], json!({"loadBalancer": {}}));
        assert_eq!(create_errors(&Service, &object), Vec::<String>::new());
        let sticky = service_with_spec(
            json!({"ports": [], "sessionAffinity": "ClientIP", "type": "NodePort"}),
        );
        let config = json!({"clientIP": {"timeoutSeconds": 10800}});
        assert_eq!(sticky["spec"]["sessionAffinityConfig"], config);
        assert_eq!(sticky["spec"]["externalTrafficPolicy"], "Cluster");
    }

    #[test]
    fn validation_errors_match_upstream() {
        for (spec, message) in [
            (json!({}), "spec.ports: Required value"),
            (json!({"ports": [{"port": 1}, {"port": 2}]}), "spec.ports[0].name: Required value"),
            (
                json!({"ports": [{"port": 80, "nodePort": 30000}]}),
                "spec.ports[0].nodePort: Forbidden: may not be used when `type` is 'ClusterIP'",
            ),
            (
                json!({"type": "NodePort", "clusterIP": "None", "ports": [{"port": 80}]}),
                "spec.clusterIPs[0]: Invalid value: \"None\": may not be set to 'None' for \
                 NodePort services",
            ),
            (json!({"type": "ExternalName"}), "spec.externalName: Required value"),
            (
                json!({"ports": [{"port": 80}], "type": "Other"}),
                "spec.type: Unsupported value: \"Other\": supported values: \"ClusterIP\", \
                 \"ExternalName\", \"LoadBalancer\", \"NodePort\"",
            ),
        ] {
            let texts = create_errors(&Service, &service_with_spec(spec));
            assert!(texts.iter().any(|text| text == message), "{message}\nfound {texts:#?}");
        }
    }

    #[test]
    fn update_keeps_allocations_and_clears_unused_fields() {
        let old = service_with_spec(json!({
            "type": "NodePort", "clusterIP": "10.0.0.1", "ipFamilies": ["IPv4"],
            "ports": [{"name": "a", "port": 80, "nodePort": 30001}],
        }));
        let plain = json!({"spec": {"type": "NodePort", "ports": [{"name": "a", "port": 80}]}});
        let kept = prepared_for_update(&Service, "", plain, &old);
        assert_eq!(kept["spec"]["clusterIP"], "10.0.0.1");
        assert_eq!(kept["spec"]["clusterIPs"], json!(["10.0.0.1"]));
        assert_eq!(kept["spec"]["ports"][0]["nodePort"], 30001);
        let mut inner = old.clone();
        inner["spec"]["type"] = "ClusterIP".into();
        let inner = prepared_for_update(&Service, "", inner, &old);
        assert!(inner["spec"]["ports"][0].get("nodePort").is_none());
        assert!(inner["spec"].get("externalTrafficPolicy").is_none());
        let mut moved = old.clone();
        moved["spec"]["clusterIP"] = "10.0.0.2".into();
        let moved = prepared_for_update(&Service, "", moved, &old);
        assert_eq!(
            update_errors(&Service, "", &moved, &old),
            ["spec.clusterIPs[0]: Invalid value: [\"10.0.0.2\"]: may not change once set"]
        );
    }

    #[test]
    fn external_traffic_policy_is_kept_while_externally_accessible() {
        let old = service_with_spec(json!({"type": "NodePort", "clusterIP": "10.0.0.1",
            "externalIPs": ["192.0.2.1"], "ports": [{"port": 80, "nodePort": 30001}]}));
        let mut inner = old.clone();
        inner["spec"]["type"] = "ClusterIP".into();
        let inner = prepared_for_update(&Service, "", inner, &old);
        assert_eq!(inner["spec"]["externalTrafficPolicy"], "Cluster");
        assert_eq!(update_errors(&Service, "", &inner, &old), Vec::<String>::new());
        let mut closed = inner.clone();
        meta::remove(&mut closed, &["spec", "externalIPs"]);
        let closed = prepared_for_update(&Service, "", closed, &inner);
        assert_eq!(closed["spec"].get("externalTrafficPolicy"), None);
        assert_eq!(update_errors(&Service, "", &closed, &inner), Vec::<String>::new());
    }

    #[test]
    fn the_table_shows_addresses_and_ports() {
        let mut object = service_with_spec(json!({"type": "LoadBalancer", "clusterIP": "10.0.0.1",
            "ports": [{"port": 80, "nodePort": 30001}, {"port": 53, "protocol": "UDP"}]}));
        let row = |service: &Value| {
            let cells = Service.cells(service, Timestamp::UNIX_EPOCH);
            (cells[2].clone(), cells[3].clone())
        };
        assert_eq!(row(&object), ("<pending>".into(), "80:30001/TCP,53/UDP".into()));
        object["status"]["loadBalancer"]["ingress"] = json!([{"ip": "1.2.3.4"}]);
        assert_eq!(row(&object).0, "1.2.3.4");
    }

    #[test]
    fn an_external_name_has_no_internal_traffic_policy() {
        let service = |kind: &str, policy: &str| {
            json!({"metadata": {"name": "mail"}, "spec": {"type": kind, "ports": [{"port": 25}],
                "externalName": "mail.example.com", "internalTrafficPolicy": policy}})
        };

        for policy in ["Cluster", "Local"] {
            let created = prepared_for_create(&Service, service("ExternalName", policy));
            assert_eq!(created["spec"].get("internalTrafficPolicy"), None);

            for old_type in ["ClusterIP", "NodePort", "LoadBalancer", "ExternalName"] {
                let old = service(old_type, policy);
                let new = prepared_for_update(&Service, "", service("ExternalName", policy), &old);
                assert_eq!(new["spec"].get("internalTrafficPolicy"), None, "{old_type}");
            }
        }

        let invalid = prepared_for_create(&Service, service("ExternalName", "Far"));
        let errors = create_errors(&Service, &invalid);
        assert!(errors.concat().contains("spec.internalTrafficPolicy"), "{errors:?}");
    }
}
