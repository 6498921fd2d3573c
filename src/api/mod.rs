//! The API server.
//!
//! A request passes the filter [`chain`] (authentication, authorization, limits) and is then dispatched
//! to the generic handler for its verb. Decoding, defaulting and patching are driven by the schema table.
//! A kind only adds a [`kind::Strategy`] (custom defaults, immutability, validation, table columns) in
//! `resources/<group>/<kind>.rs` and a row in `resources/list.rs`.
//!
//! Create, update and all patch types share one write path (decode, default, mutate, validate, commit one
//! transaction on the expected revision), so the same rules apply to all of them.
//!
//! Modules import only from lower rows of this table; `tests/it/api/layers.rs` has the exact order.
//!
//! | modules | purpose |
//! |---|---|
//! | `trial` | a private server for the migration check |
//! | [`server`] | startup, TLS and HTTP connections |
//! | [`chain`], `dispatch` | the filters that every request passes, and the choice of its handler |
//! | [`discovery`], [`openapi`], `server_info` | discovery, OpenAPI, health, version and `/metrics` |
//! | `member_proxy` | requests through a federation's hub to a member |
//! | `aggregation`, `crd_controller` | APIServices; status and cleanup of CustomResourceDefinitions |
//! | `grants` | granting, listing and revoking access to a namespace |
//! | [`local`] | the in-process `Client` |
//! | [`virtual_resources`], [`reviews`], [`metrics`] | resources that are computed and never stored |
//! | [`subresources`] | binding, eviction, logs, exec and proxies |
//! | [`handlers`], [`table`] | one file per verb; `write` is the write path |
//! | `admission_files` | policies and webhooks from a master's files |
//! | `state` | the state that all requests share |
//! | `changes` | the change history: its files and its queries |
//! | [`authz`], [`admission`], `watches` | authorizers, plugins, and what watches share |
//! | [`registry`], [`resources`], [`kind`], `custom`, `versions` | the built-in and custom kinds |
//! | `backend` | calls to webhooks and extension API servers |
//! | `flow_control` | API Priority and Fairness: priority levels, queues and seats |
//! | `audit` | the audit log: policy, events, redaction and the log file |
//! | [`authn`], [`allocate`], [`quota`] | credentials, IPs, ports and quota |
//! | `masters` | the stored records about masters |
//! | [`object_store`], [`objects`], [`storage`] | commits, read-only access and the key layout |
//! | [`router`], [`query`], [`negotiate`], [`body`] | parsing of paths, queries and media types |
//!
//! Admission runs built-in plugins, then policies, then webhooks. Every master turns stored definitions
//! into kinds of the same registry (`custom`). [`bootstrap`] creates the objects that a cluster starts with.
//!
//! # Large clusters
//!
//! - An event wakes only the watches of its node or label (`objects::index`).
//! - Writes of statuses, Leases and bindings decode only what they change (`handlers::write::partial`).
//! - `pacer` shares the worker threads between clients, and `offload` takes large bodies off them.

pub(crate) mod admission;
pub(crate) mod admission_files;
pub(crate) mod aggregation;
pub(crate) mod allocate;
pub(crate) mod audit;
pub mod authn;
mod authorize;
pub mod authz;
pub(crate) mod backend;
pub mod body;
pub mod bootstrap;
pub(crate) mod built_in;
pub(crate) mod chain;
pub(crate) mod changes;
pub(crate) mod compiled;
pub mod context;
mod crd_controller;
pub(crate) mod custom;
pub mod discovery;
mod dispatch;
pub(crate) mod flow_control;
pub(crate) mod grants;
pub(crate) mod handlers;
pub(crate) mod hooks;
pub(crate) mod kind;
pub mod local;
pub(crate) mod masters;
mod member_proxy;
pub(crate) mod metadata;
pub(crate) mod metrics;
pub(crate) mod negotiate;
mod network_settings;
pub mod object_store;
pub(crate) mod objects;
mod offload;
pub(crate) mod openapi;
mod pacer;
pub mod query;
pub(crate) mod quota;
pub(crate) mod registry;
pub mod resources;
pub(crate) mod reviews;
pub(crate) mod router;
pub mod server;
mod server_info;
pub(crate) mod server_metrics;
pub(crate) mod state;
pub(crate) mod storage;
pub(crate) mod subresources;
pub(crate) mod table;
pub(crate) mod trial;
mod versions;
pub(crate) mod virtual_resources;
mod watches;
mod websocket;
mod zpages;
