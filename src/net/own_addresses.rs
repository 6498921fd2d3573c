//! Follows the addresses on this host's interfaces, and publishes those that the Node's status does not list
//! (`model::host_addresses`).
//!
//! The annotation is written when the node starts with other addresses than before, and when they change.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use k8s_openapi::api::core::v1::Node;
use serde_json::json;
use tokio::sync::watch;

use super::config::{IpStack, NetworkConfig};
use super::netlink::Result;
use super::podnet::changes::InterfaceChanges;
use super::podnet::links::{Link, Links};
use super::podnet::routes::IpAssignment;
use crate::client::{PatchKind, SharedClient, WriteOptions};
use crate::model::floating::Assignments;
use crate::model::host_addresses::{ADDRESSES_MAX, ANNOTATION};
use crate::model::ownership::holders::addresses_of;
use crate::reconcile::{Informer, Informers, Object};
use crate::stdx::net::ip::{DualStack, Family, IpCidr, is_routable};
use crate::stdx::tasks::backoff::Backoff;
use crate::stdx::tasks::blocking::spawn_blocking;
use crate::stdx::tasks::retry::Retry;
use crate::stdx::tasks::{RESTART, Tasks};

const RETRY: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(30));

/// The host's addresses, without those of the pod network and those that never leave their link.
#[derive(Clone, Debug, Default)]
pub(super) struct OwnAddresses {
    assignments: Vec<IpAssignment>,
    /// The subnets of Docker's bridges, in which the containers of plain Docker are.
    pub(super) docker_networks: BTreeSet<IpCidr>,
}

impl OwnAddresses {
    pub(super) fn contains(&self, address: IpAddr) -> bool {
        self.assignments.iter().any(|assigned| assigned.address == address)
    }

    /// Reads the addresses, and returns them if they differ from `self`. Blocks.
    fn read_changes(&self, stacks: DualStack<IpStack>) -> Result<Option<Self>> {
        let mut links = Links::open()?;
        let mut assignments = links.ip_addresses(Family::V4)?;
        assignments.extend(links.ip_addresses(Family::V6)?);

        let cluster_ranges = stacks.iter().flat_map(|stack| [stack.cluster, stack.service]);
        assignments.retain(|IpAssignment { address, .. }| {
            is_routable(*address) && !cluster_ranges.clone().any(|range| range.contains(*address))
        });
        if assignments == self.assignments {
            return Ok(None);
        }

        let mut bridges = links.links()?;
        bridges.retain(|link| is_docker_bridge(&link.name));
        let docker_networks = assignments
            .iter()
            .filter(|assigned| bridges.iter().any(|bridge| bridge.index == assigned.link))
            .map(|assigned| IpCidr::new(assigned.address, assigned.length))
            .collect();
        Ok(Some(Self { assignments, docker_networks }))
    }

    /// Returns the value that [`ANNOTATION`] should have on the host's Node. A floating address is left out,
    /// so that its failover causes no write.
    fn annotation_for(&self, node: &Node) -> Option<String> {
        let listed = addresses_of(node);
        let floating = Assignments::of(node);
        let is_of_docker = |address| self.docker_networks.iter().any(|it| it.contains(address));

        // Other hosts rarely have a route to Docker's bridges, so those are the first to exceed the limit.
        let others: BTreeSet<(bool, IpAddr)> = self
            .assignments
            .iter()
            .map(|assigned| assigned.address)
            .filter(|address| !listed.contains(address) && floating.get(*address).is_none())
            .map(|address| (is_of_docker(address), address))
            .collect();

        let entries = others.iter().take(ADDRESSES_MAX).map(|(_, address)| address.to_string());
        Some(Vec::from_iter(entries).join(",")).filter(|text| !text.is_empty())
    }
}

/// Returns whether a link has a name that Docker gives its bridges. `br-lan` is not one of them.
fn is_docker_bridge(name: &str) -> bool {
    let is_network_id = |id: &str| id.len() == 12 && id.bytes().all(|it| it.is_ascii_hexdigit());
    matches!(name, "docker0" | "docker_gwbridge")
        || name.strip_prefix("br-").is_some_and(is_network_id)
}

/// Returns the names of Docker's bridges. One that the user has named is recognized by its containers, whose
/// links Docker calls `veth` with seven hexadecimal digits. A bridge that also has other ports is the host's.
pub(super) fn docker_bridges(links: &[Link]) -> BTreeSet<String> {
    let is_container = |link: &Link| {
        let id = link.name.strip_prefix("veth").unwrap_or_default();
        id.len() == 7 && id.bytes().all(|digit| digit.is_ascii_hexdigit())
    };
    let mut has_only_containers = BTreeMap::new();
    for port in links {
        if let Some(bridge) = port.bridge {
            *has_only_containers.entry(bridge).or_insert(true) &= is_container(port);
        }
    }

    let bridges = links.iter().filter(|link| {
        is_docker_bridge(&link.name) || has_only_containers.get(&link.index) == Some(&true)
    });
    bridges.map(|link| link.name.clone()).collect()
}

