//! The risk of a workload whose pushed image was removed: it runs only until a container has to start.

use std::collections::BTreeMap;

use crate::model::risk::{Observation, Risk};
use crate::observability::diagnosis::images::{self, Images};
use crate::observability::diagnosis::inventory::Inventory;
use crate::observability::diagnosis::workloads;

pub(in crate::observability::diagnosis) fn assess(inventory: &Inventory) -> Vec<Observation> {
    let mut by_namespace = BTreeMap::new();
    let mut seen = Vec::new();

    for item in images::consumers(inventory) {
        let namespace = item.metadata.namespace.as_str();
        let of_namespace =
            by_namespace.entry(namespace).or_insert_with(|| Images::of(inventory, namespace));

        for name in of_namespace.missing_in(item) {
            seen.push(Observation {
                place: format!("{namespace}/{}", workloads::owner_of(inventory, item).name),
                command: Some(images::push_command(namespace, name)),
                ..Risk::ImageInUseRemoved.seen(format!("{name} was removed"))
            });
        }
    }
    seen
}
