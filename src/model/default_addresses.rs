//! The addresses on which a node's Docker publishes the ports that name none.
//!
//! Hosts set these to 127.0.0.1 to keep such ports private. Each node reports them, so that the stack
//! controller can do the same.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::object::{Value, meta};

/// The Node's annotation with [`DefaultAddresses`] as JSON. A host with Docker's defaults has none.
pub(crate) const ANNOTATION: &str = "clusterd.io/docker-default-addresses";

/// The option of a network that has its default address.
pub(crate) const NETWORK_OPTION: &str = "com.docker.network.bridge.host_binding_ipv4";

/// `None` stands for all addresses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct DefaultAddresses {
    /// For `network_mode: bridge`.
    pub(crate) bridge: Option<IpAddr>,
    /// For all other networks.
    pub(crate) networks: Option<IpAddr>,
}

impl DefaultAddresses {
    /// Reads the content of Docker's `daemon.json`.
    pub(crate) fn of_daemon(settings: &Value) -> Self {
        let address = |value: &Value| {
            value.as_str()?.parse().ok().filter(|address: &IpAddr| !address.is_unspecified())
        };
        Self {
            bridge: address(&settings["ip"]),
            networks: address(&settings["default-network-opts"]["bridge"][NETWORK_OPTION]),
        }
    }

    /// Returns those of the first node that has any, because a port is otherwise published on all nodes.
    pub(crate) fn of_nodes(nodes: &[Value]) -> Self {
        let texts =
            nodes.iter().map(|node| meta::text(node, &["metadata", "annotations", ANNOTATION]));
        texts.filter_map(|text| serde_json::from_str(text).ok()).next().unwrap_or_default()
    }

    pub(crate) fn to_annotation(self) -> Option<String> {
        serde_json::to_string(&self).ok().filter(|_| self != Self::default())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_deployment_learns_the_settings_of_any_node() {
        let options = json!({"bridge": {NETWORK_OPTION: "127.0.0.1"}});
        let own =
            DefaultAddresses::of_daemon(&json!({"ip": "0.0.0.0", "default-network-opts": options}));
        assert_eq!(own, DefaultAddresses { bridge: None, networks: "127.0.0.1".parse().ok() });

        let node = json!({"metadata": {"annotations": {ANNOTATION: own.to_annotation()}}});
        assert_eq!(DefaultAddresses::of_nodes(&[json!({}), node]), own);
        assert_eq!(DefaultAddresses::of_daemon(&json!({})).to_annotation(), None);
    }
}