/// Reads the host's addresses, and starts the tasks that follow and publish them.
pub(super) async fn start(
    config: &NetworkConfig,
    informers: &Informers,
    tasks: &Tasks,
) -> anyhow::Result<watch::Receiver<OwnAddresses>> {
    let stacks = config.stacks;
    let (sender, addresses) = watch::channel(OwnAddresses::default());
    refresh(&sender, stacks).await?;
    tasks.spawn_loop("host addresses", RESTART, move || follow(sender.clone(), stacks));

    // The kubelet has the same informer.
    let node = informers.selected("", &format!("metadata.name={}", config.node_name));
    let client = config.client.clone();
    let published = addresses.clone();
    tasks.spawn_loop("host address reports", RESTART, move || {
        let text_of = OwnAddresses::annotation_for;
        keep_annotation(node.clone(), client.clone(), ANNOTATION, published.clone(), text_of)
    });
    Ok(addresses)
}

async fn refresh(
    sender: &watch::Sender<OwnAddresses>,
    stacks: DualStack<IpStack>,
) -> anyhow::Result<()> {
    let known = sender.borrow().clone();
    if let Some(changed) = spawn_blocking(move || known.read_changes(stacks)).await?? {
        sender.send_replace(changed);
    }
    Ok(())
}

async fn follow(
    sender: watch::Sender<OwnAddresses>,
    stacks: DualStack<IpStack>,
) -> anyhow::Result<()> {
    let mut changes = InterfaceChanges::open()?;
    loop {
        refresh(&sender, stacks).await?;
        changes.changed().await?;
    }
}

/// Keeps the annotation `key` of this host's Node at the text that `text_of` makes of the latest value.
pub(super) async fn keep_annotation<T: Send + Sync>(
    own_node: Informer<Node>,
    client: SharedClient,
    key: &'static str,
    mut values: watch::Receiver<T>,
    text_of: fn(&T, &Node) -> Option<String>,
) -> anyhow::Result<()> {
    let mut node_changes = own_node.changes();
    let mut retry = Retry::new(RETRY);

    loop {
        if let Some(node) = own_node.list("").pop() {
            let wanted = text_of(&values.borrow_and_update(), &node);
            if node.annotation(key) != wanted.as_deref() {
                let patch = json!({"metadata": {"annotations": {key: wanted}}});
                let options = WriteOptions::default();
                let written = client.patch(&node.target(), PatchKind::Merge, patch, &options).await;
                if let Err(error) = written {
                    tracing::debug!(%error, key, "failed to annotate this host's Node");
                    retry.sleep().await;
                    continue;
                }
                retry = Retry::new(RETRY);
            }
        }

        tokio::select! {
            changed = node_changes.changed() => changed?,
            Ok(()) = values.changed() => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn own(addresses: impl IntoIterator<Item = IpAddr>) -> OwnAddresses {
        let assign = |address| IpAssignment { address, length: 24, link: 2 };
        OwnAddresses {
            assignments: addresses.into_iter().map(assign).collect(),
            docker_networks: ["172.17.0.0/16".parse().unwrap()].into(),
        }
    }

    #[test]
    fn the_annotation_lists_what_the_status_does_not_with_docker_last() {
        let addresses = json!([{"type": "InternalIP", "address": "10.0.0.1"}]);
        let node = Node::from_value(json!({"status": {"addresses": addresses}})).unwrap();
        assert_eq!(own([[10, 0, 0, 1].into()]).annotation_for(&node), None);

        let few = own([[10, 0, 0, 1], [172, 17, 0, 1], [192, 0, 2, 1]].map(IpAddr::from));
        assert_eq!(few.annotation_for(&node).unwrap(), "192.0.2.1,172.17.0.1");

        let many = own((0..100).map(|last| IpAddr::from([192, 0, 2, last])));
        assert_eq!(many.annotation_for(&node).unwrap().split(',').count(), ADDRESSES_MAX);
    }

    #[test]
    fn only_docker_names_its_bridges_by_an_id() {
        assert!(is_docker_bridge("docker0") && is_docker_bridge("br-0123456789ab"));
        assert!(!is_docker_bridge("br-ex") && !is_docker_bridge("br-storage-vlan"));
    }

    #[test]
    fn a_bridge_with_only_containers_is_dockers() {
        let link = |index, name: &str, bridge| Link {
            index,
            name: name.to_owned(),
            bridge,
            ..Link::default()
        };
        let links = [
            link(1, "br-mail", None),
            link(2, "veth01234ab", Some(1)),
            link(3, "br-lan", None),
            link(4, "veth56789cd", Some(3)),
            link(5, "eth0", Some(3)),
            link(6, "docker0", None),
        ];
        assert_eq!(Vec::from_iter(docker_bridges(&links)), ["br-mail", "docker0"]);
    }
}
