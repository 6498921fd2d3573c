//! Network tests against the real kernel. Each test creates its own namespaces, which have no default
//! route. They need root and are skipped without it.
//!
//! With `CLUSTERD_TEST_PROXY_MODE=ipvs` the nodes use IPVS, as in `scripts/vm-test ipvs-tests`.

mod cni;
mod config;
mod dns;
mod dual_stack;
mod firewall;
mod full_stack;
pub mod hosts;
mod ipvs;
pub mod lan;
pub mod namespace;
pub mod podnet;
pub mod proxy;
mod proxy_defaults;
pub mod proxy_ipv6;
mod repairs;
mod router_advertisements;
mod ruleset;
mod service_cidrs;
pub mod services;

use clusterd::net::options::IpvsScheduler;

/// Returns whether the tests run in IPVS mode.
pub fn uses_ipvs() -> bool {
    match std::env::var("CLUSTERD_TEST_PROXY_MODE").as_deref() {
        Ok("ipvs") => true,
        Ok("nftables") | Err(_) => false,
        Ok(other) => panic!("CLUSTERD_TEST_PROXY_MODE={other}: use nftables or ipvs"),
    }
}

/// Returns the scheduler if the tests run in IPVS mode.
pub fn ipvs_scheduler() -> Option<IpvsScheduler> {
    uses_ipvs().then_some(IpvsScheduler::Rr)
}
