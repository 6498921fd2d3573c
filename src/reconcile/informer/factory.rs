//! The informers that the components of a process share.

use std::any::{Any, TypeId};
use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;

use super::{CacheSync, Informer};
use crate::client::SharedClient;
use crate::client::member_clients::MemberClients;
use crate::object::Gvr;
use crate::reconcile::Object;
use crate::stdx::tasks::Tasks;

/// The shared informer factory: one informer per type, started on first use.
#[derive(Clone)]
pub struct Informers {
    inner: Arc<InformerFactory>,
}

struct InformerFactory {
    client: SharedClient,
    tasks: Tasks,
    started: Mutex<StartedInformers>,
    members: MemberClients,
}

#[derive(Default)]
struct StartedInformers {
    by_type: HashMap<TypeId, Box<dyn Any + Send + Sync>>,
    /// Pods may be cached as more than one type.
    by_resource: HashMap<Gvr, Vec<Arc<dyn CacheSync>>>,
    selected: HashMap<(TypeId, String, String), Box<dyn Any + Send + Sync>>,
}

impl Informers {
    /// Creates a factory whose informers read through `client` and run under `tasks`.
    pub fn new(client: SharedClient, tasks: &Tasks) -> Self {
        let factory = InformerFactory {
            client,
            tasks: tasks.clone(),
            started: Mutex::default(),
            members: MemberClients::default(),
        };
        Self { inner: Arc::new(factory) }
    }

    /// Returns the shared informer of a type, for all namespaces.
    pub fn of<T: Object>(&self) -> Informer<T> {
        self.get_or_start(Informer::start)
    }

    /// Like [`Self::of`], for a type that the API may refuse to let this client watch. If this call starts
    /// the informer, refusals are not logged as warnings.
    pub(crate) fn optional<T: Object>(&self) -> Informer<T> {
        self.get_or_start(Informer::start_optional)
    }

    fn get_or_start<T: Object>(
        &self,
        start: fn(&Tasks, SharedClient, &str, &str, &str) -> Informer<T>,
    ) -> Informer<T> {
        let mut started = self.inner.started.lock();
        if let Some(found) = started.by_type.get(&TypeId::of::<T>())
            && let Some(informer) = found.downcast_ref::<Informer<T>>()
        {
            return informer.clone();
        }

        let informer = start(&self.inner.tasks, self.inner.client.clone(), "", "", "");
        started.by_type.insert(TypeId::of::<T>(), Box::new(informer.clone()));
        started.by_resource.entry(T::gvr()).or_default().push(Arc::new(informer.clone()));
        informer
    }

    /// Returns a shared informer for all namespaces that caches only objects matching a label and a field
    /// selector. A reconcile does not wait for its own writes to appear in this cache.
    pub fn selected<T: Object>(&self, labels: &str, fields: &str) -> Informer<T> {
        let key = (TypeId::of::<T>(), labels.to_owned(), fields.to_owned());
        let mut started = self.inner.started.lock();
        if let Some(found) = started.selected.get(&key)
            && let Some(informer) = found.downcast_ref::<Informer<T>>()
        {
            return informer.clone();
        }

        let client = self.inner.client.clone();
        let informer = Informer::<T>::start(&self.inner.tasks, client, "", labels, fields);
        started.selected.insert(key, Box::new(informer.clone()));
        informer
    }

    /// Returns the shared informers of a resource: one for each type as which it is cached.
    pub(crate) fn all_for_resource(&self, gvr: &Gvr) -> Vec<Arc<dyn CacheSync>> {
        self.inner.started.lock().by_resource.get(gvr).cloned().unwrap_or_default()
    }

    /// The clients with which the components of a hub read its members.
    pub(crate) fn member_clients(&self) -> MemberClients {
        self.inner.members.clone()
    }

    /// The client that the informers list and watch with.
    pub fn client(&self) -> SharedClient {
        self.inner.client.clone()
    }
}
