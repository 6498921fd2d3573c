//! Warnings about IP addresses and ranges that are not in canonical form, for all kinds.
//!
//! Many clients compare addresses as text, and take two spellings for two addresses.

use std::net::{IpAddr, Ipv4Addr};

use super::field::Field;
use super::{names, rules};
use crate::object::{Gvk, Value};

/// Warnings are response headers, whose number and size clients limit.
const WARNINGS_MAX: usize = 50;
/// No spelling of an address or range in practical use is longer.
const TEXT_BYTES_MAX: usize = 64;

/// Returns the warnings for a write to an object or its subresource. Pod specs have their own.
pub(in crate::api) fn of_object(gvk: &Gvk, subresource: &str, object: &Value) -> Vec<String> {
    let mut out = Vec::new();
    warn_at(&Field::root(object), address_paths(gvk, subresource), &mut out);
    out
}

fn address_paths(gvk: &Gvk, subresource: &str) -> &'static [&'static str] {
    match (gvk.group.as_str(), gvk.kind.as_str(), subresource) {
        ("", "Endpoints", "") => &["subsets[].addresses[].ip", "subsets[].notReadyAddresses[].ip"],
        ("", "Node", "") => &["spec.podCIDRs[]"],
        ("", "Pod", "status") => &["status.podIPs[].ip", "status.hostIPs[].ip"],
        ("", "Service", "") => &[
            "spec.clusterIPs[]",
            "spec.externalIPs[]",
            "spec.loadBalancerIP",
            "spec.loadBalancerSourceRanges[]",
        ],
        ("", "Service", "status") | ("networking.k8s.io", "Ingress", "status") => {
            &["status.loadBalancer.ingress[]"]
        }
        ("networking.k8s.io", "NetworkPolicy", "") => &[
            "spec.ingress[].from[].ipBlock.cidr",
            "spec.ingress[].from[].ipBlock.except[]",
            "spec.egress[].to[].ipBlock.cidr",
            "spec.egress[].to[].ipBlock.except[]",
        ],
        _ => &[],
    }
}

/// Warns about the addresses and ranges at `paths` below `parent`.
pub(super) fn warn_at(parent: &Field, paths: &[&str], out: &mut Vec<String>) {
    for path in paths {
        rules::visit_path(parent, path, &mut |field| {
            // For a load balancer, upstream names the list item and not its `ip`.
            let text = field.value().as_str().unwrap_or_else(|| field.get("ip").str_or_empty());
            if out.len() < WARNINGS_MAX
                && let Some(advice) = spelling_advice(text)
            {
                out.push(format!("{}: {advice}", field.path()));
            }
        });
    }
}

fn spelling_advice(text: &str) -> Option<String> {
    // The IPv4 parser accepts only the canonical form.
    if text.len() > TEXT_BYTES_MAX || text.parse::<Ipv4Addr>().is_ok() {
        return None;
    }

    if let Some((address, length)) = names::parse_cidr(text) {
        let canonical = format!("{address}/{length}");
        return (address.is_ipv6() && canonical != text).then(|| {
            format!(
                "IPv6 CIDR value {text:?} should be in RFC 5952 canonical format ({canonical:?})"
            )
        });
    }

    let parsed = text.parse::<IpAddr>().or_else(|_| names::without_leading_zeros(text).parse());
    let address = parsed.ok()?.to_canonical();
    let canonical = address.to_string();
    if address.is_ipv4() {
        return Some(format!("non-standard IP address {text:?} is invalid: use {canonical:?}"));
    }

    (canonical != text).then(|| {
        format!("IPv6 address {text:?} should be in RFC 5952 canonical format ({canonical:?})")
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_status_write_gets_a_limited_number_of_warnings_about_the_status() {
        let gvk = Gvk::new("", "v1", "Service");
        let service = json!({
            "spec": {"externalIPs": ["2001:db8::1", "192.0.2.1", "nonsense"]},
            "status": {"loadBalancer": {"ingress": vec![json!({"ip": "2001:DB8::1"}); 60]}},
        });
        assert!(of_object(&gvk, "", &service).is_empty());

        let warnings = of_object(&gvk, "status", &service);
        assert_eq!(warnings.len(), WARNINGS_MAX);
        assert!(warnings[1].starts_with("status.loadBalancer.ingress[1]: IPv6 address"));
    }
}
