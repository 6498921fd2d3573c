//! Converts a service's networks to labels of its pods, and to a NetworkPolicy.

use std::collections::BTreeSet;

use super::output::Manifest;
use super::{Converter, label_value};
use crate::compose::isolation::{Isolation, NETWORK_PREFIX, Reach};
use crate::compose::project::model::Network;
use crate::object::container_settings::SharedNamespace;

impl Converter<'_> {
    /// Lets only the service's networks and its namespace's routes reach it, and everybody the `published`
    /// container ports.
    pub(super) fn add_policy(&mut self, published: BTreeSet<(u16, String)>) {
        let project = self.project;
        let inputs = self.inputs;
        let service = self.service;
        // A service in the network of another is subject to that one's policy. Its own policy matters on a
        // node of release 0.4.0, which would give it a network of its own.
        let has_joined = self.settings.joins.contains_key(&SharedNamespace::Network);
        let reach = if has_joined || service.network_mode.as_deref() == Some("none") {
            Reach::Nowhere
        } else if self.is_internal() {
            Reach::OwnNetworks
        } else {
            Reach::Anywhere
        };

        let mut isolation = Isolation {
            stack: &inputs.stack,
            keys: BTreeSet::new(),
            own_networks: BTreeSet::new(),
            named_networks: BTreeSet::new(),
            lacks_networks: service.networks.is_empty(),
            reach,
            published,
        };
        for key in service.networks.keys() {
            let Some(network) = project.networks.get(key) else { continue };
            self.join_network(key, network);
            if network.turns_off(Network::ICC) {
                continue;
            }

            isolation.keys.insert(label_value(key));
            // Other stacks join a network by its name, so those of a copy have none.
            if inputs.is_copy {
                continue;
            }
            match network.name.as_ref().or(network.external.then_some(key)) {
                Some(name) => isolation.named_networks.insert(name.clone()),
                None => isolation.own_networks.insert(format!("{}_{key}", inputs.stack)),
            };
        }

        let policy = isolation.policy(self.metadata(""));
        self.output.add(&self.locate("networks"), Manifest::NetworkPolicy(policy));
    }

    /// Whether the service has networks, and all of them are `internal`.
    pub(super) fn is_internal(&self) -> bool {
        let networks = &self.service.networks;
        let is_internal =
            |key: &String| self.project.networks.get(key).is_some_and(|network| network.internal);
        !networks.is_empty() && networks.keys().all(is_internal)
    }

    /// Labels the pods as members of a network.
    fn join_network(&mut self, key: &str, network: &Network) {
        let label = format!("{NETWORK_PREFIX}{}", label_value(key));
        self.pod_metadata.labels.get_or_insert_default().insert(label, "true".to_owned());

        let location = self.project.locate(&["networks", key]);
        if !matches!(network.driver.as_deref(), None | Some("bridge" | "overlay")) {
            let text = "pods have one network; use the driver bridge or overlay";
            self.output.refuse(&location, text);
        }
        if network.turns_off(Network::MASQUERADE) && !network.internal {
            let text = "a pod's outgoing connections always get its node's address; to forbid them, \
                        replace enable_ip_masquerade with `internal: true`";
            self.output.refuse(&location, text);
        }
    }
}
