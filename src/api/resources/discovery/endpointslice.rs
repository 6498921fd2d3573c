//! EndpointSlice defaulting, validation and table columns.
//!
//! Slices are limited in size, because every change sends the whole slice to every node.

use std::net::IpAddr;

use crate::api::resources::columns::{AGE, CellSource, list_at, string_column, strings_at};
use crate::api::resources::core::endpoints::validate_endpoint_ip;
use crate::api::resources::declarative::DeclarativeStrategy;
use crate::api::resources::defaulting::{list_items_mut, set_default};
use crate::api::resources::field::{Errors, Field};
use crate::api::resources::rules::FieldValidationRule;
use crate::api::resources::{names, validate};
use crate::object::{Value, meta};

const ENDPOINTS_MAX: usize = 1000;
const ADDRESSES_MAX: usize = 100;
const PORTS_MAX: usize = 20_000;
const HINTS_MAX: usize = 8;
/// Maximum number of ports or addresses in a table cell.
const DISPLAYED_MAX: usize = 3;

pub(in crate::api::resources) const ENDPOINT_SLICE: DeclarativeStrategy = DeclarativeStrategy {
    defaults: set_defaults,
    rules: &[
        ("addressType", FieldValidationRule::OneOf(&["FQDN", "IPv4", "IPv6"])),
        ("ports", FieldValidationRule::Check(validate_ports)),
        ("endpoints", FieldValidationRule::Check(validate_endpoint_count)),
        ("", FieldValidationRule::Check(validate_endpoints)),
    ],
    immutable: &["addressType"],
    warnings: |new, old| {
        let deprecated = old.is_none() && new["addressType"] == "FQDN";
        Vec::from_iter(
            deprecated.then(|| "spec.addressType: FQDN endpoints are deprecated".to_owned()),
        )
    },
    generation: true,
    columns: &[
        string_column("AddressType"),
        string_column("Ports"),
        string_column("Endpoints"),
        AGE,
    ],
    cells: &[
        CellSource::Text(&["addressType"]),
        CellSource::Computed(|object| {
            truncated_list(list_at(object, &["ports"]).iter().map(port_text).collect())
        }),
        CellSource::Computed(|object| {
            let endpoints = list_at(object, &["endpoints"]).iter();
            let addresses = endpoints.flat_map(|item| strings_at(item, &["addresses"]));
            truncated_list(addresses.map(str::to_owned).collect())
        }),
        CellSource::Age,
    ],
    ..DeclarativeStrategy::DEFAULT
};

fn set_defaults(object: &mut Value) {
    let Some(map) = object.as_object_mut() else { return };
    for port in list_items_mut(map, "ports").filter_map(Value::as_object_mut) {
        set_default(port, "name", "");
        set_default(port, "protocol", "TCP");
    }
}

fn port_text(port: &Value) -> String {
    match port.get("port").and_then(Value::as_i64) {
        Some(number) => number.to_string(),
        None => port.get("name").and_then(Value::as_str).unwrap_or("*").to_owned(),
    }
}

fn truncated_list(texts: Vec<String>) -> Value {
    match texts.len() {
        0 => "<unset>".into(),
        count if count > DISPLAYED_MAX => {
            let more = count - DISPLAYED_MAX;
            format!("{} + {more} more...", texts[..DISPLAYED_MAX].join(",")).into()
        }
        _ => texts.join(",").into(),
    }
}

fn validate_ports(list: &Field, out: &mut Errors) {
    if list.len() > PORTS_MAX {
        out.push(list.too_many(PORTS_MAX));
    }
    validate::unique_by_field(list, "name", out);
    for port in list.items() {
        let name = port.get("name");
        validate::optional_format(&name, names::validate_dns_label, out);

        validate::supported_value(&port.get("protocol"), validate::PROTOCOLS, out);
        validate::format_if_set(&port.get("appProtocol"), names::validate_qualified_name, out);
    }
}

fn validate_endpoint_count(list: &Field, out: &mut Errors) {
    if list.len() > ENDPOINTS_MAX {
        out.push(list.too_many(ENDPOINTS_MAX));
    }
}

fn validate_endpoints(root: &Field, out: &mut Errors) {
    let family = meta::text(root.value(), &["addressType"]);
    for endpoint in root.get("endpoints").items() {
        let addresses = endpoint.get("addresses");
        if addresses.is_empty() {
            out.push(addresses.required("must contain at least 1 address"));
        } else if addresses.len() > ADDRESSES_MAX {
            out.push(addresses.too_many(ADDRESSES_MAX));
        }
        addresses.items().for_each(|address| check_address(&addresses, &address, family, out));

        validate::format_if_set(&endpoint.get("nodeName"), names::validate_dns_subdomain, out);
        validate::labels(&endpoint.get("deprecatedTopology"), out);
        let host = endpoint.get("hostname");
        if host.is_set() {
            validate::string_format(&host, names::validate_dns_label, out);
        }

        let hints = endpoint.get("hints");
        for (list, format) in [
            ("forZones", names::validate_label_value as names::Format),
            ("forNodes", names::validate_dns_subdomain),
        ] {
            let list = hints.get(list);
            if list.len() > HINTS_MAX {
                out.push(list.too_many(HINTS_MAX));
            }
            validate::unique_by_field(&list, "name", out);
            list.items().for_each(|hint| validate::string_format(&hint.get("name"), format, out));
        }
    }
}

fn domain_name_errors(text: &str) -> Vec<String> {
    let name = text.strip_suffix('.').unwrap_or(text);
    let mut messages = names::validate_dns_subdomain(name);
    if !name.contains('.') {
        messages.push("should be a domain with at least two segments separated by dots".to_owned());
    }
    messages
}

fn check_address(list: &Field, address: &Field, family: &str, out: &mut Errors) {
    if family == "FQDN" {
        return validate::required_format(address, domain_name_errors, out);
    }

    if !matches!(family, "IPv4" | "IPv6") {
        return;
    }

    let before = out.len();
    validate::string_format(address, names::validate_canonical_ip, out);
    if out.len() > before {
        return;
    }

    let is_v4 = address.str_or_empty().parse::<IpAddr>().is_ok_and(|ip| ip.is_ipv4());
    if is_v4 != (family == "IPv4") {
        let detail = format!("must be an {family} address");
        out.push(list.invalid_with_value(address.str_or_empty(), detail));
    }
    validate_endpoint_ip(address, out);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::resources::testing::{create_errors, prepared_for_create};
    use serde_json::json;

    #[test]
    fn addresses_must_match_address_type() {
        let slice = prepared_for_create(
            &ENDPOINT_SLICE,
            json!({"addressType": "IPv4", "ports": [{"port": 80}],
                   "endpoints": [{"addresses": ["10.0.0.1"]}, {"addresses": ["fd00::1"]}]}),
        );
        assert_eq!(slice["ports"][0], json!({"port": 80, "name": "", "protocol": "TCP"}));
        assert_eq!(
            create_errors(&ENDPOINT_SLICE, &slice),
            ["endpoints[1].addresses: Invalid value: \"fd00::1\": must be an IPv4 address"]
        );
    }
}
