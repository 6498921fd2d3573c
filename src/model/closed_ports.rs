//! The ports that a node's firewall closes to clients outside the cluster.
//!
//! A published port answers only if the host's firewall admits it. Each node reports what its firewall
//! closes, so that `why` and `stack deploy` can name the command that opens a port.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The Node's annotation with a JSON list of [`ClosedPorts`]. A host without a firewall has none.
pub(crate) const ANNOTATION: &str = "clusterd.io/closed-ports";

/// Stands for the port's number in a command.
pub(crate) const PORT_PLACEHOLDER: &str = "{port}";

/// The most nodes that one message names.
const NAMED_NODES_MAX: usize = 3;

/// Ports of one protocol that the same commands open.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct ClosedPorts {
    /// The protocol in lower case, such as `tcp`.
    pub(crate) protocol: String,
    /// The first and the last port of each range.
    pub(crate) ports: Vec<[u16; 2]>,
    pub(crate) commands: Vec<String>,
}

/// Returns the commands that open a port. There are none if the port is open.
pub(crate) fn commands_to_open(closed: &[ClosedPorts], protocol: &str, port: u16) -> Vec<String> {
    let entries = closed.iter().filter(|entry| {
        entry.protocol.eq_ignore_ascii_case(protocol)
            && entry.ports.iter().any(|[first, last]| (*first..=*last).contains(&port))
    });

    // The last of equal commands stays, because a reload must follow the commands that it applies.
    let mut commands = Vec::new();
    for template in entries.flat_map(|entry| &entry.commands) {
        let command =
            template.replace(PORT_PLACEHOLDER, &port.to_string()).replace(char::is_control, "");
        commands.retain(|earlier| *earlier != command);
        commands.push(command);
    }
    commands
}

/// What the firewalls of all nodes close.
#[derive(Default)]
pub(crate) struct Firewalls {
    by_node: BTreeMap<String, Vec<ClosedPorts>>,
}

/// A port that is closed on some nodes.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ClosedPort {
    /// A sentence that names the port and the nodes.
    pub(crate) summary: String,
    /// A line for the shell that opens the port on those nodes.
    pub(crate) command: String,
}

impl Firewalls {
    /// Adds a node with the value of its [`ANNOTATION`].
    pub(crate) fn add(&mut self, node: &str, annotation: &str) {
        if let Ok(closed) = serde_json::from_str(annotation) {
            self.by_node.insert(node.to_owned(), closed);
        }
    }

    /// Returns one entry for each group of nodes on which the same command opens the port.
    pub(crate) fn closing(&self, protocol: &str, port: u16) -> Vec<ClosedPort> {
        let mut groups = BTreeMap::<String, Vec<&str>>::new();
        for (node, closed) in &self.by_node {
            let commands = commands_to_open(closed, protocol, port);
            if !commands.is_empty() {
                groups.entry(commands.join(" && ")).or_default().push(node);
            }
        }

        let protocol = protocol.to_ascii_lowercase();
        let entries = groups.into_iter().map(|(command, nodes)| {
            let mut names = nodes[..nodes.len().min(NAMED_NODES_MAX)].join(", ");
            if nodes.len() > NAMED_NODES_MAX {
                names += &format!(" and {} more", nodes.len() - NAMED_NODES_MAX);
            }

            let summary =
                format!("The firewall on {names} closes {port}/{protocol} to clients outside.");
            ClosedPort { summary, command }
        });
        entries.collect()
    }
}

/// Returns the port on which clients outside reach a port of a Service of this type, if they can.
pub(crate) fn published_port<T>(service_type: &str, port: T, node_port: Option<T>) -> Option<T> {
    match service_type {
        "LoadBalancer" => Some(port),
        "NodePort" => node_port,
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_closed_port_is_named_with_its_nodes_and_its_command() {
        let annotation = r#"[{"protocol":"tcp","ports":[[0,21],[23,65535]],"commands":["ufw allow {port}/tcp"]}]"#;
        let mut firewalls = Firewalls::default();
        firewalls.add("a", annotation);
        firewalls.add("b", annotation);
        firewalls.add("c", "");

        let expected = ClosedPort {
            summary: "The firewall on a, b closes 5432/tcp to clients outside.".to_owned(),
            command: "ufw allow 5432/tcp".to_owned(),
        };
        assert_eq!(firewalls.closing("TCP", 5432), [expected]);
        assert!(firewalls.closing("TCP", 22).is_empty());
        assert!(firewalls.closing("UDP", 5432).is_empty());
    }
}
