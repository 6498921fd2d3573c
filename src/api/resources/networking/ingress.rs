//! Ingress validation and table columns.
//!
//! Paths are validated strictly. If two proxies normalized a path differently, a request could bypass the
//! rule meant for it.

use std::collections::BTreeSet;
use std::net::IpAddr;

use serde_json::json;

use crate::api::resources::columns::{AGE, CellSource, list_at, or_placeholder, string_column};
use crate::api::resources::declarative::DeclarativeStrategy;
use crate::api::resources::field::{Errors, Field};
use crate::api::resources::rules::FieldValidationRule;
use crate::api::resources::{names, validate};
use crate::object::status::FieldError;
use crate::object::well_known::annotation;
use crate::object::{Value, meta};

pub(in crate::api::resources) const INGRESS: DeclarativeStrategy = DeclarativeStrategy {
    rules: &[
        ("spec", FieldValidationRule::Check(validate_backend_or_rules)),
        ("spec.rules[]", FieldValidationRule::Check(validate_rule)),
        ("spec.tls[].hosts[]", FieldValidationRule::Check(validate_host)),
        (
            "spec.tls[].secretName",
            FieldValidationRule::OptionalFormat(names::validate_dns_subdomain),
        ),
        (
            "spec.ingressClassName",
            FieldValidationRule::Check(|name, out| {
                validate::format_if_set(name, names::validate_dns_subdomain, out)
            }),
        ),
        ("", FieldValidationRule::Check(validate_class_annotation)),
    ],
    status_rules: &[
        (
            "status.loadBalancer.ingress[].ip",
            FieldValidationRule::OptionalFormat(names::validate_ip_address),
        ),
        (
            "status.loadBalancer.ingress[].hostname",
            FieldValidationRule::OptionalFormat(names::validate_dns_subdomain),
        ),
    ],
    warnings,
    generation: true,
    new_status: || Some(json!({ "loadBalancer": {} })),
    columns: &[
        string_column("Class"),
        string_column("Hosts"),
        string_column("Address"),
        string_column("Ports"),
        AGE,
    ],
    cells: &[
        CellSource::Or(&["spec", "ingressClassName"], "<none>"),
        CellSource::Computed(hosts_cell),
        CellSource::Computed(addresses_cell),
        CellSource::Computed(|object| {
            let plain = list_at(object, &["spec", "tls"]).is_empty();
            if plain { "80".into() } else { "80, 443".into() }
        }),
        CellSource::Age,
    ],
    ..DeclarativeStrategy::DEFAULT
};

const CLASS: &str = annotation::INGRESS_CLASS;
const PATH_TYPES: &[&str] = &["Exact", "ImplementationSpecific", "Prefix"];
const DISPLAYED_MAX: usize = 3;

fn warnings(new: &Value, old: Option<&Value>) -> Vec<String> {
    let annotated = meta::at(new, &["metadata", "annotations", CLASS]).is_some();
    if old.is_some() || !annotated || new["spec"]["ingressClassName"].is_string() {
        return Vec::new();
    }
    vec![format!("annotation {CLASS:?} is deprecated, please use 'spec.ingressClassName' instead")]
}

fn validate_class_annotation(root: &Field, out: &mut Errors) {
    // Compare the class annotation with `ingressClassName` only on create: stored Ingresses may conflict.
    if !meta::resource_version(root.value()).is_empty() {
        return;
    }
    let old = meta::text(root.value(), &["metadata", "annotations", CLASS]);
    let new = meta::text(root.value(), &["spec", "ingressClassName"]);
    if !old.is_empty() && !new.is_empty() && old != new {
        let detail = "must match `ingressClassName` when both are specified";
        out.push(FieldError::invalid(format!("annotations.{CLASS}"), old, detail));
    }
}

fn validate_backend_or_rules(spec: &Field, out: &mut Errors) {
    let default = spec.get("defaultBackend");
    let rules = spec.get("rules");
    if default.is_set() {
        validate_backend(&default, out);
    } else if rules.is_empty() {
        let detail = "either `defaultBackend` or `rules` must be specified";
        out.push(spec.invalid_with_value(rules.value().clone(), detail));
    }
}

fn validate_host(host: &Field, out: &mut Errors) {
    if host.str_or_empty().contains('*') {
        validate::string_format(host, names::validate_wildcard_subdomain, out);
    } else {
        validate::string_format(host, names::validate_dns_subdomain, out);
    }
}

fn validate_rule(rule: &Field, out: &mut Errors) {
    let name = rule.get("host");
    if name.str_or_empty().parse::<IpAddr>().is_ok() {
        out.push(name.invalid("must be a DNS name, not an IP address"));
    }
    if !name.str_or_empty().is_empty() {
        validate_host(&name, out);
    }

    let http = rule.get("http");
    if !http.is_set() {
        return;
    }
    let paths = http.get("paths");
    validate::require_non_empty(&paths, out);
    paths.items().for_each(|item| validate_path(&item, out));
}

