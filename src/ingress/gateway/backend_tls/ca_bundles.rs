//! Watches the ConfigMaps that policies name, each by its name. Only their certificates are kept.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::core::v1::ConfigMap;
use parking_lot::Mutex;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use tokio_util::sync::DropGuard;

use crate::client::{SharedClient, Target};
use crate::ingress::gateway::caches::ChangeQueue;
use crate::ingress::gateway::installation::Installation;
use crate::ingress::gateway::one_object::{self, Observer};
use crate::reconcile::reflector::{self, Scope};
use crate::reconcile::{Object, ObjectKey};
use crate::stdx::budget::{Charge, Exceeded, MIB, Pool, Resource, Tenant};
use crate::stdx::encoding::text;
use crate::stdx::net::tls::TrustedCertificates;
use crate::stdx::tasks::Tasks;

const CA_KEY: &str = "ca.crt";
const NAMESPACE_BYTES_MAX: usize = 16 * MIB;
const TOTAL_BYTES_MAX: usize = 64 * MIB;

/// The CAs of one ConfigMap.
pub(super) struct CaBundle {
    pub(super) trusted: TrustedCertificates,
    _charge: Charge,
}

/// Why a policy cannot use the ConfigMap that it names.
#[derive(Clone, Debug, thiserror::Error)]
pub(super) enum CaError {
    #[error("not found")]
    NotFound,
    #[error("it has no key {CA_KEY}")]
    NoKey,
    #[error("{CA_KEY} must hold certificates in PEM format")]
    NoCertificate,
    #[error(transparent)]
    Exceeded(#[from] Exceeded),
}

type Loaded = Result<Arc<CaBundle>, CaError>;

pub(super) struct CaBundles {
    tasks: Tasks,
    client: SharedClient,
    queue: Arc<ChangeQueue>,
    memory: Pool,
    watches: BTreeMap<ObjectKey, Watch>,
}

struct Watch {
    sink: Arc<BundleSink>,
    _stop: DropGuard,
}

impl CaBundles {
    pub(super) fn new(installation: &Installation, queue: Arc<ChangeQueue>) -> Self {
        let resource = Resource::Bytes("memory for CA certificates");
        Self {
            tasks: installation.tasks.clone(),
            client: installation.client.clone(),
            queue,
            memory: Pool::new(resource, TOTAL_BYTES_MAX, NAMESPACE_BYTES_MAX),
            watches: BTreeMap::new(),
        }
    }

    /// Watches a ConfigMap from now on. Returns `None` until it has been read.
    pub(super) fn watch(&mut self, key: &ObjectKey) -> Option<Loaded> {
        if let Some(watch) = self.watches.get(key) {
            return watch.sink.loaded.lock().clone();
        }

        let sink = Arc::new(BundleSink {
            loaded: Mutex::new(None),
            queue: self.queue.clone(),
            memory: self.memory.clone(),
        });

        // The selector differs from the kubelet's, so that an agent's watch cache has a file for each.
        let ObjectKey { namespace, name } = key;
        let mut scope = Scope::all(Target::all(&ConfigMap::gvr(), namespace));
        scope.field_selector = format!("metadata.name={name},metadata.namespace={namespace}");

        let tasks = self.tasks.child();
        reflector::start(&tasks, self.client.clone(), scope, one_object::sink(sink.clone()));
        self.watches.insert(key.clone(), Watch { sink, _stop: tasks.stop_token().drop_guard() });
        None
    }

    pub(super) fn keep_only(&mut self, keys: &BTreeSet<ObjectKey>) {
        self.watches.retain(|key, _| keys.contains(key));
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = &ObjectKey> {
        self.watches.keys()
    }

    pub(super) fn is_loading(&self) -> bool {
        self.watches.values().any(|watch| watch.sink.loaded.lock().is_none())
    }
}

struct BundleSink {
    loaded: Mutex<Option<Loaded>>,
    queue: Arc<ChangeQueue>,
    memory: Pool,
}

impl Observer for BundleSink {
    type Kind = ConfigMap;
    /// The leader lets nodes read a ConfigMap just after the policy that names it appears.
    const IS_OPTIONAL: bool = true;

    fn store(&self, config_map: Option<ConfigMap>) {
        let loaded = config_map.ok_or(CaError::NotFound).and_then(|it| self.parse(&it));
        *self.loaded.lock() = Some(loaded);
        self.queue.recheck_policies();
    }
}

impl BundleSink {
    fn parse(&self, config_map: &ConfigMap) -> Loaded {
        // kubectl puts a file that is not UTF-8 into `binaryData`.
        let as_text = config_map.data.as_ref().and_then(|data| data.get(CA_KEY));
        let as_binary = config_map.binary_data.as_ref().and_then(|data| data.get(CA_KEY));
        let pem = as_text.map(String::as_bytes).or(as_binary.map(|it| &it.0[..]));
        let pem = text::decode_lossy(pem.ok_or(CaError::NoKey)?);

        // Each certificate is held as a whole and as a trust anchor.
        let tenant = Tenant::namespace(config_map.namespace());
        let charge = self.memory.charge(&tenant, 2 * pem.len())?;

        let certificates: Result<Vec<_>, _> =
            CertificateDer::pem_slice_iter(pem.as_bytes()).collect();
        let trusted = TrustedCertificates::new(certificates.map_err(|_| CaError::NoCertificate)?);
        if trusted.is_empty() {
            return Err(CaError::NoCertificate);
        }
        Ok(Arc::new(CaBundle { trusted, _charge: charge }))
    }
}
