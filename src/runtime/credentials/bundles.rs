//! Selects the trust anchors of `clusterTrustBundle` projections, from one watch for the whole node.
//!
//! A file has each certificate once, in an order that depends only on their content. So it is rewritten
//! only when its set of certificates changes.

use std::collections::BTreeSet;
use std::sync::Arc;

use k8s_openapi::api::core::v1 as core;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio_util::sync::DropGuard;

use crate::object::selector::Selector;
use crate::reconcile::informer::{CacheSync, Subscription};
use crate::reconcile::{Informer, Object, custom_kind};
use crate::runtime::Host;
use crate::runtime::volumes::{Tokens, VolumeError};
use crate::stdx::budget::{Charge, Exceeded, MIB, Resource};
use crate::stdx::crypto::keys::certificate_blocks;

/// The size limit of all bundles that one pod selects. A pod could name a large bundle thousands of times.
const POD_BYTES_MAX: usize = 4 * MIB;

#[derive(Clone, Debug, Serialize, Deserialize)]
struct ClusterTrustBundle {
    metadata: ObjectMeta,
    #[serde(default)]
    spec: BundleSpec,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct BundleSpec {
    signer_name: String,
    trust_bundle: String,
}

custom_kind!(
    ClusterTrustBundle,
    "certificates.k8s.io",
    "v1",
    "clustertrustbundles",
    ClusterResourceScope
);

#[derive(Debug, thiserror::Error)]
enum BundleError {
    #[error("the node has not been able to list ClusterTrustBundles yet")]
    NotSynced,
    #[error("ClusterTrustBundle {0:?} not found")]
    NotFound(String),
    #[error(
        "no ClusterTrustBundle of the signer {0:?} matches the labelSelector ({{}} selects all, \
         and a missing one selects none)"
    )]
    NoMatch(String),
    #[error(transparent)]
    TooLarge(#[from] Exceeded),
}

/// A watch of all bundles, which ends when this is dropped.
pub(super) struct BundleWatch {
    informer: Informer<ClusterTrustBundle>,
    _stop: DropGuard,
}

impl BundleWatch {
    pub fn start(host: &Host) -> Self {
        let tasks = host.tasks.child();
        let informer = Informer::start(&tasks, host.client.clone(), "", "", "");
        Self { informer, _stop: tasks.stop_token().drop_guard() }
    }
}

/// One projection.
pub(super) struct Query {
    volume: String,
    source: core::ClusterTrustBundleProjection,
    selector: Selector,
}

impl Query {
    pub fn new(volume: &str, source: &core::ClusterTrustBundleProjection) -> Self {
        let selector = Selector::from_label_selector(&json!(source.label_selector));
        let selector = selector.unwrap_or_else(|_| Selector::nothing());
        Self { volume: volume.to_owned(), source: source.clone(), selector }
    }

    fn selects(&self, bundle: &ClusterTrustBundle) -> bool {
        if let Some(name) = &self.source.name {
            return name == bundle.name();
        }
        self.source.signer_name.as_ref() == Some(&bundle.spec.signer_name)
            && self.selector.matches_labels(bundle.metadata.labels.as_ref())
    }

    fn content(&self, watch: &BundleWatch, charge: &mut Charge) -> Result<String, BundleError> {
        // Even an optional file must not be emptied only because no master answers.
        if !watch.informer.progress().synced {
            return Err(BundleError::NotSynced);
        }

        let mut anchors = BTreeSet::new();
        for bundle in watch.informer.list("").iter().filter(|bundle| self.selects(bundle)) {
            charge.add(bundle.spec.trust_bundle.len())?;
            anchors.extend(certificate_blocks(&bundle.spec.trust_bundle));
        }

        if anchors.is_empty() && self.source.optional != Some(true) {
            return Err(match &self.source.name {
                Some(name) => BundleError::NotFound(name.clone()),
                None => BundleError::NoMatch(self.source.signer_name.clone().unwrap_or_default()),
            });
        }
        Ok(anchors.into_iter().collect())
    }
}

/// The projections of one pod.
pub(super) struct PodBundles {
    watch: Arc<BundleWatch>,
    queries: Arc<Vec<Query>>,
    _subscription: Subscription,
}

impl PodBundles {
    pub fn new(
        watch: Arc<BundleWatch>,
        queries: Vec<Query>,
        on_change: Arc<dyn Fn() + Send + Sync>,
    ) -> Self {
        let queries = Arc::new(queries);
        let own = queries.clone();
        let subscription = watch.informer.subscribe_to_changes(move |event| {
            if event.old_and_new().any(|bundle| own.iter().any(|query| query.selects(bundle))) {
                on_change();
            }
        });

        Self { watch, queries, _subscription: subscription }
    }

    pub async fn synced(&self) {
        self.watch.informer.synced().await;
    }

    /// Adds the files that are available, and returns why the first of the others is not.
    pub fn add_files(&self, files: &mut Tokens) -> Result<(), VolumeError> {
        let mut charge = Charge::standalone(Resource::Bytes("trust bundles"), POD_BYTES_MAX);
        let mut failure = None;

        for query in self.queries.iter() {
            let volume = query.volume.clone();
            match query.content(&self.watch, &mut charge) {
                Ok(content) => {
                    files.insert((volume, query.source.path.clone()), content);
                }
                Err(error) => {
                    failure.get_or_insert(VolumeError { volume, reason: error.to_string() });
                }
            }
        }
        failure.map_or(Ok(()), Err)
    }
}
