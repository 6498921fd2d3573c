//! General-purpose utilities that know nothing about Kubernetes objects.
//!
//! | module | contents |
//! |---|---|
//! | `tasks` | the task supervisor, retries, blocking work, background jobs |
//! | `net` | addresses, listeners, dialling, TLS, WebSocket, SPDY |
//! | `os` | files, mounts, descriptors, other programs, systemd |
//! | `encoding`, `crypto` | codecs for bytes and text; encryption and signatures |
//! | `budget` | charges what a user's input costs, before it is compiled, expanded or multiplied |
//! | `regex` | the only place that compiles users' regular expressions |
//! | `limits` | the limits and ports that clients see, or that components share |
//! | `clock`, `ids` | time that tests can control; UIDs and generated names |
//! | `cluster_time` | the time on which the masters agree, for metrics and alerts |
//! | `metrics`, `progress` | the Prometheus text format; progress bars |
//! | `migrations` | the list of what converts a data directory of an earlier release |
//! | `log_targets` | the names under which modules appear in the log |
//! | `build_info`, `sort` | this executable's version; sorts that add little code |
//! | `testing` | the fuzzer, and the record of skipped tests |

pub(crate) mod budget;
pub(crate) mod build_info;
pub mod clock;
pub(crate) mod cluster_time;
pub(crate) mod crypto;
pub(crate) mod encoding;
pub mod ids;
pub mod limits;
pub(crate) mod log_targets;
pub(crate) mod metrics;
pub(crate) mod migrations;
pub mod net;
pub(crate) mod os;
pub(crate) mod progress;
pub(crate) mod regex;
pub(crate) mod sort;
pub mod tasks;
#[cfg(test)]
pub(crate) mod testing;
