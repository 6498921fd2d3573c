//! Divides the desired state of a frontend between IPVS and nftables. Pure functions of the elements that
//! the nftables mode would install.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use super::socket::{Destination, DestinationChange, WEIGHT};
use crate::net::proxy::layout::{EndpointSelectionChain, LOCAL_SLOTS, Set};
use crate::net::proxy::merged::Table;
use crate::net::proxy::planner::{
    self, ElementKey, Elements, Frontend, Protocol, Value, dispatch_key, endpoint_bytes,
    frontend_key,
};
use crate::stdx::net::ip::{Family, HasFamily};

/// The sets in which the elements of a frontend depend on the proxy mode.
pub(super) const FRONTEND_SETS: [Set; 3] = [Set::Services, Set::Endpoints, Set::Sticky];

/// The desired state of a frontend that IPVS serves.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct VirtualService {
    /// The ClientIP session affinity timeout.
    pub(super) persistence_seconds: Option<u32>,
    /// If empty, the virtual service exists only until its connections have ended.
    pub(super) endpoints: BTreeSet<SocketAddr>,
    /// The frontend's elements in [`FRONTEND_SETS`].
    pub(super) elements: Elements,
}

/// Returns the frontend whose virtual service an element affects. A node port has no address.
///
/// A cluster IP that forwards all ports has none: IPVS accepts the port 0 only with session affinity.
pub(super) fn frontend_of(element: &ElementKey, family: Family) -> Option<Frontend> {
    let frontend = planner::frontend_of(element, family)?;
    (element.0 != Set::Allowed && frontend.port != 0).then_some(frontend)
}

/// Returns whether nftables gets an element unchanged. The others go through [`virtual_service`].
pub(super) fn bypasses_ipvs(element: &ElementKey, family: Family) -> bool {
    !FRONTEND_SETS.contains(&element.0)
        || frontend_of(element, family).is_none_or(|frontend| frontend.address.is_unspecified())
}

/// Plans one address and port. Returns `None` if no Service has it.
pub(super) fn virtual_service(
    desired: &Table,
    frontend: Frontend,
    node_addresses: &BTreeSet<IpAddr>,
) -> Option<VirtualService> {
    let key = frontend_key(&frontend);
    let any_address = Frontend { address: frontend.address.family().unspecified(), ..frontend };
    let find = |by_address: Set, by_node_port: Set| {
        let on_node = node_addresses.contains(&frontend.address);
        let node_port = on_node.then(|| (by_node_port, dispatch_key(&any_address)));
        let mut candidates = [(by_address, key.clone())].into_iter().chain(node_port);
        candidates.find(|element| desired.get(element).is_some())
    };

    let Some(dispatch) = find(Set::Services, Set::NodePorts) else {
        return find(Set::Refused, Set::RefusedNodePorts).map(|_| VirtualService::default());
    };
    let Value::Pick(pick) = *desired.get(&dispatch)? else { return None };

    // The owners of host ports and cluster DNS have no namespace.
    if desired.owner(&dispatch)?.namespace.is_empty() || frontend.address.is_loopback() {
        return None;
    }

    let source = if pick.node_port { frontend_key(&any_address) } else { key.clone() };
    let endpoints = |first: u32, count: u32| -> Vec<SocketAddr> {
        let keys = (first..first + count).map(|slot| [&source[..], &slot.to_ne_bytes()].concat());
        let endpoint = |key| match desired.get(&(Set::Endpoints, key))? {
            Value::Endpoint(endpoint) => Some(*endpoint),
            _ => None,
        };
        keys.filter_map(endpoint).collect()
    };

    let (for_ipvs, for_dnat) = match pick.local {
        Some(local) => (endpoints(LOCAL_SLOTS, local), endpoints(0, pick.slots)),
        None => (endpoints(0, pick.slots), Vec::new()),
    };

    Some(VirtualService {
        persistence_seconds: pick.sticky,
        endpoints: for_ipvs.into_iter().collect(),
        elements: nftables_elements(&key, pick, &for_dnat),
    })
}

