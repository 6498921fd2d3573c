//! Starts the node's DNS server, and gives it the records of Services.

use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::Context as _;
use arc_swap::ArcSwap;
use parking_lot::Mutex;

use super::forward::Forwarder;
use super::pods::PodResolvers;
use super::server::{self, Server};
use super::zone::Zone;
use super::{overrides, records};
use crate::net::config::{DNS_SERVER_PORT, NetworkConfig};
use crate::net::proxy::planner::ServiceState;
use crate::reconcile::{Informers, ObjectKey};
use crate::stdx::clock::SharedClock;
use crate::stdx::tasks::Tasks;

/// The DNS server, and the records that it is given.
pub(in crate::net) struct DnsRecords {
    server: Arc<Server>,
    zone: Mutex<Zone>,
}

impl DnsRecords {
    pub(in crate::net) fn new(server: Arc<Server>, zone: Zone) -> Self {
        Self { server, zone: Mutex::new(zone) }
    }

    /// Replaces the records of changed and deleted Services. The first call must have all Services.
    pub(in crate::net) fn update(
        &self,
        changed: &[(ObjectKey, Option<ServiceState>)],
        domain: &str,
    ) {
        let mut zone = self.zone.lock();
        for (key, state) in changed {
            let records = state.as_ref().map(|state| records::of_service(state, domain));
            zone.replace(key.clone(), records.unwrap_or_default());
        }

        zone.complete();
        self.server.snapshot.store(Arc::new(zone.snapshot()));
    }
}

/// Serves DNS on the address of each family. Each answers with the records of both.
pub(in crate::net) fn start(
    config: &NetworkConfig,
    resolvers: Arc<PodResolvers>,
    informers: &Informers,
    tasks: &Tasks,
    clock: SharedClock,
) -> anyhow::Result<DnsRecords> {
    let addresses = config.stacks.map(|stack| stack.dns);
    let ranges = config.stacks.iter().flat_map(|stack| [stack.cluster, stack.service]);
    let zone = Zone::for_cluster(&config.cluster_domain, addresses, ranges.collect())?;

    let forwarder = Forwarder::new(config.resolv_conf.clone(), addresses, clock);
    let server = Arc::new(Server {
        snapshot: ArcSwap::from_pointee(zone.snapshot()),
        forwarder: forwarder.with_pods(resolvers),
    });
    overrides::start(config, server.clone(), informers, tasks);

    for address in addresses.iter() {
        let address = SocketAddr::new(address, DNS_SERVER_PORT);
        server::listen(server.clone(), address, tasks).with_context(|| {
            format!(
                "failed to serve DNS on {address}: stop the process that uses this port (ss -lntup)"
            )
        })?;
    }

    Ok(DnsRecords::new(server, zone))
}