fn validate_path(item: &Field, out: &mut Errors) {
    let path = item.get("path");
    let kind = item.get("pathType");
    let text = path.str_or_empty();
    match kind.str_or_empty() {
        _ if !kind.is_set() => {
            out.push(kind.required("pathType must be specified"));
            return;
        }
        "Exact" | "Prefix" => {
            if !text.starts_with('/') {
                out.push(path.invalid_with_value(text, "must be an absolute path"));
            }
            for sequence in ["//", "/./", "/../", "%2f", "%2F"] {
                if text.contains(sequence) {
                    out.push(path.invalid(format!("must not contain '{sequence}'")));
                }
            }
            for suffix in ["/..", "/."] {
                if text.ends_with(suffix) {
                    out.push(path.invalid(format!("cannot end with '{suffix}'")));
                }
            }
        }
        "ImplementationSpecific" => {
            if !text.is_empty() && !text.starts_with('/') {
                out.push(path.invalid("must be an absolute path"));
            }
        }
        _ => out.push(kind.not_supported(PATH_TYPES)),
    }

    validate_backend(&item.get("backend"), out);
}

fn validate_backend(backend: &Field, out: &mut Errors) {
    let resource = backend.get("resource");
    let service = backend.get("service");
    match (resource.is_set(), service.is_set()) {
        (true, true) => {
            out.push(
                backend.invalid_with_value("", "cannot set both resource and service backends"),
            );
        }
        (true, false) => {
            validate::format_if_set(&resource.get("apiGroup"), names::validate_dns_subdomain, out);
            for name in ["kind", "name"] {
                validate::required_format(&resource.get(name), names::validate_path_segment, out);
            }
        }
        (false, true) => {
            validate::required_format(&service.get("name"), names::validate_dns_label, out);

            let port = service.get("port");
            let name = port.get("name");
            let number = port.get("number");
            match (name.str_or_empty(), number.as_integer().unwrap_or(0)) {
                ("", 0) => out.push(backend.required("port name or number is required")),
                ("", _) => validate::port_number(&number, out),
                (_, 0) => validate::string_format(&name, names::validate_port_name, out),
                _ => out.push(
                    backend.invalid_with_value("", "cannot set both port name & port number"),
                ),
            }
        }
        (false, false) => {
            out.push(backend.invalid_with_value("", "resource or service backend is required"));
        }
    }
}

fn hosts_cell(object: &Value) -> Value {
    let rules = list_at(object, &["spec", "rules"]);
    let mut displayed: Vec<&str> = Vec::new();
    let mut more = false;
    for rule in rules {
        let host = meta::text(rule, &["host"]);
        more |= displayed.len() == DISPLAYED_MAX;
        if !more && !host.is_empty() {
            displayed.push(host);
        }
    }

    if displayed.is_empty() {
        return "*".into();
    }
    let text = displayed.join(",");
    if more {
        format!("{text} + {} more...", rules.len() - DISPLAYED_MAX).into()
    } else {
        text.into()
    }
}

fn addresses_cell(object: &Value) -> Value {
    let given: BTreeSet<&str> = list_at(object, &["status", "loadBalancer", "ingress"])
        .iter()
        .map(|item| or_placeholder(meta::text(item, &["ip"]), meta::text(item, &["hostname"])))
        .filter(|address| !address.is_empty())
        .collect();
    given.into_iter().collect::<Vec<_>>().join(",").into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::resources::testing::create_errors;

    #[test]
    fn paths_hosts_and_backends_are_checked() {
        let path = |kind: &str, path: &str, port: Value| {
            json!({"path": path, "pathType": kind,
                   "backend": {"service": {"name": "s", "port": port}}})
        };
        let object = json!({"spec": {"rules": [
            {"host": "a.b", "http": {"paths": [path("Prefix", "/a", json!({"number": 80}))]}},
            {"host": "1.2.3.4", "http": {"paths": [
                path("Exact", "/a//b", json!({"name": "http", "number": 80}))]}},
        ]}});
        assert_eq!(
            create_errors(&INGRESS, &object),
            [
                "spec.rules[1].host: Invalid value: \"1.2.3.4\": must be a DNS name, not an IP \
                 address",
                "spec.rules[1].http.paths[0].path: Invalid value: \"/a//b\": must not contain \
                 '//'",
                "spec.rules[1].http.paths[0].backend: Invalid value: \"\": cannot set both port \
                 name & port number",
            ]
        );
        assert_eq!(hosts_cell(&object), "a.b,1.2.3.4");
        assert_eq!(
            create_errors(&INGRESS, &json!({"spec": {}})),
            ["spec: Invalid value: null: either `defaultBackend` or `rules` must be specified"]
        );
    }
}
