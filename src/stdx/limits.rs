//! Limits, timeouts and ports that are visible to API clients or shared between components.
//!
//! A limit that only one module uses is defined in that module, usually as a `*_MAX` constant.

use std::time::Duration;

/// Maximum size of a request body (upstream's `MaxRequestBodyBytes`). Larger requests get a 413.
pub(crate) const REQUEST_BODY_BYTES_MAX: usize = 3 * 1024 * 1024;
/// Maximum size of a stored object (etcd's default request limit). Larger objects are rejected.
pub(crate) const OBJECT_BYTES_MAX: usize = 1536 * 1024;
/// Maximum nesting depth of a request body. Deeper bodies get a 400. It is below the 128 levels that
/// serde_json and serde_yaml accept, so a stored object can also be parsed inside a list or watch event.
pub(crate) const BODY_DEPTH_MAX: usize = 120;
/// Maximum number of nodes that YAML aliases may expand to. More get a 400 (CVE-2019-11253).
pub(crate) const YAML_ALIAS_NODES_MAX: usize = 100_000;
/// Maximum number of operations in a JSON patch. More get a 413 (CVE-2019-1002100).
pub(crate) const JSON_PATCH_OPERATIONS_MAX: usize = 10_000;
/// Maximum total size of the `copy` operations in a JSON patch. More gets a 413.
pub(crate) const JSON_PATCH_COPY_BYTES_MAX: usize = 3 * 1024 * 1024;
/// Maximum total size of an object's annotations. More gets a 422.
pub(crate) const ANNOTATIONS_BYTES_MAX: usize = 256 * 1024;
/// Maximum length of a ResourceClaim's `status.reservedFor`.
pub(crate) const CLAIM_CONSUMERS_MAX: usize = 256;
/// Maximum optimistic-concurrency attempts of an update or patch before it fails with 409. Each failed
/// attempt means that another write succeeded, so 100 concurrent writers all succeed.
pub(crate) const PATCH_ATTEMPTS_MAX: usize = 100;
/// The minimum timeout of a watch without `timeoutSeconds`. The actual timeout is random, up to twice as
/// long.
pub const WATCH_TIMEOUT_MIN: Duration = Duration::from_secs(30 * 60);
/// Interval between bookmark events, for watches that allow them.
pub(crate) const WATCH_BOOKMARK_INTERVAL: Duration = Duration::from_secs(60);
/// How long history is retained for watches and paginated lists. Older revisions get a 410.
pub const HISTORY_AGE_MAX: Duration = Duration::from_secs(5 * 60);
/// Timeout of a request that is not long-running. It then fails with 504.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// How long an API request waits for a master that is still starting before it gets a 503. After an
/// immediate 503, client-go would wait as long before retrying, even if the master became ready sooner.
pub(crate) const START_WAIT: Duration = Duration::from_secs(1);
/// [`START_WAIT`] during a reload, which should fail no request.
pub(crate) const RELOAD_WAIT: Duration = Duration::from_secs(15);
/// The UDP port of the VXLAN overlay between nodes.
pub(crate) const TUNNEL_PORT: u16 = 8472;
/// Node ports that no Service may take over, regardless of configuration: SSH and the VXLAN overlay.
pub(crate) const RESERVED_PORTS: [(&str, u16); 2] = [("TCP", 22), ("UDP", TUNNEL_PORT)];
/// How long Event objects are retained.
pub const EVENT_TTL: Duration = Duration::from_secs(60 * 60);
/// How long a task may take to stop during shutdown before it is aborted.
pub(crate) const DRAIN_DEADLINE: Duration = Duration::from_secs(10);
