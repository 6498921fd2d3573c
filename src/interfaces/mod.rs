//! The traits through which components call each other, since they may not import each other.
//!
//! | module | who calls whom |
//! |---|---|
//! | `node` | the kubelet calls the pod network, and the API server calls the kubelet |
//! | `service`, `service_routes` | the API server calls monitoring, log search and the dashboard |
//! | `fan_out` | a master calls the services of its nodes |
//! | `session` | the dashboard creates browser sessions, and the API server authenticates them |
//!
//! `roles` connects the implementations.

pub(crate) mod fan_out;
pub mod node;
pub(crate) mod service;
pub(crate) mod service_routes;
pub(crate) mod session;
