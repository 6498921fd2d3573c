//! The commonly used series of kube-state-metrics, computed from the leader's informers.
//!
//! Each kind has a [`Kind`] table. Labels and annotations of objects are not exported, which is also
//! kube-state-metrics' default.

mod batch;
mod cluster;
mod kind;
mod pods;
mod storage;
#[cfg(test)]
mod tests;
mod workloads;

use std::sync::Arc;

use self::kind::Kind;
use crate::reconcile::informer::CacheSync;
use crate::reconcile::{Informers, Object};

/// The informer of one kind, and a function that appends the metrics of its objects.
type KindCache = (Arc<dyn CacheSync>, Box<dyn Fn(&mut String) + Send + Sync>);

/// The informers of all reported kinds. The controllers use the same ones.
pub(crate) struct ObjectCaches(Vec<KindCache>);

impl ObjectCaches {
    pub(crate) fn new(informers: &Informers) -> Self {
        Self(vec![
            watch(informers, &pods::PODS),
            watch(informers, &workloads::DEPLOYMENTS),
            watch(informers, &workloads::REPLICA_SETS),
            watch(informers, &workloads::STATEFUL_SETS),
            watch(informers, &workloads::DAEMON_SETS),
            watch(informers, &workloads::AUTOSCALERS),
            watch(informers, &workloads::DISRUPTION_BUDGETS),
            watch(informers, &batch::JOBS),
            watch(informers, &batch::CRON_JOBS),
            watch(informers, &cluster::NODES),
            watch(informers, &cluster::NAMESPACES),
            watch(informers, &cluster::QUOTAS),
            watch(informers, &cluster::SERVICES),
            watch(informers, &storage::VOLUMES),
            watch(informers, &storage::CLAIMS),
        ])
    }

    /// Renders all series in the Prometheus text format. It waits for the informers first, so that
    /// objects do not seem to be deleted after a start.
    pub(crate) async fn collect(self: Arc<Self>) -> anyhow::Result<String> {
        for (informer, _) in &self.0 {
            informer.synced().await;
        }
        let render = move || {
            let mut out = String::new();
            self.0.iter().for_each(|(_, write)| write(&mut out));
            out
        };
        Ok(tokio::task::spawn_blocking(render).await?)
    }
}

fn watch<T: Object>(informers: &Informers, kind: &'static Kind<T>) -> KindCache {
    let informer = informers.of::<T>();
    (Arc::new(informer.clone()), Box::new(move |out| kind.write(&informer.list(""), out)))
}
