//! Reads what Services and Gateways ask of the pool, also from the annotations of MetalLB and kube-vip.

use std::collections::BTreeMap;
use std::net::IpAddr;

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::{Deserialize, Serialize};

use super::allocate::{AddressRequest, Refusal, Sharing};
use crate::controllers::common::service_pods::ip_families;
use crate::model::floating::{
    ADDRESS_REQUESTS, CLASS_POOL_ANNOTATION, GATEWAY_CONTROLLER, GatewayGrant, KUBE_VIP_REQUEST,
    SHARING_KEYS, Settings,
};
use crate::model::ownership::naming::Holder;
use crate::model::ownership::services::{Frontends, ports};
use crate::reconcile::{Object, custom_kind};
use crate::stdx::net::ip::{DualStack, Family, HasFamily};

pub(super) fn is_local(service: &Service) -> bool {
    let policy = service.spec.as_ref().and_then(|spec| spec.external_traffic_policy.as_deref());
    policy == Some("Local")
}

fn requested_addresses(service: &Service) -> Result<BTreeMap<Family, IpAddr>, Refusal> {
    let field = service.spec.as_ref().and_then(|spec| spec.load_balancer_ip.as_deref());
    let texts = ADDRESS_REQUESTS.iter().filter_map(|name| service.annotation(name)).chain(field);

    let mut requested = BTreeMap::new();
    for text in texts.map(str::trim).filter(|text| !text.is_empty()) {
        let invalid = |_| Refusal::InvalidRequest(text.chars().take(100).collect());
        let addresses: DualStack<IpAddr> = text.parse().map_err(invalid)?;

        for address in addresses.iter().map(|address| address.to_canonical()) {
            let other = requested.insert(address.family(), address);
            if let Some(other) = other.filter(|other| *other != address) {
                return Err(Refusal::AmbiguousRequest(other, address));
            }
        }
    }
    Ok(requested)
}

fn requires_dual_stack(service: &Service) -> bool {
    let policy = service.spec.as_ref().and_then(|spec| spec.ip_family_policy.as_deref());
    policy == Some("RequireDualStack")
}

fn first_in_pool(addresses: &[IpAddr], family: Family, settings: &Settings) -> Option<IpAddr> {
    addresses.iter().copied().find(|ip| ip.family() == family && settings.is_in_pool(*ip))
}

fn sharing(service: &Service) -> Sharing {
    let mut keys = SHARING_KEYS.iter().filter_map(|name| service.annotation(name));
    match keys.find(|key| !key.is_empty()) {
        Some(key) => Sharing::Key(key.to_owned()),
        None if service.annotation(KUBE_VIP_REQUEST).is_some() => Sharing::KubeVip,
        None => Sharing::Never,
    }
}

/// Returns a claim for each of the Service's families, in their order.
pub(super) fn service_claims(
    service: &Service,
    settings: &Settings,
) -> Result<Vec<AddressRequest>, Refusal> {
    let families = ip_families(service);
    let requested = requested_addresses(service)?;
    if let Some(address) = requested.values().find(|ip| families.get(ip.family()).is_none()) {
        return Err(Refusal::OtherFamily(*address));
    }

    let own = Frontends::of(service);
    let published: Vec<IpAddr> =
        own.published.iter().copied().filter(|address| own.has(*address, None)).collect();

    // A Service without a selector has endpoints of its own.
    let selector = match service.spec.as_ref().and_then(|spec| spec.selector.as_ref()) {
        Some(labels) => format!("{} {labels:?}", service.namespace()),
        None => service.key().to_string(),
    };

    // A Service that only prefers two families is content with the one that the pool has.
    let needs_all = families.secondary().is_none() || requires_dual_stack(service);
    let needed = families.iter().filter(|family| {
        needs_all || requested.contains_key(family) || settings.has_pool_of(*family)
    });

    let claims = needed.map(|family| AddressRequest {
        claimant: Holder::new("Service", service.key()),
        family,
        requested: requested.get(&family).copied(),
        current: first_in_pool(&published, family, settings),
        sharing: sharing(service),
        ports: ports(service),
        selector: selector.clone(),
        is_local: is_local(service),
    });
    Ok(claims.collect())
}

/// The fields of a GatewayClass that say who gives its Gateways their addresses.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(super) struct GatewayClass {
    metadata: ObjectMeta,
    spec: ClassSpec,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
struct ClassSpec {
    controller_name: String,
}

