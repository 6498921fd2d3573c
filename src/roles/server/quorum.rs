//! Waits for a quorum at startup. If that takes long, the local node carries traffic meanwhile.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use super::Master;
use super::api::component_client_factory;
use crate::api::bootstrap::apiserver_user;
use crate::api::local::LocalClient;
use crate::api::server::Api;
use crate::cluster::membership::lifecycle;
use crate::cluster::membership::member_state::MemberState;
use crate::config::cluster_settings;
use crate::reconcile::Informers;
use crate::roles::traffic::{Traffic, TrafficOptions};
use crate::stdx::tasks::Tasks;

/// Longer than a restart takes to rejoin a healthy cluster, or to elect a leader.
const PATIENCE: Duration = Duration::from_secs(3);

/// Returns once this master is a voter that has caught up, with the network and ingress if it started them.
///
/// The kubelet always waits: by old state, it could start a database's pod that has since moved elsewhere.
pub(super) async fn wait_while_serving(
    master: &Master,
    state: &MemberState,
    api: &Arc<Api>,
    tasks: &Tasks,
) -> anyhow::Result<Option<Arc<Traffic>>> {
    let mut joined = pin!(lifecycle::become_voter(&master.store, state, &master.peers));
    if !has_served_before(master, state) {
        return joined.await.map(|()| None);
    }
    if let Ok(result) = tokio::time::timeout(PATIENCE, &mut joined).await {
        return result.map(|()| None);
    }

    tracing::info!(
        "serving Services, DNS and the ingress from the stored state until there is a quorum"
    );
    let (traffic, ()) = tokio::try_join!(start_traffic(master, api, tasks), joined)?;
    Ok(Some(Arc::new(traffic)))
}

/// Whether the store has a state to serve, and others that it may have to wait for.
fn has_served_before(master: &Master, state: &MemberState) -> bool {
    let voters = master.store.members().voters;
    let is_one_of_several = voters.len() > 1 && voters.contains(&state.member);
    is_one_of_several && !state.joining && !master.options.disable_agent
}

async fn start_traffic(master: &Master, api: &Arc<Api>, tasks: &Tasks) -> anyhow::Result<Traffic> {
    cluster_settings::check_settings(&master.settings, &master.objects, &master.store)?;

    // These caches are separate from the process's, because controllers must never act on old state.
    let reader = LocalClient::new(api.clone(), apiserver_user(), "clusterd").with_stale_watches();
    let informers =
        Informers::new(master.store_health.admin_detour.around(Arc::new(reader)), tasks);

    let traffic = TrafficOptions::of_master(
        &master.options,
        &master.settings,
        master.pki.ca().pem(),
        |user| master.store_health.node_detour.around(component_client_factory(api)(user, None)),
        informers,
        master.clock.clone(),
    )?;
    Traffic::start(&traffic, tasks).await
}
