//! Keeps a master the same member when its address changes, and keeps its cloned hosts out of the cluster.

use std::sync::Arc;

use tokio::sync::oneshot;

use super::Master;
use super::components::Dependencies;
use crate::api::bootstrap::apiserver_user;
use crate::certificates::member::id_text;
use crate::certificates::{ClientTlsOptions, Leaf};
use crate::cli::reload::node_address::{NodeAddresses, host_addresses};
use crate::cluster::membership::clones::{Fencing, Subject};
use crate::cluster::membership::member_state::MemberState;
use crate::cluster::membership::tunnel::node::Credentials;
use crate::reconcile::Recorder;
use crate::stdx::tasks::Tasks;

/// Fails if this member already runs on another host. Call it before the peers start, or both hosts would
/// vote.
pub(super) async fn check(
    master: &Master,
    state: &MemberState,
    tasks: &Tasks,
) -> anyhow::Result<Arc<Fencing>> {
    let Master { options, pki, peers, .. } = master;
    let subject = Subject::Master { member: id_text(state.member), cluster: state.cluster.clone() };
    let address = options.advertised_ip();
    let fencing = Fencing::open(subject, address, &options.data_dir, tasks)?;

    // This member's own record leads to the original. So does the advertised address, if the copy has
    // inherited a --node-ip.
    let advertises_original = fencing.is_newcomer()
        && host_addresses().await.is_ok_and(|own| !own.contains_key(&address));
    let mut masters = peers.known_urls();
    masters.retain(|url| advertises_original || *url != peers.record().url);

    let pki = pki.clone();
    let credentials: Credentials = Arc::new(move || {
        let identity = Some(pki.identity(Leaf::Member)?);
        Ok(ClientTlsOptions { ca_pem: pki.ca().pem().to_owned(), identity })
    });
    fencing.check(masters, credentials).await?;
    Ok(fencing)
}

/// Makes this host the rightful holder of its member's identity, and starts to fence its clones. A master
/// that has reached its quorum has votes and entries that its clones lack, so it no longer gives way to the
/// host from which it was cloned.
pub(super) fn answer_rivals(
    fencing: &Arc<Fencing>,
    name: &str,
    deps: &Dependencies,
    tasks: &Tasks,
) {
    let client = (deps.clients)(&apiserver_user().name, None);
    let recorder = Recorder::new(client, deps.clock.clone(), tasks, "clusterd", name);

    fencing.adopt_directory();
    fencing.answer_rivals(name, &deps.telemetry.node_services, recorder);
}

/// Waits until the host's address changes during the start, and returns the error that ends the start. Such a
/// master would wait for its quorum for ever, and cannot be reloaded yet.
pub(super) async fn until_moved(chosen: oneshot::Receiver<NodeAddresses>) -> anyhow::Error {
    // A start that ends before it has chosen them has its own error.
    let Ok(mut addresses) = chosen.await else { return std::future::pending().await };

    match addresses.next_move().await {
        Ok(change) => anyhow::anyhow!("{change}: start clusterd again"),
        Err(error) => {
            tracing::warn!("failed to watch the host's addresses: {error:#}");
            std::future::pending().await
        }
    }
}
