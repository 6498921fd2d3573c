//! Finds the node that runs on this machine.

use crate::model::view::{self, nodes::Node};
use crate::object::{Value, meta};
use crate::stdx::encoding::text;

pub(crate) fn hostname() -> String {
    rustix::system::uname().nodename().to_string_lossy().to_lowercase()
}

pub(crate) fn find(nodes: &[Value]) -> Option<String> {
    let boot_id = text::read("/proc/sys/kernel/random/boot_id")
        .inspect_err(|error| tracing::debug!(%error, "failed to read the boot ID"))
        .unwrap_or_default();
    find_by_identity(nodes, boot_id.trim(), &hostname())
}

/// Nodes in containers share the boot ID of their host.
fn find_by_identity(nodes: &[Value], boot_id: &str, hostname: &str) -> Option<String> {
    let here = nodes.iter().filter(|node| {
        let own = view::read::<Node>(node).status.node_info.boot_id;
        !own.is_empty() && own == boot_id
    });
    match here.map(meta::name).collect::<Vec<_>>()[..] {
        [only] => Some(only.to_owned()),
        ref several => several.contains(&hostname).then(|| hostname.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn node(name: &str, boot_id: &str) -> Value {
        json!({"metadata": {"name": name}, "status": {"nodeInfo": {"bootID": boot_id}}})
    }

    #[test]
    fn the_local_node_has_this_boot_id() {
        let nodes = [node("a", "1"), node("b", "2"), node("c", "2")];
        assert_eq!(find_by_identity(&nodes, "1", "other").as_deref(), Some("a"));
        assert_eq!(find_by_identity(&nodes, "2", "c").as_deref(), Some("c"));
        assert_eq!(find_by_identity(&nodes, "2", "other"), None);
        assert_eq!(find_by_identity(&nodes, "3", "a"), None);
    }
}
