//! Refuses an upgrade while a node runs a release that is too old.
//!
//! The masters of the previous release accept such a node, and would start the upgrade. The new masters would
//! then refuse the node before its turn has come.

use crate::cluster::upgrades::preflight::list_names;
use crate::object::oldest_release::{self, OLDEST};
use crate::object::{Value, meta};

/// The names of the nodes that run a release before [`OLDEST`].
#[derive(Debug, thiserror::Error)]
#[error(
    "the upgrade cannot start, and nothing was changed. These nodes run a release before \
     {OLDEST}: {}. Upgrade them to {OLDEST} first, with the `clusterd upgrade` of that release \
     or by replacing their executable by hand. To leave out agents that are offline, pass \
     --skip-unavailable",
    list_names(.0)
)]
pub(super) struct OldNodes(Vec<String>);

/// Fails if one of the Nodes is too old. With `skip_unavailable`, those that are offline do not count.
pub(super) fn check<'a>(
    nodes: impl IntoIterator<Item = &'a Value>,
    skip_unavailable: bool,
) -> Result<(), OldNodes> {
    let mut names = Vec::new();
    for node in nodes {
        let version = meta::text(node, &["status", "nodeInfo", "kubeletVersion"]);
        let is_skipped = skip_unavailable && is_offline(node);
        if !is_skipped && oldest_release::check_git_version(version).is_err() {
            names.push(meta::name(node).to_owned());
        }
    }

    if names.is_empty() { Ok(()) } else { Err(OldNodes(names)) }
}

/// Returns whether a node has stopped reporting. A node that reports that it is not ready is still online.
fn is_offline(node: &Value) -> bool {
    let mut conditions = node["status"]["conditions"].as_array().into_iter().flatten();
    conditions.any(|condition| condition["type"] == "Ready" && condition["status"] == "Unknown")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn node(name: &str, release: &str, ready: &str) -> Value {
        let status = json!({
            "nodeInfo": {"kubeletVersion": format!("v1.36.2+clusterd.{release}.1a2b3c4")},
            "conditions": [{"type": "Ready", "status": ready}],
        });
        json!({"metadata": {"name": name}, "status": status})
    }

    #[test]
    fn old_nodes_are_named_with_the_step_unless_they_are_offline_and_skipped() {
        let nodes = [
            node("current", "0.4.0", "True"),
            node("ready", "0.3.0", "True"),
            node("unready", "0.3.0", "False"),
            node("offline", "0.2.0", "Unknown"),
        ];

        let message = check(&nodes, false).unwrap_err().to_string();
        let expected = "before 0.4.0: ready, unready, offline. Upgrade them to 0.4.0 first";
        assert!(message.contains(expected), "{message}");

        assert_eq!(check(&nodes, true).unwrap_err().0, ["ready", "unready"]);
        check(&[node("offline", "0.3.0", "Unknown")], true).unwrap();
    }

    #[test]
    fn nodes_of_the_previous_release_and_nodes_without_a_status_pass() {
        let nodes = [node("offline", "0.4.0", "Unknown"), json!({"metadata": {"name": "new"}})];
        check(&nodes, false).unwrap();
    }
}
