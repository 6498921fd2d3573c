//! The mark in the cluster settings which says that the cluster is the rehearsal of a restore.
//!
//! The mark is a prefix of the pod network's name. Release 0.2.0 would ignore a new key and run as an
//! ordinary cluster, but it refuses to start with a network that it does not know.

use super::{Value, meta};

const KEY: &str = "podNetwork";
const PREFIX: &str = "rehearsal:";

/// The annotation with which a rehearsal starts a pod that uses the host's network or network storage.
pub(crate) const RUN_UNCONFINED: &str = "clusterd.io/run-in-rehearsal";

pub(crate) fn is_marked(settings: &Value) -> bool {
    meta::text(settings, &[KEY]).starts_with(PREFIX)
}

/// Returns the name of the pod network, without the mark.
pub(crate) fn pod_network(settings: &Value) -> &str {
    meta::text(settings, &[KEY]).trim_start_matches(PREFIX)
}

pub(crate) fn mark(settings: &mut Value, is_rehearsal: bool) {
    let prefix = if is_rehearsal { PREFIX } else { "" };
    let name = format!("{prefix}{}", pod_network(settings));
    meta::set(settings, &[KEY], name);
}
