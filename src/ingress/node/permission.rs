//! Keeps a node from serving until the leader lets it read routes (`control::readers`).
//!
//! A node that could read only Ingresses would pass requests that a more specific route refuses.

use std::time::Duration;

use crate::client::{SharedClient, Target};
use crate::object::Gvr;

/// How long the node waits for a master's answer. A node that reaches no master serves from its cache.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(500);
pub(super) const RETRY: Duration = Duration::from_secs(1);

/// Whether a master refuses this node the permission to read routes. One request is enough, because one role
/// covers all kinds of route, and neither the object nor its CRD has to exist.
pub(super) async fn is_missing(client: SharedClient) -> bool {
    let routes = Gvr::new("gateway.networking.k8s.io", "v1", "httproutes");
    let target = Target::object(&routes, "default", "clusterd-permission-check");

    let answer = tokio::time::timeout(ANSWER_TIMEOUT, client.get(&target)).await;
    matches!(answer, Ok(Err(status)) if status.code == 403)
}
