//! Reads what Services and Gateways ask of the pool, also from the annotations of MetalLB and kube-vip.

use std::net::Ipv4Addr;

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::{Deserialize, Serialize};

use super::allocate::{Claim, Refusal, Sharing};
use crate::controllers::load_balancer::{current_ingress, ports};
use crate::model::floating::{
    ADDRESS_REQUESTS, CLASS_POOL_ANNOTATION, GATEWAY_CONTROLLER, GatewayGrant, KUBE_VIP_REQUEST,
    Settings,
};
use crate::reconcile::{Object, custom_kind};

const SHARING_KEYS: [&str; 3] = [
    "clusterd.io/allow-shared-ip",
    "metallb.io/allow-shared-ip",
    "metallb.universe.tf/allow-shared-ip",
];

pub(super) fn is_local(service: &Service) -> bool {
    let policy = service.spec.as_ref().and_then(|spec| spec.external_traffic_policy.as_deref());
    policy == Some("Local")
}

fn requested_address(service: &Service) -> Result<Option<Ipv4Addr>, Refusal> {
    let field = service.spec.as_ref().and_then(|spec| spec.load_balancer_ip.as_deref());
    let texts = ADDRESS_REQUESTS.iter().filter_map(|name| service.annotation(name)).chain(field);

    let mut requested = None;
    for text in texts.map(str::trim).filter(|text| !text.is_empty()) {
        let invalid = |_| Refusal::InvalidRequest(text.chars().take(100).collect());
        let address: Ipv4Addr = text.parse().map_err(invalid)?;
        if let Some(other) = requested.replace(address).filter(|other| *other != address) {
            return Err(Refusal::AmbiguousRequest(other, address));
        }
    }
    Ok(requested)
}

fn sharing(service: &Service) -> Sharing {
    let mut keys = SHARING_KEYS.iter().filter_map(|name| service.annotation(name));
    match keys.find(|key| !key.is_empty()) {
        Some(key) => Sharing::Key(key.to_owned()),
        None if service.annotation(KUBE_VIP_REQUEST).is_some() => Sharing::KubeVip,
        None => Sharing::Never,
    }
}

pub(super) fn service_claim(service: &Service, settings: &Settings) -> Result<Claim, Refusal> {
    let published = current_ingress(service);
    let mut published = published.iter().filter_map(|text| text.parse().ok());

    // A Service without a selector has endpoints of its own.
    let selector = match service.spec.as_ref().and_then(|spec| spec.selector.as_ref()) {
        Some(labels) => format!("{} {labels:?}", service.namespace()),
        None => service.key().to_string(),
    };

    Ok(Claim {
        claimant: format!("Service {}", service.key()),
        requested: requested_address(service)?,
        current: published.find(|address| settings.is_in_pool(*address)),
        sharing: sharing(service),
        ports: ports(service),
        selector,
        is_local: is_local(service),
    })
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

fn parse_all(addresses: &[Address]) -> impl Iterator<Item = Ipv4Addr> {
    addresses.iter().filter_map(|address| address.value.parse().ok())
}

/// What a Gateway needs.
pub(super) enum GatewayNeed {
    /// It names the ingress's address.
    Shared,
    /// It has no claims if it is not ours, or if its addresses are the user's business.
    Claims(Vec<Claim>),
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

    let claimant = format!("Gateway {}", gateway.key());
    let claim = Claim { claimant, sharing: Sharing::Gateway, ..Claim::default() };

    if gateway.spec.addresses.iter().any(|address| !address.value.is_empty()) {
        let named = parse_all(&gateway.spec.addresses);
        let ours = named.filter(|ip| settings.is_in_pool(*ip) || settings.api.contains(ip));
        let claims =
            ours.map(|ip| Claim { requested: Some(ip), current: Some(ip), ..claim.clone() });
        return GatewayNeed::Claims(claims.collect());
    }
    if !settings.has_pool() || class.annotation(CLASS_POOL_ANNOTATION).is_some() {
        return GatewayNeed::Claims(Vec::new());
    }

    // `kubectl replace` removes the annotation, but not the status.
    let current = match GatewayGrant::of(gateway) {
        Some(GatewayGrant::Address(address)) => Some(address),
        _ => parse_all(&gateway.status.addresses).find(|address| settings.is_in_pool(*address)),
    };
    GatewayNeed::Claims(vec![Claim { current, ..claim }])
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn claim(annotations: Value, field: &str) -> Result<Claim, Refusal> {
        let service = json!({"metadata": {"name": "s", "namespace": "ns", "annotations": annotations},
            "spec": {"loadBalancerIP": field}});
        service_claim(&serde_json::from_value(service).unwrap(), &Settings::default())
    }

    #[test]
    fn requests_and_keys_come_from_the_field_or_the_annotations() {
        let address = Some(Ipv4Addr::new(10, 0, 0, 5));
        assert_eq!(claim(json!({}), "").unwrap().requested, None);
        assert_eq!(claim(json!({}), "10.0.0.5").unwrap().requested, address);

        for name in ADDRESS_REQUESTS {
            assert_eq!(claim(json!({name: " 10.0.0.5"}), "10.0.0.5").unwrap().requested, address);
            let two = claim(json!({name: "10.0.0.5"}), "10.0.0.6");
            assert!(matches!(two, Err(Refusal::AmbiguousRequest(..))));
            let dual = claim(json!({name: "10.0.0.5,fd00::5"}), "");
            assert!(matches!(dual, Err(Refusal::InvalidRequest(_))));
        }
        for name in SHARING_KEYS {
            assert_eq!(
                claim(json!({name: "k"}), "").unwrap().sharing,
                Sharing::Key("k".to_owned())
            );
        }
    }
}
