//! Starts the elections of floating addresses, and tells them how well this host serves.

use std::sync::Arc;

use tokio::sync::watch;

use crate::api::server::Api;
use crate::backup::identity;
use crate::config::ServerOptions;
use crate::ingress::proxy::{Binding, Proxy};
use crate::model::floating::Purpose;
use crate::net::Network;
use crate::net::floating::{self, Fitness, FitnessCheck};
use crate::stdx::tasks::Tasks;
use crate::store::Store;

/// Makes a master with `--api-vip` a candidate for that address. It needs no quorum.
pub(super) fn start_api(
    options: &ServerOptions,
    cluster_id: &str,
    api: &Arc<Api>,
    store: &Store,
    tasks: &Tasks,
) {
    let Some(address) = options.floating.api_vip else { return };

    let api = Arc::downgrade(api);
    let leadership = store.leadership();
    let fitness = Arc::new(move |_| {
        if api.upgrade().is_none_or(|api| api.is_holding_requests()) {
            Fitness::Idle
        } else if leadership.borrow().leader_id.is_none() {
            Fitness::CutOff
        } else {
            Fitness::Serving
        }
    });
    floating::start_api(address, cluster_id, identity::follow(store, tasks), fitness, tasks);
}

/// Returns the fitness of a node for the addresses of the ingress and of Services.
pub(super) fn node_fitness(network: &Network, ingress: &Proxy) -> FitnessCheck {
    let has_rules = network.readiness();
    let bindings = ingress.bindings();

    Arc::new(move |purpose| {
        let is_serving =
            *has_rules.borrow() && (purpose == Purpose::Service || is_listening(&bindings));
        if is_serving { Fitness::Serving } else { Fitness::Idle }
    })
}

/// Whether the ingress has all of its ports, on all addresses.
fn is_listening(bindings: &watch::Receiver<Vec<Binding>>) -> bool {
    let bindings = bindings.borrow();
    let mut results = bindings.iter().map(|binding| binding.result.as_ref());
    !bindings.is_empty()
        && results.all(|result| result.is_ok_and(|bound| bound.ip().is_unspecified()))
}
