//! Network tests against the real kernel. Each test creates its own namespaces, which have no default
//! route. They need root and are skipped without it.

mod dns;
mod firewall;
mod full_stack;
mod hosts;
mod lan;
pub mod namespace;
mod podnet;
mod proxy;
mod ruleset;
mod service_cidrs;
mod services;
