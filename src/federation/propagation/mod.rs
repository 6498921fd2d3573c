//! The propagation controller: keeps copies of the hub's objects in the clusters that policies select.
//!
//! - [`sources`] caches the hub's objects of the kinds in use, and [`copies`] what each member has of them.
//! - [`objects`] plans one object at a time with [`plan`]. It writes only to the hub, and leaves orders.
//! - [`delivery`] carries out the orders. Each member has its own queue, so that none delays another.
//! - [`policies`] and [`clusters`] follow those kinds, and record in them which kinds may have copies.
//!
//! Objects need no finalizer: a copy that no object accounts for is deleted, also when its member returns
//! much later. Nothing is decided from a cache that is not synced.

mod clusters;
mod copies;
mod copy;
mod delivery;
mod dependencies;
mod divide;
mod key;
mod manifest;
mod objects;
mod plan;
mod policies;
mod record;
mod sources;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, HashMap};
use std::fmt::Debug;
use std::hash::Hash;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, join_all};
use k8s_openapi::api::core::v1::Namespace;
use parking_lot::Mutex;

use self::copies::MemberState;
use self::key::Key;
use self::plan::Problem;
use self::policies::Reports;
use self::sources::Source;
use super::context::Context;
use crate::object::GroupKind;
use crate::object::status::{Result, Status};
use crate::reconcile::errors::log_failure;
use crate::reconcile::informer::{CacheSync, Subscription};
use crate::reconcile::{Informer, Object, ObjectKey, Queue};
use crate::stdx::tasks::{RESTART, Tasks};

const OBJECT_WORKERS: usize = 16;
const CONTROL_WORKERS: usize = 8;
/// After this many failures in a row (about 10 s), even a transient error is logged as a warning.
const PERSISTENT_FAILURES: u32 = 12;
/// What one key uses of the 128 units after which Tokio makes a task yield.
const KEY_BUDGET: usize = 16;
/// How often a kind that the hub does not serve is looked up again.
const DISCOVERY_RETRY: Duration = Duration::from_secs(5);

/// When to handle a key again, even if nothing changes.
type Requeue = Option<Duration>;

#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
enum Control {
    Cluster(String),
    Policy(ObjectKey),
}

struct Propagation {
    context: Context,
    tasks: Tasks,
    namespaces: Informer<Namespace>,
    objects: Queue<Key>,
    control: Queue<Control>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    sources: BTreeMap<GroupKind, Source>,
    members: BTreeMap<String, MemberState>,
    reports: Reports,
    /// The problems of objects that others depend on, which the policies of those report.
    dependency_problems: HashMap<Key, Vec<Problem>>,
}

pub(super) fn start(context: &Context, tasks: &Tasks) {
    let context = context.clone();
    let parent = tasks.clone();
    tasks.spawn_loop("federation propagation", RESTART, move || {
        let propagation = Arc::new(Propagation {
            namespaces: context.informers.of(),
            context: context.clone(),
            tasks: parent.child(),
            objects: Queue::named("federation-objects"),
            control: Queue::new(),
            state: Mutex::default(),
        });
        propagation.run()
    });
}

impl Propagation {
    async fn run(self: Arc<Self>) -> anyhow::Result<()> {
        let _stop_on_drop = self.tasks.stop_token().drop_guard();
        self.namespaces.synced().await;
        let _subscriptions = self.subscribe();

        let planner = self.clone();
        self.tasks.spawn_loop("federation objects", RESTART, move || {
            let own = planner.clone();
            async move {
                work(&own.objects, OBJECT_WORKERS, &|key| own.sync_object(key).boxed()).await
            }
        });

        let sync = |key| match key {
            Control::Cluster(name) => self.sync_cluster(name).boxed(),
            Control::Policy(key) => self.sync_policy(key).boxed(),
        };
        tokio::select! {
            result = work(&self.control, CONTROL_WORKERS, &sync) => result,
            result = self.follow_members() => result,
        }
    }

    fn subscribe(self: &Arc<Self>) -> [Subscription; 3] {
        let control = self.control.clone();
        let policies = self.context.policies.subscribe(move |event| {
            let Some(policy) = event.newest() else { return };
            // Our own write of the status must not cause the next one at once.
            let is_status = event.old.zip(event.new).is_some_and(|(old, new)| {
                old.spec == new.spec
                    && old.is_deleting() == new.is_deleting()
                    && old.status != new.status
            });
            let delay = if is_status { policies::STATUS_BATCH } else { Duration::ZERO };
            control.add_after(Control::Policy(policy.key()), delay);
        });

        let own = self.clone();
        let overrides = self.context.overrides.subscribe_to_changes(move |event| {
            let state = own.state.lock();
            for policy in event.old_and_new() {
                own.enqueue(state.matching(policy.namespace(), &policy.spec.resources));
            }
        });

        // A namespace's labels set its Pod Security level.
        let other = self.clone();
        let namespaces = self.namespaces.subscribe_to_changes(move |event| {
            if let Some((old, new)) = event.old.zip(event.new)
                && old.metadata.labels != new.metadata.labels
            {
                let is_inside = |policy: &ObjectKey| policy.namespace == new.name();
                other.enqueue(other.state.lock().reports.selected_by(&is_inside));
            }
        });

        [policies, overrides, namespaces]
    }

    fn enqueue(&self, keys: Vec<Key>) {
        keys.into_iter().for_each(|key| self.objects.add(key));
    }
}

/// Handles the keys of a queue for ever, and retries failures with backoff.
async fn work<'a, K: Clone + Ord + Hash + Debug>(
    queue: &Queue<K>,
    workers: usize,
    handle: &(dyn Fn(K) -> BoxFuture<'a, Result<Requeue>> + Sync + 'a),
) -> anyhow::Result<()> {
    let mut running = Vec::new();
    for _ in 0..workers {
        running.push(run_worker(queue, handle));
    }
    join_all(running).await;
    Ok(())
}

async fn run_worker<'a, K: Clone + Ord + Hash + Debug>(
    queue: &Queue<K>,
    handle: &(dyn Fn(K) -> BoxFuture<'a, Result<Requeue>> + Sync + 'a),
) {
    loop {
        let key = queue.next().await;

        // One object that causes a panic must not block the others.
        let result = AssertUnwindSafe(handle(key.clone())).catch_unwind().await;
        match result.unwrap_or_else(|_| Err(Status::internal("propagation panicked"))) {
            Ok(requeue) => {
                queue.forget(&key);
                requeue.into_iter().for_each(|delay| queue.add_after(key.clone(), delay));
            }
            Err(error) => {
                queue.retry(key.clone());
                // A lasting failure is in the policy's status, so one warning is enough.
                match queue.failures(&key) {
                    failures @ (1 | PERSISTENT_FAILURES) => {
                        log_failure!(&error, failures > 1, ?key, %error, "propagation failed");
                    }
                    _ => tracing::debug!(?key, %error, "propagation failed again"),
                }
            }
        }

        queue.done(&key);
        for _ in 0..KEY_BUDGET {
            tokio::task::coop::consume_budget().await;
        }
    }
}
