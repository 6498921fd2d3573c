//! `topology-mode: Auto`: shares a Service's ready endpoints among the zones, in proportion to their CPUs.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointHints, ForZone};

use crate::object::quantity::Quantity;
use crate::object::well_known::{annotation, label};
use crate::reconcile::Object as _;

/// An endpoint may get this percentage of an equal share of the traffic, as upstream allows.
const LOAD_PERCENT_MAX: u128 = 120;

/// Why a Service gets no hints.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub(super) enum NoHints {
    #[error("the node {0} has no zone label, or no allocatable CPU")]
    IncompleteNode(String),
    #[error("fewer than two zones have a ready node that is not a master")]
    OneZone,
    #[error("an endpoint is on a node without a zone label")]
    EndpointWithoutZone,
    #[error("the ready endpoints are too few to share among {0} zones without overloading some")]
    TooFewEndpoints(usize),
}

/// The deprecated annotation takes precedence.
pub(super) fn is_requested(service: &Service) -> bool {
    let mode = service.annotation(annotation::TOPOLOGY_AWARE_HINTS);
    matches!(mode.or(service.annotation(annotation::TOPOLOGY_MODE)), Some("Auto" | "auto"))
}

/// What a node adds to its zone.
#[derive(PartialEq)]
pub(super) struct Weight<'a> {
    zone: &'a str,
    cpu: &'a str,
}

impl<'a> Weight<'a> {
    /// Masters and nodes that are not ready are assumed to send no traffic.
    pub(super) fn of(node: &'a Node) -> Option<Self> {
        let status = node.status.as_ref()?;
        let mut conditions = status.conditions.iter().flatten();
        let is_ready = conditions.any(|it| it.type_ == "Ready" && it.status == "True");
        let role = node.label(label::CONTROL_PLANE).or(node.label(label::LEGACY_MASTER));

        let cpu = status.allocatable.as_ref().and_then(|all| all.get("cpu"));
        (is_ready && role.is_none()).then(|| Self {
            zone: node.label(label::ZONE).unwrap_or(""),
            cpu: cpu.map_or("", |cpu| &cpu.0),
        })
    }
}

/// The allocatable millicores of each zone.
pub(super) struct Zones(BTreeMap<String, u128>);

impl Zones {
    pub(super) fn of(nodes: &[Arc<Node>]) -> Result<Self, NoHints> {
        let mut zones = BTreeMap::new();

        for node in nodes {
            let Some(Weight { zone, cpu }) = Weight::of(node) else { continue };
            let millis = Quantity::parse(cpu).map_or(0, |cpu| cpu.millis());
            if zone.is_empty() || millis <= 0 {
                return Err(NoHints::IncompleteNode(node.name().to_owned()));
            }
            *zones.entry(zone.to_owned()).or_default() += millis as u128;
        }

        if zones.len() < 2 { Err(NoHints::OneZone) } else { Ok(Self(zones)) }
    }

    /// Gives each ready endpoint one zone: its own, unless another zone has too few. Changes nothing if it
    /// fails.
    pub(super) fn assign(&self, mut endpoints: Vec<&mut Endpoint>) -> Result<(), NoHints> {
        endpoints.retain(|it| it.conditions.as_ref().is_some_and(|it| it.ready == Some(true)));
        if endpoints.iter().any(|it| it.zone.as_deref().is_none_or(str::is_empty)) {
            return Err(NoHints::EndpointWithoutZone);
        }
        // The same endpoints must get the same hints.
        endpoints.sort_unstable_by(|one, other| one.addresses.cmp(&other.addresses));

        let mut missing = self.minimums(endpoints.len())?;
        let mut spare = Vec::new();
        let mut in_idle_zones = Vec::new();
        for endpoint in endpoints {
            let zone = endpoint.zone.clone().unwrap_or_default();
            set_hint(endpoint, &zone);
            match missing.get_mut(zone.as_str()) {
                None => in_idle_zones.push(endpoint),
                Some(0) => spare.push(endpoint),
                Some(count) => *count -= 1,
            }
        }

        let vacancies = missing.into_iter().flat_map(|(zone, n)| std::iter::repeat_n(zone, n));
        for (endpoint, zone) in in_idle_zones.into_iter().chain(spare).zip(vacancies) {
            set_hint(endpoint, zone);
        }
        Ok(())
    }

