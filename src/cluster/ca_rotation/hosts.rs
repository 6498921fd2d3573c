//! The hosts that take part in a CA rotation, and how far each has come.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::api::masters::ca_rotation::{self as state, HostId, HostReport, Rotation};
use crate::api::masters::records;
use crate::api::objects::Objects;
use crate::certificates::member::id_text;
use crate::object::node_identity::{CA_ROTATION, IDENTITY_KEY};
use crate::object::status::Result;
use crate::object::{Value, meta};
use crate::store::Store;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Host {
    pub(crate) name: String,
    /// The member ID of a master.
    pub(crate) member: Option<u64>,
    /// Whether the host's Node is not Ready. A master without a Node is never taken for offline.
    pub(crate) is_offline: bool,
    /// The value of the Node's [`CA_ROTATION`] annotation.
    #[serde(skip)]
    pub(super) signal: String,
    pub(crate) report: HostReport,
}

impl Host {
    pub(crate) fn is_left_behind(&self, rotation: &Rotation) -> bool {
        self.member.is_none() && rotation.choices.left_behind.contains(&self.name)
    }

    /// Returns whether the current stage cannot end without this host.
    pub(crate) fn is_awaited(&self, rotation: &Rotation) -> bool {
        self.report.confirmed < Some(rotation.stage) && !self.is_left_behind(rotation)
    }
}

/// Returns the value of the [`CA_ROTATION`] annotation that asks for the current stage.
pub(super) fn signal_for(rotation: &Rotation) -> String {
    format!("{}/{}", rotation.id, rotation.stage.as_str())
}

pub(super) fn signal_of(node: &Value) -> &str {
    meta::text(node, &["metadata", "annotations", CA_ROTATION])
}

fn is_ready(node: &Value) -> bool {
    let conditions = meta::at(node, &["status", "conditions"]).and_then(Value::as_array);
    conditions.into_iter().flatten().any(|one| one["type"] == "Ready" && one["status"] == "True")
}

/// Whether a Node is an agent's. Only an agent binds its Node to a key. Other Nodes are those of masters, or
/// were made by hand.
pub(super) fn is_agent(node: &Value) -> bool {
    !meta::text(node, &["metadata", "annotations", IDENTITY_KEY]).is_empty()
}

/// Returns the masters, including learners, and then the agents.
pub(super) fn list(store: &Store, objects: &dyn Objects) -> Result<Vec<Host>> {
    // An agent removes its signal after it has confirmed. Reading its Node first never shows neither.
    let nodes = objects.list("nodes", "", "");
    let records = records::list(store);

    let mut hosts = Vec::new();
    for member in store.members().ids().collect::<BTreeSet<_>>() {
        let name = records.get(&member).map_or_else(|| id_text(member), |it| it.name.clone());
        let node = nodes.iter().find(|node| meta::name(node) == name);
        hosts.push(Host {
            name,
            member: Some(member),
            is_offline: node.is_some_and(|node| !is_ready(node)),
            signal: String::new(),
            report: state::read_report(store, &HostId::Master(member))?,
        });
    }

    let masters: BTreeSet<String> = hosts.iter().map(|host| host.name.clone()).collect();
    for node in nodes.iter().filter(|node| is_agent(node) && !masters.contains(meta::name(node))) {
        let name = meta::name(node).to_owned();
        hosts.push(Host {
            report: state::read_report(store, &HostId::Agent(name.clone()))?,
            name,
            member: None,
            is_offline: !is_ready(node),
            signal: signal_of(node).to_owned(),
        });
    }
    Ok(hosts)
}
