//! Network tests against the real kernel. Each test creates its own namespaces, which have no default
//! route. They need root and are skipped without it.

mod dns;
mod firewall;
mod full_stack;
pub mod hosts;
pub mod lan;
pub mod namespace;
pub mod podnet;
pub mod proxy;
mod ruleset;
mod service_cidrs;
pub mod services;
