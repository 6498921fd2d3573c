//! The Prometheus HTTP API, which every master serves for the whole cluster.
//!
//! | module | contents |
//! |---|---|
//! | `service` | the routes, and the caller's namespaces |
//! | `parameters`, `response` | Prometheus' formats of requests and responses |
//! | `querier` | selects from all nodes, merges their series and runs the engine |
//! | `queues` | the fair turns of users, rules and autoscalers |
//! | `prefetch` | selects for several rules with one request per node |
//! | `protocol` | the messages between a master and a node |
//! | `node` | a node's answers, from its storage and scraper |
//!
//! Nodes apply the caller's namespaces when they select, so other series never reach the engine.

mod node;
mod parameters;
mod prefetch;
mod protocol;
mod querier;
mod queues;
mod response;
mod service;

pub(super) use self::node::NodeQueries;
pub(crate) use self::protocol::NODE_SERVICE;
pub(crate) use self::querier::ClusterQuerier;
pub(crate) use self::service::PrometheusApi;
