//! Which containers share a containerd shim, the process that is their parent and holds their output.
//!
//! Docker starts a shim of several MB for each container. From Docker 24, a container can name a group, and
//! joins that group's shim if it runs. A container without a group is a group of its own, named by its id.
//!
//! By default, pods share a small pool of shims. The containers of a shim end with it, and wait while it
//! creates a container. These parts limit the harm:
//!
//! | module | purpose |
//! |---|---|
//! | [`pool`] | spreads the replicas of a workload, and gives no shim more than a quarter of the pods |
//! | [`seats`] | knows the pods of each shim, also after a restart of clusterd |
//! | [`network_volumes`] | keeps out the pods whose start is likely to hang |
//! | [`watchdog`] | ends any other start that hangs; the container then starts in a shim of its own |

pub(super) mod network_volumes;
mod pool;
pub(in crate::runtime) mod seats;
mod watchdog;

use std::pin::pin;
use std::time::Duration;

use clap::ValueEnum;
use k8s_openapi::api::core::v1::Namespace;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use self::seats::{Seats, Suspect, Workload};
use self::watchdog::{CREATE_TIME_MAX, SEARCH_INTERVAL, end_stuck_create};
use super::model::PodModel;
use crate::reconcile::informer::CacheSync;
use crate::reconcile::{Informer, Object};
use crate::runtime::engine::{
    Container, ContainerEngine, ContainerSpec, EngineError, EngineEvent, Resources,
};
use crate::runtime::labels;

const POOL_PREFIX: &str = "clusterd-pool/";
const NODE_PREFIX: &str = "clusterd/";
/// The shim of containerd 1.7.24 keeps a record of every container that it has run. After this many restarts,
/// each run therefore gets a shim that ends with it.
const RESTARTS_IN_SHIM_MAX: u32 = 100;
/// runc creates a container within its CPU limit, which takes seconds with less than this part of a core.
const CPU_PERCENT_MIN: i64 = 10;
/// How long a new pod waits for the list of confined namespaces, or for the first sandbox of its shim.
const WAIT_MAX: Duration = Duration::from_secs(2);
/// How long the starts are watched that an earlier process has left behind.
const LEFT_START_TIME: Duration = Duration::from_secs(10);

/// The value of `--shim-grouping`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum ShimGrouping {
    /// About four shims for all pods, with the replicas of a workload spread over them
    #[default]
    Pool,
    /// One shim for each pod
    Pod,
    /// One shim for all pods: less memory, but its failure restarts them all
    Node,
}

/// How the start of a container has ended, if the container is not to blame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub(in crate::runtime) enum StartOutcome {
    Started,
    /// The start held up a shim of the pool, and was ended before the program ran. The caller replaces the
    /// container with one that has no group.
    Stuck,
}

/// The shims that the pods of a node share.
pub(in crate::runtime) struct Shims {
    grouping: ShimGrouping,
    /// Has only the confined namespaces.
    confined: Informer<Namespace>,
    seats: Mutex<Seats>,
}

impl Shims {
    pub fn new(grouping: ShimGrouping, confined: Informer<Namespace>) -> Self {
        Self { grouping, confined, seats: Mutex::default() }
    }

    /// Takes the seats from a list of all the node's containers.
    pub fn observe_list(&self, all: &[Container]) {
        self.seats.lock().observe_list(all);
    }

    pub fn observe_event(&self, event: &EngineEvent) {
        self.seats.lock().observe_event(event);
    }

    /// Frees the seat of a pod whose sandbox is about to be removed or replaced.
    pub fn leave(&self, uid: &str) {
        self.seats.lock().leave(uid);
    }

    /// Whether a namespace is known not to be confined.
    pub async fn is_open_to(&self, namespace: &str) -> bool {
        timeout(WAIT_MAX, self.confined.synced()).await.is_ok() && !self.is_confined(namespace)
    }

    fn is_confined(&self, namespace: &str) -> bool {
        self.confined.get("", namespace).is_some()
    }

    /// Gives a pod a seat in a shared shim, and returns its group. `scope` names the node and the build of
    /// containerd: a shim that always has a pod never exits, so an upgraded containerd needs new groups.
    pub fn place(&self, model: &PodModel, scope: &str) -> String {
        let is_pool = self.grouping == ShimGrouping::Pool;
        let prefix = format!("{}{scope}/", if is_pool { POOL_PREFIX } else { NODE_PREFIX });
        let workload = Workload::of(model);

        let mut seats = self.seats.lock();
        let is_closed = |namespace: &str| is_pool && self.is_confined(namespace);
        let (groups, loads) = seats.open_shims(&prefix, &workload, is_closed);
        let position = if is_pool { pool::choose(&loads) } else { Some(0) };

        // A name is never used again, because its last shim may just be exiting.
        let chosen = position.and_then(|position| groups.into_iter().nth(position));
        let group = chosen.unwrap_or_else(|| format!("{prefix}{:016x}", rand::random::<u64>()));
        seats.take(model.pod.uid(), &group, workload);
        group
    }

