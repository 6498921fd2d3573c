//! The cluster DNS server, which runs on every node.
//!
//! `records` computes the records of one Service, `zone` merges and encodes them, `answer` builds
//! responses, `forward` queries the host's name servers, `overrides` adds node names, custom hosts, stub
//! domains and rewrites, `pods` gives the pods of stacks Docker's resolver, `shared_names` finds the
//! services of other stacks for them, and `server` owns the sockets.

pub(crate) mod answer;
mod docker_resolver;
pub(crate) mod forward;
#[cfg(test)]
mod fuzz;
pub(crate) mod metrics;
mod netns;
mod node_names;
mod overrides;
pub(super) mod pods;
pub(crate) mod records;
pub mod server;
mod shared_names;
mod startup;
#[cfg(test)]
mod tests;
mod upstreams;
pub mod wire;
pub(crate) mod zone;

pub(super) use startup::{DnsRecords, start};
