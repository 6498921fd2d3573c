//! The built-in ingress controller and Gateway API implementation.

pub(crate) mod acme;
mod addresses;
pub(crate) mod claims;
pub(crate) mod control;
pub(crate) mod filters;
pub(crate) mod gateway;
pub(crate) mod node;
pub(crate) mod options;
pub(crate) mod preview;
pub(crate) mod proxy;
pub(crate) mod table;
pub(crate) mod traefik;