/// Returns the elements that pass a frontend to IPVS: its selection chain, without the endpoints. With
/// `externalTrafficPolicy: Local`, the chain still DNATs pods and this host, to the endpoints `for_dnat`.
fn nftables_elements(
    key: &[u8],
    pick: EndpointSelectionChain,
    for_dnat: &[SocketAddr],
) -> Elements {
    // For IPVS, the chain only needs to know whether there are endpoints.
    let chain = match pick.local {
        Some(local) => EndpointSelectionChain { local: Some(local.min(1)), ..pick },
        None => EndpointSelectionChain { slots: pick.slots.min(1), sticky: None, ..pick },
    };
    let chain = EndpointSelectionChain { node_port: false, ..chain };

    let mut elements = Elements::from([((Set::Services, key.to_vec()), Value::Pick(chain))]);
    for (slot, endpoint) in (0_u32..).zip(for_dnat) {
        let slot = [key, &slot.to_ne_bytes()].concat();
        elements.insert((Set::Endpoints, slot), Value::Endpoint(*endpoint));
        if chain.sticky.is_some() {
            let key = [key, &endpoint_bytes(endpoint)].concat();
            elements.insert((Set::Sticky, key), Value::Member);
        }
    }
    elements
}

/// Returns the changes to the destinations of a virtual service, additions first.
///
/// A removed endpoint gets weight 0, so that its connections continue, and is deleted once they have
/// ended. UDP flows have no end, so they move to another endpoint at once.
pub(super) fn destination_changes(
    protocol: Protocol,
    existing: &[Destination],
    wanted: &BTreeSet<SocketAddr>,
) -> Vec<DestinationChange> {
    let known: BTreeSet<_> = existing.iter().map(|destination| destination.address).collect();
    let mut changes: Vec<_> =
        wanted.difference(&known).copied().map(DestinationChange::Add).collect();

    let mut removals = Vec::new();
    for &Destination { address, weight, connections } in existing {
        if wanted.contains(&address) {
            changes.extend(
                (weight != WEIGHT).then_some(DestinationChange::SetWeight(address, WEIGHT)),
            );
        } else if protocol == Protocol::Udp || (weight == 0 && connections == 0) {
            removals.push(DestinationChange::Delete(address));
        } else if weight != 0 {
            // Even without connections: one may have been opened since they were counted.
            removals.push(DestinationChange::SetWeight(address, 0));
        }
    }

    changes.append(&mut removals);
    changes
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;
    use std::sync::Arc;

    use serde_json::json;

    use super::*;
    use crate::interfaces::node::PortMapping;
    use crate::net::proxy::merged::Delta;
    use crate::net::proxy::planner::{NodeInfo, ReservedPorts, ServiceState};
    use crate::object::annotations::ALL_PORTS;
    use crate::reconcile::ObjectKey;

    const NODE: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 168, 7, 1));

    fn desired_table(spec: serde_json::Value, endpoints: serde_json::Value) -> Table {
        annotated_table(json!({}), spec, endpoints)
    }

    fn annotated_table(
        annotations: serde_json::Value,
        mut spec: serde_json::Value,
        endpoints: serde_json::Value,
    ) -> Table {
        spec["clusterIP"] = json!("10.43.1.1");
        spec["type"] = json!("NodePort");
        spec["ports"] = json!([{"port": 80, "nodePort": 30080}]);
        let slice =
            json!({"addressType": "IPv4", "ports": [{"port": 8080}], "endpoints": endpoints});
        let service = json!({"metadata": {"annotations": annotations}, "spec": spec});
        let state = ServiceState {
            service: Arc::new(serde_json::from_value(service).unwrap()),
            slices: vec![Arc::new(serde_json::from_value(slice).unwrap())],
        };
        let node = NodeInfo { name: "here".into(), dns: [10, 43, 0, 10].into() };
        let elements =
            planner::plan(&state, &node, None, &ReservedPorts::default(), &Default::default());
        let mut table = Table::default();
        table.set(ObjectKey::new("default", "web"), elements, &mut Delta::new());
        table
    }

    fn two_endpoints() -> serde_json::Value {
        json!([{"addresses": ["10.42.0.2"], "nodeName": "here"}, {"addresses": ["10.42.1.2"]}])
    }

    /// Returns the IPVS endpoints and the values of the nftables elements of a frontend.
    fn describe(table: &Table, frontend: &str) -> Option<String> {
        let at: SocketAddr = frontend.parse().unwrap();
        let frontend = Frontend { address: at.ip(), protocol: Protocol::Tcp, port: at.port() };
        let service = virtual_service(table, frontend, &BTreeSet::from([NODE]))?;
        assert!(
            service
                .elements
                .keys()
                .all(|element| frontend_of(element, Family::V4) == Some(frontend))
        );
        let values = service.elements.values().map(|value| match value {
            Value::Pick(pick) => format!(" {pick}"),
            Value::Endpoint(endpoint) => format!(" {endpoint}"),
            _ => " member".to_owned(),
        });
        Some(format!("{:?}{}", service.endpoints, values.collect::<String>()))
    }

    #[test]
    fn cluster_ip_and_node_port_move_their_endpoints_to_ipvs() {
        let table = desired_table(json!({"sessionAffinity": "ClientIP"}), two_endpoints());
        for frontend in ["10.43.1.1:80", "192.168.7.1:30080"] {
            let expected = "{10.42.0.2:8080, 10.42.1.2:8080} pick-1";
            assert_eq!(describe(&table, frontend).unwrap(), expected);
        }
        for frontend in ["10.43.1.1:81", "127.0.0.1:30080", "192.168.7.2:30080", "0.0.0.0:30080"] {
            assert_eq!(describe(&table, frontend), None, "{frontend}");
        }
        let table = desired_table(json!({}), json!([]));
        assert_eq!(describe(&table, "192.168.7.1:30080").unwrap(), "{}", "it may still drain");
    }

    #[test]
    fn a_cluster_ip_with_all_ports_stays_in_nftables() {
        let table = annotated_table(json!({ALL_PORTS: "true"}), json!({}), two_endpoints());
        let of_cluster_ip = FRONTEND_SETS.map(|set| table.with_prefix(set, &[10, 43, 1, 1]));
        let elements: Vec<_> = of_cluster_ip.into_iter().flatten().map(|(key, _)| key).collect();
        assert_eq!(elements.len(), 3 * 3, "a chain and two endpoints for each protocol");
        assert!(elements.iter().all(|key| bypasses_ipvs(key, Family::V4)));
        assert!(elements.iter().all(|key| frontend_of(key, Family::V4).is_none()));
        assert_eq!(describe(&table, "10.43.1.1:80"), None);
        let node_port = describe(&table, "192.168.7.1:30080");
        assert_eq!(node_port.unwrap(), "{10.42.0.2:8080, 10.42.1.2:8080} pick-1");

        let table = desired_table(json!({}), two_endpoints());
        let (listed_port, _) = table.with_prefix(Set::Services, &[]).next().unwrap();
        assert!(!bypasses_ipvs(listed_port, Family::V4));
    }

    #[test]
    fn local_policy_keeps_dnat_for_internal_clients() {
        let table = desired_table(json!({"externalTrafficPolicy": "Local"}), two_endpoints());
        assert_eq!(
            describe(&table, "192.168.7.1:30080").unwrap(),
            "{10.42.0.2:8080} pick-2-local-1 10.42.0.2:8080 10.42.1.2:8080"
        );
    }

    #[test]
    fn host_port_takes_precedence_and_stays_in_nftables() {
        for host_ip in [None, Some(NODE)] {
            let mut table = desired_table(json!({}), two_endpoints());
            let port =
                PortMapping { host_ip, protocol: "TCP".into(), host_port: 30080, pod_port: 1 };
            let elements = planner::host_ports(&[([10, 42, 0, 9].into(), port)], Family::V4);
            table.set(ObjectKey::new("", ""), elements, &mut Delta::new());
            assert_eq!(describe(&table, "192.168.7.1:30080"), None);
        }
    }

    #[test]
    fn removed_endpoints_drain_unless_they_use_udp() {
        use DestinationChange::{Add, Delete, SetWeight};
        let at = |port| SocketAddr::new(Ipv4Addr::LOCALHOST.into(), port);
        let existing = [(1, 1, 0), (2, 0, 3), (3, 0, 0), (4, 0, 1), (5, 1, 1)].map(
            |(port, weight, connections)| Destination { address: at(port), weight, connections },
        );
        let wanted = BTreeSet::from([at(4), at(5), at(6)]);
        assert_eq!(
            destination_changes(Protocol::Tcp, &existing, &wanted),
            [Add(at(6)), SetWeight(at(4), 1), SetWeight(at(1), 0), Delete(at(3))]
        );
        assert_eq!(
            destination_changes(Protocol::Udp, &existing, &wanted)[2..],
            [Delete(at(1)), Delete(at(2)), Delete(at(3))]
        );
    }
}