/// The addresses of a Gateway.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(super) struct Gateway {
    pub(super) metadata: ObjectMeta,
    pub(super) spec: GatewaySpec,
    status: GatewayStatus,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct GatewaySpec {
    pub(super) gateway_class_name: String,
    addresses: Vec<Address>,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
struct GatewayStatus {
    addresses: Vec<Address>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default)]
struct Address {
    value: String,
}

custom_kind!(
    GatewayClass,
    "gateway.networking.k8s.io",
    "v1",
    "gatewayclasses",
    ClusterResourceScope
);
custom_kind!(Gateway, "gateway.networking.k8s.io", "v1", "gateways", NamespaceResourceScope);

fn parse_all(addresses: &[Address]) -> impl Iterator<Item = IpAddr> {
    addresses.iter().filter_map(|address| address.value.parse().ok())
}

/// What a Gateway needs.
pub(super) enum GatewayNeed {
    /// It names the ingress's address.
    Shared,
    /// It has no claims if it is not ours, or if its addresses are the user's business.
    Claims(Vec<AddressRequest>),
}

fn gateway_claim(gateway: &Gateway, family: Family) -> AddressRequest {
    AddressRequest::new(Holder::new("Gateway", gateway.key()), family, Sharing::Gateway)
}

pub(super) fn gateway_need(
    gateway: &Gateway,
    class: Option<&GatewayClass>,
    settings: &Settings,
) -> GatewayNeed {
    let Some(class) = class.filter(|class| class.spec.controller_name == GATEWAY_CONTROLLER) else {
        return GatewayNeed::Claims(Vec::new());
    };
    if parse_all(&gateway.spec.addresses).any(|address| settings.ingress.contains(&address)) {
        return GatewayNeed::Shared;
    }

    if gateway.spec.addresses.iter().any(|address| !address.value.is_empty()) {
        let named = parse_all(&gateway.spec.addresses);
        let ours = named.filter(|ip| settings.is_in_pool(*ip) || settings.api.contains(ip));
        let claims = ours.map(|ip| AddressRequest {
            requested: Some(ip),
            current: Some(ip),
            ..gateway_claim(gateway, ip.family())
        });
        return GatewayNeed::Claims(claims.collect());
    }
    if !settings.has_pool() || class.annotation(CLASS_POOL_ANNOTATION).is_some() {
        return GatewayNeed::Claims(Vec::new());
    }

    // A Gateway that has stopped naming an address has it only in its status.
    let current: Vec<IpAddr> = match GatewayGrant::of(gateway) {
        Some(GatewayGrant::Address(addresses)) => addresses.iter().collect(),
        _ => parse_all(&gateway.status.addresses).collect(),
    };

    let families = Family::ALL.into_iter().filter(|family| settings.has_pool_of(*family));
    let claims = families.map(|family| AddressRequest {
        current: first_in_pool(&current, family, settings),
        ..gateway_claim(gateway, family)
    });
    GatewayNeed::Claims(claims.collect())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn claim(annotations: Value, field: &str) -> Result<AddressRequest, Refusal> {
        let service = json!({"metadata": {"name": "s", "namespace": "ns", "annotations": annotations},
            "spec": {"loadBalancerIP": field}});
        let service = serde_json::from_value(service).unwrap();
        Ok(service_claims(&service, &Settings::default())?.remove(0))
    }

    #[test]
    fn requests_and_keys_come_from_the_field_or_the_annotations() {
        let address = Some(IpAddr::from([10, 0, 0, 5]));
        assert_eq!(claim(json!({}), "").unwrap().requested, None);
        assert_eq!(claim(json!({}), "10.0.0.5").unwrap().requested, address);

        for name in ADDRESS_REQUESTS {
            assert_eq!(claim(json!({name: " 10.0.0.5"}), "10.0.0.5").unwrap().requested, address);
            let two = claim(json!({name: "10.0.0.5"}), "10.0.0.6");
            assert!(matches!(two, Err(Refusal::AmbiguousRequest(..))));
            let dual = claim(json!({name: "10.0.0.5,fd00::5"}), "");
            assert!(matches!(dual, Err(Refusal::OtherFamily(_))));
            let repeated = claim(json!({name: "10.0.0.5,10.0.0.6"}), "");
            assert!(matches!(repeated, Err(Refusal::InvalidRequest(_))));
        }
        for name in SHARING_KEYS {
            assert_eq!(
                claim(json!({name: "k"}), "").unwrap().sharing,
                Sharing::Key("k".to_owned())
            );
        }
    }
}