    /// Returns how many endpoints each zone needs so that none of them is overloaded.
    fn minimums(&self, endpoints: usize) -> Result<BTreeMap<&str, usize>, NoHints> {
        let total: u128 = self.0.values().sum();

        let mut minimums = BTreeMap::new();
        for (zone, cpu) in &self.0 {
            let needed = (cpu * endpoints as u128 * 100).div_ceil(total * LOAD_PERCENT_MAX);
            minimums.insert(zone.as_str(), needed.max(1) as usize);
        }

        if minimums.values().sum::<usize>() > endpoints {
            return Err(NoHints::TooFewEndpoints(self.0.len()));
        }
        Ok(minimums)
    }
}

fn set_hint(endpoint: &mut Endpoint, zone: &str) {
    let for_zones = Some(vec![ForZone { name: zone.to_owned() }]);
    endpoint.hints = Some(EndpointHints { for_zones, for_nodes: None });
}

#[cfg(test)]
pub(super) mod tests {
    use serde_json::json;

    use super::*;

    pub(crate) fn node(zone: &str, cpu: u32) -> Arc<Node> {
        let node = json!({"metadata": {"name": "n", "labels": {label::ZONE: zone}},
            "status": {"allocatable": {"cpu": cpu.to_string()},
                "conditions": [{"type": "Ready", "status": "True"}]}});
        Arc::new(Node::from_value(node).unwrap())
    }

    /// Takes the CPUs of the zones a, b and c, and a letter for each endpoint's zone. Returns the hints.
    fn hints(cpus: &[u32], zones: &str) -> Result<String, NoHints> {
        let nodes = ["a", "b", "c"].into_iter().zip(cpus).map(|(zone, cpu)| node(zone, *cpu));
        let endpoints = zones.char_indices().map(|(index, zone)| {
            json!({"addresses": [format!("10.0.0.{index}")], "zone": zone.to_string().trim(),
                "conditions": {"ready": true}})
        });
        let mut endpoints: Vec<Endpoint> = serde_json::from_value(endpoints.collect()).unwrap();

        Zones::of(&nodes.collect::<Vec<_>>())?.assign(endpoints.iter_mut().rev().collect())?;
        let hints = endpoints.into_iter().flat_map(|it| it.hints.unwrap().for_zones.unwrap());
        Ok(hints.map(|hint| hint.name).collect())
    }

    #[test]
    fn endpoints_serve_their_own_zone_unless_another_has_too_few() {
        assert_eq!(hints(&[4, 4, 4], "cab").unwrap(), "cab");
        assert_eq!(hints(&[4, 4, 4], "aaaaaa").unwrap(), "aabbcc");
        assert_eq!(hints(&[2, 6], "aabb").unwrap(), "abbb");
        assert_eq!(hints(&[4, 4], "aaaabbb").unwrap(), "aaaabbb");
        assert_eq!(hints(&[4, 4], "aaaabbz").unwrap(), "aaaabbb");
    }

    #[test]
    fn there_are_no_hints_where_they_could_overload_an_endpoint() {
        assert_eq!(hints(&[4, 4], ""), Err(NoHints::TooFewEndpoints(2)));
        assert_eq!(hints(&[4, 4], "aab"), Err(NoHints::TooFewEndpoints(2)));
        assert_eq!(hints(&[4, 4], "a "), Err(NoHints::EndpointWithoutZone));
        assert_eq!(hints(&[4], "aa"), Err(NoHints::OneZone));
        assert_eq!(hints(&[4, 0], "ab"), Err(NoHints::IncompleteNode("n".to_owned())));
    }

    #[test]
    fn masters_and_nodes_that_are_not_ready_have_no_weight() {
        let mut master = Node::clone(&node("a", 4));
        master.metadata.labels.as_mut().unwrap().insert(label::CONTROL_PLANE.into(), "".into());
        let mut down = Node::clone(&node("a", 4));
        down.status.as_mut().unwrap().conditions = None;

        assert!(Weight::of(&master).is_none() && Weight::of(&down).is_none());
    }
}
