//! Asks the hosts to examine themselves, within a bounded time and number of requests.

use std::time::Duration;

use bytes::Bytes;

use crate::interfaces::fan_out::NodeCall;
use crate::interfaces::service::Permission;
use crate::model::risk::{HostReport, NODE_SERVICE, Observation};
use crate::object::well_known::label::CONTROL_PLANE;
use crate::observability::diagnosis::inquiry::Inquiry;
use crate::observability::diagnosis::inventory::{Inventory, Item, Kind};
use crate::stdx::budget::MIB;

const HOSTS_MAX: usize = 100;
const TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the reports of all hosts as one.
pub(super) async fn examine(inquiry: &Inquiry, inventory: &Inventory) -> HostReport {
    let mut all = HostReport::default();

    // The reports have paths, settings and errors, as the hosts' logs do.
    let may_read_hosts = inquiry.caller.namespaces(Permission::GET_NODE_LOGS).is_all();
    if !may_read_hosts || inventory.list(Kind::NODE, "").is_none() {
        all.not_checked.push("risks of hosts: you need list on nodes and get on nodes/log".into());
        return all;
    }
    if inventory.list(Kind::SECRET, "").is_none() {
        all.not_checked.push("alert receivers, tokens and certificates in hidden Secrets".into());
    }

    let fan_out = &inquiry.context.fan_out;
    let names = select(fan_out.nodes(), inventory, &mut all.not_checked);
    let call = NodeCall {
        service: NODE_SERVICE,
        path: "",
        body: Bytes::new(),
        timeout: TIMEOUT,
        bytes_max: 4 * MIB,
    };

    match fan_out.gather_from(names, &call).await {
        Ok(gathered) => {
            all.not_checked.extend(gathered.failures.iter().map(|it| format!("risks of {it}")));
            for (host, body) in gathered.responses {
                add(&mut all, &host, &body);
            }
        }
        Err(status) => all.not_checked.push(format!("risks of hosts: {}", status.message)),
    }
    all
}

/// Chooses the hosts to ask, with the masters first. It leaves out the hosts that would not answer anyway.
fn select(names: Vec<String>, inventory: &Inventory, not_checked: &mut Vec<String>) -> Vec<String> {
    let total = names.len();
    let mut selected = Vec::new();

    for name in names {
        match inventory.get(Kind::NODE, "", &name).found() {
            Some(node) if is_silent(node) => {}
            Some(node) if !node.metadata.labels.contains_key(CONTROL_PLANE) => selected.push(name),
            _ => selected.insert(0, name),
        }
    }

    selected.truncate(HOSTS_MAX);
    if selected.len() < total {
        not_checked.push(format!(
            "risks of {} of {total} hosts: they are down, or beyond the first {HOSTS_MAX}",
            total - selected.len()
        ));
    }
    selected
}

fn is_silent(node: &Item) -> bool {
    node.condition("Ready").is_none_or(|ready| ready.status == "Unknown")
}

pub(super) fn add(all: &mut HostReport, host: &str, body: &[u8]) {
    let report = serde_json::from_slice(body).unwrap_or_else(|error| HostReport {
        not_checked: vec![format!("invalid response: {error}")],
        ..HostReport::default()
    });

    for observation in report.observations {
        all.observations.push(Observation { place: host.to_owned(), ..observation });
    }
    for note in report.not_checked {
        all.not_checked.push(format!("risks of node {host:?}: {note}"));
    }
}
