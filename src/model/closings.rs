//! What an upgrade from release 0.4.0 closes, because that release left it open by default.
//!
//! The first leader of this release stores the list. `ctl status` and an alert show it until it is accepted.

use serde::{Deserialize, Serialize};

use crate::client::{Client, Target};
use crate::object::status::Result;
use crate::object::well_known::SYSTEM_NAMESPACE;
use crate::object::{Gvr, meta};

/// The ConfigMap in `kube-system` with the list. A new cluster has an empty one.
pub(crate) const NAME: &str = "clusterd-closed";
/// The ConfigMap's only key. Another format needs another key.
pub(crate) const KEY: &str = "closed.v1.json";

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Closing {
    /// A sentence that names the object, and what no longer works.
    pub what: String,
    /// What keeps it open.
    pub step: String,
}

/// Returns the stored list, or `None` if no leader of this release has run yet.
pub(crate) async fn stored(client: &dyn Client) -> Result<Option<Vec<Closing>>> {
    let target = Target::object(&Gvr::new("", "v1", "configmaps"), SYSTEM_NAMESPACE, NAME);
    let map = match client.get(&target).await {
        Err(status) if status.is_not_found() => return Ok(None),
        found => found?,
    };
    Ok(Some(serde_json::from_str(meta::text(&map, &["data", KEY])).unwrap_or_default()))
}
