//! The API server.
//!
//! One request passes one visible chain ([`chain`]): identity, authorization, then a route table,
//! then a generic handler for its verb. Kinds bring no plumbing: the schema table decodes, defaults
//! and patches; a kind adds a [`kind::Strategy`] (its own defaults, immutability, validation, table
//! columns) in `resources/<group>/<kind>.rs` and one line in the list of its group.
//!
//! Why one write path: create, update, four patches and apply all end in the same steps (decode,
//! default, mutate, validate, one transaction on the expected revision, the applied bytes back), so
//! that a rule holds for all of them or for none.
//!
//! | file | what it does |
//! |---|---|
//! | [`server`] | the parts of a server, TLS and HTTP connections, health and version (by warp) |
//! | [`chain`] | what every request passes, in order |
//! | [`router`], [`query`], [`negotiate`] | path, query and media types into typed wishes |
//! | [`handlers`] | one file a verb; `write` is the one write path |
//! | [`registry`], [`resources`], [`kind`] | which kinds are served, and what each brings |
//! | `custom` | the kinds that CustomResourceDefinitions add |
//! | [`virtuals`], [`hooks`] | kinds that are computed and never stored |
//! | [`metrics`] | what nodes and pods use, asked of the nodes |
//! | [`subresources`] | binding, eviction, logs, exec, proxies |
//! | [`data`], [`storage`], [`objects`] | the store as objects: keys, commits, read-only windows |
//! | [`table`], [`discovery`], [`openapi`] | what clients print, find and explain |
//! | [`authn`], [`authz`], [`admission`], [`pki`], [`bootstrap`] | who, may they, shall it be |
//! | `backend`, `compiled` | HTTPS calls to webhooks and extension servers; their cached configuration |
//! | `aggregation` | APIServices: proxying, availability, merged discovery |
//! | [`local`] | `Client` without HTTP, by the same steps |

pub mod admission;
pub(crate) mod aggregation;
pub mod allocate;
pub mod authn;
mod authorize;
pub mod authz;
pub(crate) mod backend;
pub mod body;
pub mod bootstrap;
pub(crate) mod built_in;
pub mod chain;
pub(crate) mod compiled;
pub mod context;
mod crd_controller;
pub(crate) mod custom;
pub mod discovery;
mod dispatch;
pub mod handlers;
pub mod hooks;
pub mod kind;
pub mod local;
pub(crate) mod masters;
pub mod metadata;
pub mod metrics;
pub mod negotiate;
pub mod object_store;
pub mod objects;
mod offload;
pub mod openapi;
pub mod pki;
pub mod query;
pub mod quota;
pub mod registry;
pub mod resources;
pub mod reviews;
pub mod router;
pub mod server;
mod server_info;
pub(crate) mod state;
pub mod storage;
pub mod subresources;
pub mod table;
pub mod virtual_resources;

// Former names, kept for compatibility.
#[doc(hidden)]
pub use self::{object_store as data, virtual_resources as virtuals};
