//! Finds the published ports that a Service, or a pod of another stack, already has.
//!
//! A port may move between the services of one stack, because the deployment takes it from the old one.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use k8s_openapi::api::core::v1::{Pod, Service};

use super::Preparation;
use super::ports::{balanced_ports, pod_ports};
use crate::client::ListOptions;
use crate::compose::record::Record;
use crate::model::ownership::naming::Holder;
use crate::model::ownership::services::is_managed;
use crate::model::predicates::is_terminal;
use crate::model::stack::node_calls::PublishedPort;
use crate::model::stack::pods;
use crate::object::annotations::{SERVICE_LABEL, STACK_LABEL};
use crate::object::{Value, meta};
use crate::reconcile::Object;
use crate::stacks::error::Result;
use crate::stacks::objects::{SERVICE, items, service_label};
use crate::stacks::plan::obsolete;

/// Who has a port.
struct Use {
    /// `None` stands for all addresses.
    address: Option<IpAddr>,
    /// `None` stands for all nodes.
    node: Option<String>,
    /// Names the holder, and says how to free the port.
    text: String,
}

#[derive(Default)]
pub(super) struct TakenPorts {
    /// By the port without its address.
    uses: BTreeMap<PublishedPort, Vec<Use>>,
    /// The ports that the stack serves now. Another Service that lists one is only waiting for it.
    served: BTreeSet<PublishedPort>,
}

fn only_address(port: PublishedPort) -> Option<IpAddr> {
    port.address.filter(|address| !address.is_unspecified())
}

impl TakenPorts {
    fn add(
        &mut self,
        ports: impl IntoIterator<Item = PublishedPort>,
        node: Option<&str>,
        text: &str,
    ) {
        for port in ports {
            let node = node.map(str::to_owned);
            let found = Use { address: only_address(port), node, text: text.to_owned() };
            self.uses.entry(PublishedPort { address: None, ..port }).or_default().push(found);
        }
    }

    /// Notes the ports that a service of this deployment publishes on all nodes.
    pub(super) fn give(&mut self, service: &str, ports: &BTreeSet<PublishedPort>) {
        self.served.retain(|port| !ports.contains(port));
        self.add(ports.iter().copied(), None, &format!("{service}; remove it there"));
    }

    /// Names the first of a service's ports that is taken. A host port is taken only if that holds on each
    /// of the `nodes` that could run its pod. For a load balancer's ports, `nodes` is empty, and any node
    /// counts.
    pub(super) fn refusal(
        &self,
        service: &str,
        ports: &BTreeSet<PublishedPort>,
        nodes: &[String],
    ) -> Option<String> {
        ports.difference(&self.served).find_map(|&port| {
            let all = self.uses.get(&PublishedPort { address: None, ..port })?;
            let uses = Vec::from_iter(all.iter().filter(|other| {
                other.address.zip(only_address(port)).is_none_or(|(theirs, own)| theirs == own)
            }));

            let is_taken_on = |name: &String| {
                uses.iter().any(|other| other.node.as_ref().is_none_or(|node| node == name))
            };
            let text = &uses.first()?.text;
            nodes.iter().all(is_taken_on).then(|| {
                format!(
                    "{service}: the port {port} is published by {text}, or publish another port"
                )
            })
        })
    }
}

fn has_address(service: &Value) -> bool {
    !items(&service["status"]["loadBalancer"]["ingress"]).is_empty()
}

impl Preparation<'_> {
    /// Reads who has which port. With a pool of addresses, no Service has a port of the nodes.
    pub(super) async fn taken_ports(
        &self,
        record: &Record,
        prune: bool,
        has_pool: bool,
    ) -> Result<TakenPorts> {
        let scope = self.scope();
        let is_own = |namespace: &str, stack: Option<&str>| {
            namespace == scope.namespace && stack == Some(scope.name.as_str())
        };
        let describe =
            |holder: Holder| format!("{}; remove it there", holder.as_seen_from(&scope.namespace));

        let mut taken = TakenPorts::default();
        let (_, left) = obsolete(record, &self.live, prune);
        let left_services = BTreeSet::from_iter(left.iter().map(|object| service_label(object)));
        let advice =
            |service: &str| format!("{service}, which is no longer in the file; pass --prune");

        for pod in self.live.all_pods().filter(|pod| !pods::node(pod).is_empty()) {
            let service = pod.label(SERVICE_LABEL).unwrap_or_default();
            // A rollback stops such a service by itself.
            if left_services.contains(service) && !is_terminal(pod) && !self.is_rollback() {
                taken.add(pod_ports(pod), Some(pods::node(pod)), &advice(service));
            } else {
                taken.served.extend(pod_ports(pod));
            }
        }

        let options =
            ListOptions { label_selector: STACK_LABEL.to_owned(), ..ListOptions::default() };
        for pod in scope.list_containing::<Pod>("", &options, "hostPort").await? {
            let node = pods::node(&pod);
            let stays = !node.is_empty() && !pod.is_deleting() && !is_terminal(&pod);
            if stays && !is_own(pod.namespace(), pod.label(STACK_LABEL)) {
                taken.add(pod_ports(&pod), Some(node), &describe(Holder::new("Pod", pod.key())));
            }
        }
        if has_pool {
            return Ok(taken);
        }

        let all = ListOptions::default();
        for service in scope.list_containing::<Service>("", &all, "LoadBalancer").await? {
            let stays = is_managed(&service) && !service.is_deleting();
            if stays && !is_own(service.namespace(), service.label(STACK_LABEL)) {
                let text = describe(Holder::new("Service", service.key()));
                taken.add(balanced_ports(&service.to_value()), None, &text);
            }
        }

        let left = BTreeSet::from_iter(
            left.into_iter().filter(|object| SERVICE.matches(object)).map(meta::name),
        );
        for own in self.live.of_kinds(&[SERVICE]) {
            if left.contains(meta::name(own)) {
                taken.add(balanced_ports(own), None, &advice(service_label(own)));
            } else if has_address(own) {
                taken.served.extend(balanced_ports(own));
            }
        }
        Ok(taken)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn port(address: &str) -> BTreeSet<PublishedPort> {
        [PublishedPort { number: 8080, is_udp: false, address: address.parse().ok() }].into()
    }

    #[test]
    fn a_port_stays_with_the_stack_that_serves_it_and_goes_to_one_of_its_services() {
        let mut taken = TakenPorts::default();
        taken.add(port(""), None, "another");
        let text = taken.refusal("web", &port(""), &[]).unwrap();
        assert!(text.starts_with("web: the port 8080/tcp is published by another"), "{text}");

        taken.served = port("");
        assert_eq!(taken.refusal("web", &port(""), &[]), None);
        taken.give("web", &port(""));
        assert!(taken.refusal("api", &port(""), &[]).is_some());
    }

    #[test]
    fn a_host_port_needs_only_one_free_node_and_address() {
        let mut taken = TakenPorts::default();
        taken.add(port("127.0.0.1"), Some("a"), "another");
        let nodes = ["a".to_owned(), "b".to_owned()];

        assert!(taken.refusal("web", &port("127.0.0.1"), &nodes[..1]).is_some());
        assert!(taken.refusal("web", &port(""), &[]).is_some());
        assert_eq!(taken.refusal("web", &port("127.0.0.1"), &nodes), None);
        assert_eq!(taken.refusal("web", &port("127.0.0.2"), &nodes[..1]), None);
    }
}
