//! The Services and Secrets that routes refer to.
//!
//! Routes hold shared handles, whose contents the node replaces. A changed endpoint or certificate
//! therefore needs no translation and no new table.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock, Weak};

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::backend::{Backend, Endpoints, ServicePort};
use super::names::ObjectName;
use super::secret::SecretHandle;
use crate::ingress::filters::Filters;
use crate::stdx::budget::{MIB, Pool, Resource, Tenant};

/// The maximum number of different filters that routes share.
const SHARED_FILTERS_MAX: usize = 64;
/// So many endpoints are part of a backend's own cost. It keeps them even if its namespace is at the limit.
const FREE_ENDPOINTS: usize = 16;
/// The limits for further endpoints. Each port of a Service that a route uses has its own list.
const NAMESPACE_ENDPOINT_BYTES_MAX: usize = 16 * MIB;
const TOTAL_ENDPOINT_BYTES_MAX: usize = 64 * MIB;

/// Returns the current endpoints of a Service's port, without blocking.
pub(crate) type EndpointLookup = Box<dyn Fn(&ObjectName, &ServicePort) -> Endpoints + Send + Sync>;

/// Where backends get their endpoints, and the memory for them.
struct EndpointSource {
    lookup: EndpointLookup,
    memory: Pool,
}

impl EndpointSource {
    fn refresh(&self, backend: &Backend) {
        let mut endpoints = (self.lookup)(&backend.service, &backend.port);
        let mut charge = backend.charge.lock();
        *charge = None;

        let further = endpoints.addresses.len().saturating_sub(FREE_ENDPOINTS);
        if further > 0 {
            let tenant = Tenant::Namespace(backend.service.namespace.clone());
            match self.memory.charge(&tenant, further * size_of::<SocketAddr>()) {
                Ok(granted) => *charge = Some(Box::new(granted)),
                Err(error) => {
                    tracing::warn!(service = %backend.service, %error, "using only some endpoints");
                    endpoints.addresses.truncate(FREE_ENDPOINTS);
                }
            }
        }

        endpoints.addresses.shrink_to_fit();
        backend.set_endpoints(endpoints);
    }
}

/// The handles that are in use. On the leader they stay empty, and only tell what routes refer to.
#[derive(Default)]
pub(crate) struct References {
    backends: Mutex<BTreeMap<(ObjectName, ServicePort), Weak<Backend>>>,
    secrets: Mutex<BTreeMap<ObjectName, Weak<SecretHandle>>>,
    filters: Mutex<Vec<Arc<Filters>>>,
    secrets_changed: Arc<Notify>,
    endpoint_source: OnceLock<EndpointSource>,
}

impl References {
    /// Sets the source of all backends' endpoints. Only the first call has an effect.
    pub(crate) fn set_endpoint_lookup(&self, lookup: EndpointLookup) {
        let resource = Resource::Bytes("memory for endpoints");
        let memory = Pool::new(resource, TOTAL_ENDPOINT_BYTES_MAX, NAMESPACE_ENDPOINT_BYTES_MAX);
        self.endpoint_source.get_or_init(|| EndpointSource { lookup, memory });
    }

    /// Returns the backend of a Service's port, with its current endpoints.
    pub(crate) fn backend(&self, service: ObjectName, port: ServicePort) -> Arc<Backend> {
        // The lookup happens under the lock, so that it cannot miss a concurrent update.
        let mut backends = self.backends.lock();
        let entry = backends.entry((service.clone(), port.clone())).or_default();

        entry.upgrade().unwrap_or_else(|| {
            let backend = Arc::new(Backend::new(service, port));
            if let Some(source) = self.endpoint_source.get() {
                source.refresh(&backend);
            }

            *entry = Arc::downgrade(&backend);
            backend
        })
    }

    /// Looks up the endpoints of a Service's backends again.
    pub(crate) fn update_endpoints(&self, service: &ObjectName) {
        let Some(source) = self.endpoint_source.get() else { return };

        let backends = self.backends.lock();
        let from_service = backends.range((service.clone(), ServicePort::Number(0))..);
        let of_service = from_service.take_while(|((name, _), _)| name == service);
        for backend in of_service.filter_map(|(_, backend)| backend.upgrade()) {
            source.refresh(&backend);
        }
    }

    /// Returns the backends that are in use.
    pub(crate) fn backends(&self) -> Vec<Arc<Backend>> {
        self.backends.lock().values().filter_map(Weak::upgrade).collect()
    }

    /// Returns the handle of a Secret. A new one is empty until the node has loaded the Secret.
    pub(crate) fn secret(&self, name: ObjectName) -> Arc<SecretHandle> {
        let mut secrets = self.secrets.lock();
        let entry = secrets.entry(name.clone()).or_default();

        entry.upgrade().unwrap_or_else(|| {
            let handle = Arc::new(SecretHandle::new(name, self.secrets_changed.clone()));
            *entry = Arc::downgrade(&handle);
            self.secrets_changed.notify_one();
            handle
        })
    }

    /// Returns filters that are equal to `filters`. Routes share those that consist only of settings.
    pub(crate) fn share_filters(&self, filters: Arc<Filters>) -> Arc<Filters> {
        if filters.has_rules() || filters.is_canary() {
            return filters;
        }

        let mut shared = self.filters.lock();
        if let Some(equal) = shared.iter().find(|it| it.settings == filters.settings) {
            return equal.clone();
        }

        if shared.len() < SHARED_FILTERS_MAX {
            shared.push(filters.clone());
        }
        filters
    }

    /// Returns the Secret handles that are in use.
    pub(crate) fn secrets(&self) -> Vec<Arc<SecretHandle>> {
        self.secrets.lock().values().filter_map(Weak::upgrade).collect()
    }

    /// Waits until a Secret handle is created or dropped. Only one task may wait.
    pub(crate) async fn secrets_changed(&self) {
        self.secrets_changed.notified().await;
    }

    pub(super) fn remove_unused(&self) {
        self.backends.lock().retain(|_, backend| backend.strong_count() > 0);
        self.secrets.lock().retain(|_, secret| secret.strong_count() > 0);
        self.filters.lock().retain(|filters| Arc::strong_count(filters) > 1);
    }
}
