//! The machines that store metrics and logs, and the connection to each.
//!
//! A master without a node (`--disable-agent`) stores data too. Its tunnels use its peer certificate and are
//! registered under that user name, because an agent on the same host may have the master's name.

use std::collections::BTreeSet;
use std::sync::Arc;

use async_trait::async_trait;
use http::{Request, Response};
use k8s_openapi::api::core::v1::Node;

use super::registry::NodeRegistry;
use crate::api::masters::records::{self, MemberRecords};
use crate::api::storage;
use crate::certificates::member;
use crate::interfaces::fan_out::NodeDirectory;
use crate::interfaces::node::NodeBody;
use crate::model::host_reachability::{self, HOST_UNREACHABLE};
use crate::object::status::Result;
use crate::store::{Entry, KeyRange, Keyspace, Store};

/// The cluster's Nodes and masters, according to this master's copy of the store.
pub struct ClusterDirectory {
    pub store: Store,
    pub registry: Arc<NodeRegistry>,
}

impl ClusterDirectory {
    fn masters(&self) -> MemberRecords {
        let mut masters = records::list(&self.store);
        masters.retain(|_, master| !master.removed);
        masters
    }

    pub(crate) fn master_names(&self) -> Vec<String> {
        self.masters().into_iter().map(|(id, master)| self.unique_name(id, master.name)).collect()
    }

    pub(crate) fn other_masters(&self) -> Vec<String> {
        let others = self.masters().into_iter().filter(|(id, _)| *id != self.store.member_id());
        others.map(|(id, master)| self.unique_name(id, master.name)).collect()
    }

    /// Returns the ID of the master with one of the [`Self::master_names`].
    pub(crate) fn member_id(&self, name: &str) -> Option<u64> {
        let mut masters = self.masters().into_iter();
        masters.find_map(|(id, master)| (self.unique_name(id, master.name) == name).then_some(id))
    }

    fn stored_node(&self, name: &str) -> Option<Arc<Entry>> {
        self.store.view(Keyspace::Kubernetes).get(&storage::key("nodes", "", "", name))
    }

    pub(crate) fn has_node(&self, name: &str) -> bool {
        self.stored_node(name).is_some()
    }

    /// Whether the leader has recorded the node's host as unreachable.
    pub(crate) fn is_unreachable(&self, name: &str) -> bool {
        let Some(entry) = self.stored_node(name) else { return false };

        // Few nodes have the condition at all, so most need not be decoded.
        str::from_utf8(&entry.value).is_ok_and(|text| text.contains(HOST_UNREACHABLE))
            && serde_json::from_slice::<Node>(&entry.value)
                .is_ok_and(|node| host_reachability::is_unreachable(&node))
    }

    /// Returns a master's name, or its user name if an agent has the same name.
    fn unique_name(&self, id: u64, name: String) -> String {
        let user = member::user(id);
        if self.registry.has(&user) && self.registry.has(&name) { user } else { name }
    }
}

#[async_trait]
impl NodeDirectory for ClusterDirectory {
    fn names(&self) -> Vec<String> {
        let start = storage::key("nodes", "", "", "");
        let view = self.store.view(Keyspace::Kubernetes);
        let range = KeyRange::prefix(start.clone());
        let nodes = view.range(&range, None);
        let mut names: BTreeSet<String> =
            nodes.map(|it| String::from_utf8_lossy(&it.key[start.len()..]).into_owned()).collect();

        names.extend(self.master_names());
        names.into_iter().collect()
    }

    fn leader(&self) -> Option<String> {
        let id = self.store.leadership().borrow().leader_id?;
        Some(self.unique_name(id, self.masters().remove(&id)?.name))
    }

    async fn call(&self, name: &str, request: Request<NodeBody>) -> Result<Response<NodeBody>> {
        let mut aliases = Vec::new();
        if !self.registry.has(name) {
            let same_name = self.masters().into_iter().filter(|(_, master)| master.name == name);
            aliases.extend(same_name.map(|(id, _)| member::user(id)));
        }
        self.registry.call_with_aliases(name, &aliases, request).await
    }
}
