//! Carries out NodeDrains: cordons a node, moves its local volumes and evicts its pods.
//!
//! The controller acts as the user who has created or resumed the drain, so a drain gives nobody a right.
//! All that a new leader needs is in the drain's status. The plan is stored before the first eviction, and
//! names each pod by its uid.
//!
//! | module | purpose |
//! |---|---|
//! | [`plan`] | the pure planner: which pods leave, and which volumes move |
//! | [`run`] | one pass over an unfinished drain |
//! | [`survey`] | reads what the planner needs |
//! | [`evictions`], [`moves`] | the two kinds of step |

mod evictions;
mod moves;
mod plan;
mod run;
mod survey;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Node;

use super::common::definition::{DefinitionController, OwnKind};
use crate::client::{SharedClient, User};
use crate::model::node_drain::{DrainPhase, NodeDrain};
use crate::object::status::Result;
use crate::reconcile::change::Pass;
use crate::reconcile::definitions::watch_when_defined;
use crate::reconcile::informer::{CacheSync, Informer, Informers, Subscription};
use crate::reconcile::{
    Action, Change, Controller, Executor, Object, ObjectKey, Queue, Recorder, driver, get,
};
use crate::stdx::clock::SharedClock;
use crate::stdx::tasks::Tasks;

const KIND: OwnKind = OwnKind {
    controller: "node-drain-definition",
    name: "nodedrains.node.clusterd.io",
    definition: include_str!("definition.json"),
};

/// How long the result of a drain stays while its node is cordoned.
const RESULT_LIFETIME: Duration = Duration::from_secs(24 * 3600);
/// How long a preview or a cancelled drain stays, so that its client can read it.
const SHORT_LIFETIME: Duration = Duration::from_secs(10 * 60);

/// What the controller needs of the master.
pub(crate) struct Context {
    /// Acts as [`crate::object::drain::CONTROLLER`].
    pub client: SharedClient,
    /// Returns a client whose requests are authorized and admitted as those of a user.
    pub client_of: Box<dyn Fn(User) -> SharedClient + Send + Sync>,
    pub clock: SharedClock,
}

/// Defines the NodeDrain kind and carries out drains, until `tasks` shut down.
pub(crate) fn start(context: Context, informers: &Informers, tasks: &Tasks) {
    let client = context.client.clone();
    let recorder = Recorder::new(client.clone(), context.clock.clone(), tasks, "node-drain", "");
    let executor = Executor::new(client, informers.clone(), recorder);

    let definition = DefinitionController::new(KIND, informers, tasks);
    driver::start(tasks, Arc::new(definition), executor.clone());

    let drains = watch_when_defined(informers.client(), tasks);
    let controller = DrainController { context, drains, nodes: informers.of() };
    driver::start(tasks, Arc::new(controller), executor);
}

/// The caches only say when to look. A pass reads from the API, because it must not miss an uncordon.
struct DrainController {
    context: Context,
    drains: Informer<NodeDrain>,
    nodes: Informer<Node>,
}

#[async_trait]
impl Controller for DrainController {
    fn name(&self) -> &'static str {
        "node-drain"
    }

    /// Two drains of one node must not both start a move of the same volume.
    fn workers(&self) -> usize {
        1
    }

    fn reads(&self) -> Vec<Arc<dyn CacheSync>> {
        vec![Arc::new(self.drains.clone()), Arc::new(self.nodes.clone())]
    }

    fn watch(&self, queue: &Queue<ObjectKey>) -> Vec<Subscription> {
        let on_drain = {
            let queue = queue.clone();
            let drains = self.drains.clone();
            self.drains.subscribe_to_changes(move |event| {
                // The progress that a pass writes must not hasten the next attempt at an eviction.
                let stage =
                    |drain: &Arc<NodeDrain>| (drain.metadata.generation, drain.status.phase);
                let Some(changed) = event.newest() else { return };
                if event.old.map(stage) == event.new.map(stage) {
                    return;
                }

                queue.add(changed.key());
                for next in drains.list("") {
                    if next.spec.after.as_deref() == Some(changed.name()) {
                        queue.add(next.key());
                    }
                }
            })
        };

        let queue = queue.clone();
        let drains = self.drains.clone();
        let on_node = self.nodes.subscribe_to_changes(move |event| {
            let cordon = |node: &Arc<Node>| is_cordoned(node);
            let Some(node) = event.newest() else { return };
            if event.old.map(cordon) != event.new.map(cordon) {
                for drain in drains.list("").iter().filter(|drain| drain.spec.node == node.name()) {
                    queue.add(drain.key());
                }
            }
        });
        vec![on_drain, on_node]
    }

    fn keys(&self) -> Vec<ObjectKey> {
        self.drains.keys()
    }

    async fn reconcile(&self, key: &ObjectKey, pass: &Pass) -> Result<Action> {
        let client = &*self.context.client;
        let Some(drain) = get::<NodeDrain>(client, "", &key.name).await? else {
            return Ok(Action::Await);
        };
        let node = get::<Node>(client, "", &drain.spec.node).await?;

        let lifetime = remaining_lifetime(&drain, node.as_ref(), self.context.clock.now());
        if lifetime == Some(Duration::ZERO) {
            pass.apply(Change::delete(&drain)).await?;
            return Ok(Action::Await);
        }

        if drain.status.phase.is_finished() || drain.is_deleting() {
            return Ok(lifetime.map_or(Action::Await, Action::After));
        }
        run::advance(&self.context, drain, node).await
    }
}

fn is_cordoned(node: &Node) -> bool {
    node.spec.as_ref().is_some_and(|spec| spec.unschedulable == Some(true))
}

/// Returns what is left of a period that began at `start`.
fn time_left(start: Timestamp, period: Duration, now: Timestamp) -> Duration {
    period.saturating_sub(Duration::try_from(now.duration_since(start)).unwrap_or_default())
}

/// Returns the time until a drain is deleted, or `None` if it stays.
fn remaining_lifetime(drain: &NodeDrain, node: Option<&Node>, now: Timestamp) -> Option<Duration> {
    // A drain with a fixed name may come from a manifest, which would create it again and so repeat it.
    drain.metadata.generate_name.as_ref()?;

    let status = &drain.status;
    let created = drain.metadata.creation_timestamp.as_ref()?.0;
    // A dry run whose client is lost would otherwise wait for a disruption budget forever.
    if drain.spec.preview.is_some() {
        return Some(time_left(created, SHORT_LIFETIME, now));
    }
    if !status.phase.is_finished() {
        return None;
    }

    let lifetime = if status.phase == DrainPhase::Cancelled || !status.cordoned {
        SHORT_LIFETIME
    } else if node.is_some_and(|node| !is_cordoned(node)) {
        // After the next cordon, the result would say that a node with new pods is drained.
        Duration::ZERO
    } else {
        RESULT_LIFETIME
    };
    Some(time_left(status.completion_time.unwrap_or(created), lifetime, now))
}
