//! A master's components for CA rotation.

use std::sync::Arc;

use super::components::Dependencies;
use crate::api::bootstrap::apiserver_user;
use crate::certificates::Pki;
use crate::cluster::ca_rotation::coordinator::Coordinator;
use crate::cluster::ca_rotation::master::MasterFollower;
use crate::cluster::ca_rotation::sign_request;
use crate::controllers::Sign;
use crate::roles::ca_rotation::local_pods;
use crate::stdx::clock::SharedClock;
use crate::stdx::tasks::Tasks;
use crate::store::Store;

pub(super) async fn start_coordinator(deps: &Dependencies, tasks: &Tasks) -> anyhow::Result<()> {
    let coordinator = Coordinator {
        store: deps.store.clone(),
        objects: deps.objects.clone(),
        pki: deps.pki.clone(),
        client: (deps.clients)(&apiserver_user().name, deps.term),
        clock: deps.clock.clone(),
    };
    coordinator.spawn(tasks);
    Ok(())
}

pub(super) async fn start_follower(deps: &Dependencies, tasks: &Tasks) -> anyhow::Result<()> {
    let client = (deps.clients)(&apiserver_user().name, None);
    let pods = local_pods(&deps.options.node_name()?, &deps.options.data_dir, client);
    MasterFollower { store: deps.store.clone(), pki: deps.pki.clone(), pods }.spawn(tasks);
    Ok(())
}

/// Returns a function that signs certificate requests with the cluster CA.
pub(in crate::roles) fn csr_signer(store: Store, pki: Arc<Pki>, clock: SharedClock) -> Sign {
    Arc::new(move |request, usages, life| {
        let signed = sign_request(&store, &pki, request, usages, life, clock.now());
        signed.map_err(|error| error.to_string())
    })
}
