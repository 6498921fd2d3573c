//! Publishes the CAs that verify the API server, as the only ClusterTrustBundle of their signer.
//!
//! The bundle is named after its content, as upstream. Each stage of a CA rotation reloads the leader, which
//! then creates the new bundle before it deletes the old one. So a pod that selects by signer always has one.

use std::sync::Arc;

use async_trait::async_trait;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::{Deserialize, Serialize};
use serde_json::json;
use sha2::{Digest, Sha256};

use crate::controllers::context::ManagerContext;
use crate::controllers::registration::{Entry, entry};
use crate::object::Value;
use crate::object::status::Result;
use crate::object::well_known::signer::API_SERVING;
use crate::reconcile::change::Pass;
use crate::reconcile::driver::{Action, Controller};
use crate::reconcile::informer::{CacheSync, Subscription};
use crate::reconcile::{Change, Informer, Informers, Object, ObjectKey, Queue, custom_kind};
use crate::stdx::ids::hex;

const NAME: &str = "kube-apiserver-serving-clustertrustbundle-publisher";

#[derive(Clone, Debug, Deserialize, Serialize)]
struct ClusterTrustBundle {
    metadata: ObjectMeta,
    spec: Value,
}

custom_kind!(
    ClusterTrustBundle,
    "certificates.k8s.io",
    "v1",
    "clustertrustbundles",
    ClusterResourceScope
);

pub(in crate::controllers) fn publisher(context: &ManagerContext) -> Entry {
    entry(NAME, "", TrustBundlePublisher::new(&context.informers, &context.root_ca))
}

struct TrustBundlePublisher {
    /// The bundles of [`API_SERVING`].
    bundles: Informer<ClusterTrustBundle>,
    wanted: ClusterTrustBundle,
}

impl TrustBundlePublisher {
    fn new(informers: &Informers, ca_pem: &str) -> Self {
        let hash = hex(&Sha256::digest(ca_pem)[..12]);
        let name = format!("{}:{hash}", API_SERVING.replace('/', ":"));
        let wanted = ClusterTrustBundle {
            metadata: ObjectMeta { name: Some(name), ..ObjectMeta::default() },
            spec: json!({"signerName": API_SERVING, "trustBundle": ca_pem}),
        };

        let bundles = informers.selected("", &format!("spec.signerName={API_SERVING}"));
        Self { bundles, wanted }
    }

    /// Returns the changes that make the wanted bundle the only one. They must be applied in order.
    fn plan(&self) -> Vec<Change> {
        let mut changes = Vec::new();
        match self.bundles.get("", self.wanted.name()) {
            Some(present) if present.spec == self.wanted.spec => {}
            Some(present) => changes.push(self.overwrite(&present)),
            None => changes.push(Change::create(&self.wanted)),
        }

        for other in self.bundles.list("") {
            if other.name() == self.wanted.name() {
                continue;
            }

            if !other.is_deleting() {
                changes.push(Change::delete(&*other));
            } else if other.spec != self.wanted.spec {
                // A finalizer must not keep pods trusting a CA that was dropped.
                changes.push(self.overwrite(&other));
            }
        }
        changes
    }

    fn overwrite(&self, bundle: &ClusterTrustBundle) -> Change {
        Change::update(&ClusterTrustBundle { spec: self.wanted.spec.clone(), ..bundle.clone() })
    }
}

#[async_trait]
impl Controller for TrustBundlePublisher {
    fn name(&self) -> &'static str {
        NAME
    }

    fn workers(&self) -> usize {
        1
    }

    fn reads(&self) -> Vec<Arc<dyn CacheSync>> {
        vec![Arc::new(self.bundles.clone())]
    }

    fn keys(&self) -> Vec<ObjectKey> {
        vec![self.wanted.key()]
    }

    fn watch(&self, queue: &Queue<ObjectKey>) -> Vec<Subscription> {
        let queue = queue.clone();
        let key = self.wanted.key();
        vec![self.bundles.subscribe(move |_| {
            queue.add(key.clone());
        })]
    }

    async fn reconcile(&self, _key: &ObjectKey, pass: &Pass) -> Result<Action> {
        pass.apply_all(self.plan()).await?;
        Ok(Action::Await)
    }
}