    /// Whether a container must stay out of the shim of its pod.
    pub fn needs_own_shim(&self, model: &PodModel, spec: &ContainerSpec, attempt: u32) -> bool {
        if attempt >= RESTARTS_IN_SHIM_MAX {
            return true;
        }

        let Resources { cpu_quota, cpu_period, .. } = spec.resources;
        let is_throttled = cpu_quota > 0 && cpu_quota < cpu_period * CPU_PERCENT_MIN / 100;
        // A client attaches to such a container before its start, and could not follow to a replacement.
        let has_client = spec.discards_output;

        spec.shim_group.starts_with(POOL_PREFIX)
            && (is_throttled
                || has_client
                || self.is_confined(model.pod.namespace())
                || self.is_hanging(&suspect(model, spec)))
    }

    fn is_hanging(&self, suspect: &Suspect) -> bool {
        self.seats.lock().hanging.contains(suspect)
    }

    /// Whether a slow start has held up a pod's shim at some time after `since`.
    pub fn was_locked(&self, uid: &str, since: Instant) -> bool {
        self.seats.lock().locked_at(uid).is_some_and(|seen| seen + SEARCH_INTERVAL >= since)
    }

    /// Starts a sandbox, which then keeps the shim running for the pod's containers.
    pub async fn start_sandbox(
        &self,
        engine: &dyn ContainerEngine,
        model: &PodModel,
        spec: &ContainerSpec,
        id: &str,
    ) -> Result<StartOutcome, EngineError> {
        let first_start = self.seats.lock().first_start(&spec.shim_group);
        let _turn = match first_start {
            Some(lock) => timeout(WAIT_MAX, lock.lock_owned()).await.ok(),
            None => None,
        };

        match self.start(engine, model, spec, id).await {
            // The shim may have exited with its last container, just after this one had connected to it.
            Err(EngineError::Failed(error)) if !spec.shim_group.is_empty() => {
                tracing::debug!(container = %id, %error, "failed to start a sandbox; trying again");
                self.start(engine, model, spec, id).await
            }
            other => other,
        }
    }

    /// Starts the container `id`, which was created from `spec`.
    pub async fn start(
        &self,
        engine: &dyn ContainerEngine,
        model: &PodModel,
        spec: &ContainerSpec,
        id: &str,
    ) -> Result<StartOutcome, EngineError> {
        let suspect = suspect(model, spec);
        let began = Instant::now();
        let mut start = pin!(engine.start(id));

        if !spec.shim_group.starts_with(POOL_PREFIX) {
            start.await?;
            // The cause of an earlier hang has passed, so the next replica may join the pool again.
            if began.elapsed() < CREATE_TIME_MAX {
                self.seats.lock().hanging.remove(&suspect);
            }
            return Ok(StartOutcome::Started);
        }

        let on_sighting = || {
            self.seats.lock().note_locked(&spec.shim_group);
            if self.is_hanging(&suspect) { Duration::ZERO } else { CREATE_TIME_MAX }
        };
        tokio::select! {
            started = &mut start => return started.map(|()| StartOutcome::Started),
            () = end_stuck_create(id, on_sighting) => {}
        }

        // The other replicas would hang too, one after another.
        self.seats.lock().hanging.insert(suspect);
        Ok(if start.await.is_ok() { StartOutcome::Started } else { StartOutcome::Stuck })
    }

    /// Ends the start of a container that an earlier process has created, if that start hangs. The pod's
    /// worker then replaces the container.
    pub async fn end_left_start(&self, left: &Container) {
        let on_sighting = || {
            // The replacement must not hang in the pool again.
            self.seats.lock().note_hanging(&left.labels);
            CREATE_TIME_MAX
        };
        timeout(LEFT_START_TIME, end_stuck_create(&left.id, on_sighting)).await.ok();
    }
}

fn suspect(model: &PodModel, spec: &ContainerSpec) -> Suspect {
    let container = spec.labels.get(labels::CONTAINER).cloned().unwrap_or_default();
    Suspect { controller: Workload::of(model).controller, container }
}
