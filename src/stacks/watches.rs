//! Leads from the changes of workloads and pods to their stacks.

use std::sync::Arc;

use k8s_openapi::api::apps::v1::{DaemonSet, Deployment};
use k8s_openapi::api::batch::v1::Job;

use crate::model::stack::kind::{Stack, object_names};
use crate::object::annotations::STACK_LABEL;
use crate::reconcile::informer::{CacheSync, Subscription};
use crate::reconcile::{Informer, Informers, Object, ObjectKey};

/// Returns the namespace and the name of the stack that an object belongs to.
fn stack_of<T: Object>(object: &T) -> Option<ObjectKey> {
    Some(ObjectKey::new(object.namespace(), object.label(STACK_LABEL)?))
}

pub(super) fn find_stack(stacks: &Informer<Stack>, stack: &ObjectKey) -> Option<Arc<Stack>> {
    let mut candidates = object_names(&stack.name)
        .into_iter()
        .filter_map(|name| stacks.get(&stack.namespace, &name));
    candidates.find(|candidate| candidate.stack_name() == stack.name)
}

pub(super) fn on_change<T: Object>(
    objects: &Informer<T>,
    handle: impl Fn(ObjectKey) + Send + Sync + 'static,
) -> Subscription {
    objects.subscribe_to_changes(move |event| {
        event.newest().and_then(|object| stack_of(&**object)).into_iter().for_each(&handle)
    })
}

/// The caches of the kinds that services become.
pub(super) struct Workloads(Informer<Deployment>, Informer<DaemonSet>, Informer<Job>);

impl Workloads {
    pub(super) fn new(informers: &Informers) -> Self {
        Self(informers.of(), informers.of(), informers.of())
    }

    pub(super) fn caches(&self) -> Vec<Arc<dyn CacheSync>> {
        vec![Arc::new(self.0.clone()), Arc::new(self.1.clone()), Arc::new(self.2.clone())]
    }

    /// Calls `handle` with the stack of each workload that changes.
    pub(super) fn subscribe(
        &self,
        handle: impl Fn(ObjectKey) + Clone + Send + Sync + 'static,
    ) -> Vec<Subscription> {
        vec![
            on_change(&self.0, handle.clone()),
            on_change(&self.1, handle.clone()),
            on_change(&self.2, handle),
        ]
    }

    pub(super) fn stacks(&self) -> Vec<ObjectKey> {
        fn of<T: Object>(objects: &Informer<T>) -> Vec<ObjectKey> {
            objects.list("").iter().filter_map(|object| stack_of(&**object)).collect()
        }
        [of(&self.0), of(&self.1), of(&self.2)].concat()
    }
}
