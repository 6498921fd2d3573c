//! Chooses the writes that go through when the store's disk is nearly full.
//!
//! They are those that keep the API's picture of the cluster true, and those that remove things. A write is
//! examined only after the store has refused it, so a cluster with free space pays nothing.

use super::decode;
use crate::object::{Value, meta};
use crate::store::Room;

/// Events of the built-in components are far smaller.
const EVENT_BYTES_MAX: usize = 8 * 1024;

/// The resources whose updates all report or react to the state of the cluster: heartbeats and elections,
/// taints, ready addresses, and the use and release of volumes.
const STATE_RESOURCES: [&[u8]; 5] = [
    b"leases.coordination.k8s.io/",
    b"nodes/",
    b"endpoints/",
    b"endpointslices.discovery.k8s.io/",
    b"persistentvolumes/",
];

/// The fields that change when an object's status is reported or its deletion is prepared.
const BOOKKEEPING: [&[&str]; 5] = [
    &["status"],
    &["metadata", "finalizers"],
    &["metadata", "managedFields"],
    &["metadata", "ownerReferences"],
    &["metadata", "resourceVersion"],
];

/// Returns the room that the store needs to make this write from its reserve, or `None` if the write has to
/// wait for free space. `old` and `new` are the stored bytes, if the object exists.
pub(super) fn required_room(key: &[u8], old: Option<&[u8]>, new: Option<&[u8]>) -> Option<Room> {
    // A removal writes too, if it releases quota.
    let Some(new) = new else { return Some(Room::Statuses) };
    if key.starts_with(b"events/") {
        return (new.len() <= EVENT_BYTES_MAX).then_some(Room::Events);
    }

    let old = old?;
    let is_state = STATE_RESOURCES.iter().any(|prefix| key.starts_with(prefix));
    (is_state || reports_or_removes(decode(old).ok()?, decode(new).ok()?)).then_some(Room::Statuses)
}

fn reports_or_removes(mut old: Value, mut new: Value) -> bool {
    let scales_down = replicas(&new).zip(replicas(&old)).is_some_and(|(new, old)| new < old);
    if scales_down || meta::is_deleting(&new) {
        return true;
    }

    for path in BOOKKEEPING {
        meta::remove(&mut old, path);
        meta::remove(&mut new, path);
    }
    old == new
}

fn replicas(object: &Value) -> Option<i64> {
    meta::at(object, &["spec", "replicas"])?.as_i64()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn room_for_update(key: &str, path: &[&str], value: Value) -> Option<Room> {
        let old = json!({"metadata": {"name": "x", "finalizers": ["a"]}, "spec": {"replicas": 2}});
        let mut new = old.clone();
        meta::set(&mut new, path, value);

        let old = old.to_string();
        let new = new.to_string();
        required_room(key.as_bytes(), Some(old.as_bytes()), Some(new.as_bytes()))
    }

    #[test]
    fn updates_go_through_if_they_report_or_remove() {
        let deployment = "deployments.apps/default/x";
        for (key, path, value, is_allowed) in [
            (deployment, ["status", "replicas"], json!(1), true),
            (deployment, ["metadata", "finalizers"], json!([]), true),
            (deployment, ["metadata", "deletionTimestamp"], json!("2026-01-01T00:00:00Z"), true),
            (deployment, ["spec", "replicas"], json!(0), true),
            (deployment, ["spec", "replicas"], json!(3), false),
            (deployment, ["metadata", "labels"], json!({"a": "b"}), false),
            ("nodes//x", ["spec", "taints"], json!([{"key": "a"}]), true),
            ("nodes.example.org//x", ["spec", "taints"], json!([{"key": "a"}]), false),
        ] {
            let expected = is_allowed.then_some(Room::Statuses);
            assert_eq!(room_for_update(key, &path, value), expected, "{key} {path:?}");
        }
    }

    #[test]
    fn only_small_events_are_created() {
        let large = vec![b' '; EVENT_BYTES_MAX + 1];

        assert_eq!(required_room(b"events/default/x", None, Some(b"{}")), Some(Room::Events));
        assert_eq!(required_room(b"events/default/x", None, Some(&large)), None);
        assert_eq!(required_room(b"nodes//x", None, Some(b"{}")), None);
    }
}
