//! Deploys, rolls back, stops and removes Compose stacks. The controller runs on the leader.
//!
//! A client only writes a Stack's spec. The controller acts as the user who did so, and the API server
//! therefore decides what a stack may do. All that a new leader needs is in the Stack's status and in the
//! records that the status refers to.
//!
//! A deployment never counts as a success before all its services run, and never harms the version that
//! still serves. These rules keep that promise:
//!
//! - Nothing changes until [`prepare`] has checked every object and fetched the images.
//! - A step is taken only for a revision that the stored status names, and can be repeated.
//! - Until the end, Services, policies and routes suit both versions. A deployment can stop at any step.
//!
//! | module | purpose |
//! |---|---|
//! | [`controller`], [`watches`], [`pass`] | when a Stack is looked at, and what one look does |
//! | [`prepare`], [`preparations`] | turn a spec into a record beside the passes, and change nothing |
//! | [`plan`] | the pure planner: the next steps, and the state of each service |
//! | [`execute`] | the executor, which takes the steps as the author |
//! | [`managed_fields`] | tells whether an object is as a manifest wants it, and so needs no step |
//! | [`together`] | makes many requests at the same time |
//! | [`operation`], [`stop_marks`] | stop, start and restart services in place, without a revision |
//! | [`history`], [`changes`], [`conditions`] | the revisions, what each has changed, and the summary |
//! | [`takeover`], [`pins`] | stacks and pods from before the controller |
//! | [`isolation`], [`shared_networks`] | the policies of older stacks, and of networks that stacks share |
//! | [`data`] | applies what a stack asks for to the PVCs that its nodes create |
//! | [`undo`] | the data that is kept of earlier revisions |
//! | [`git`] | submits the commits of the branch that a stack follows |
//! | [`staging`] | closes the outgoing connections of a copy |
//! | [`schedules`] | starts the runs of scheduled services |
//! | [`new_images`] | the daily check for new images, and automatic updates |
//! | [`tasks`] | remembers the tasks that have finished |
//! | [`collect`], [`keep`], [`remove`] | removes what no revision needs, and keeps the rest |
//! | [`drafts`] | the HTTP service through which the dashboard previews and submits, on every master |
//! | [`pending_builds`] | waits for the builds that a client pushes during the deployment |
//! | [`wanted`] | which nodes to ask about a service's image |
//! | [`scope`], [`live`], [`nodes`], [`objects`] | access to the API, to a stack's objects and to the nodes |

mod changes;
mod collect;
mod conditions;
mod controller;
mod data;
mod drafts;
mod error;
mod execute;
mod git;
mod history;
mod isolation;
mod keep;
mod left_images;
mod left_variables;
mod live;
mod managed_fields;
mod new_images;
mod nodes;
mod objects;
mod operation;
mod pass;
mod pending_builds;
mod pins;
mod plan;
mod preparations;
mod prepare;
mod remove;
mod schedules;
mod scope;
mod shared_networks;
mod staging;
mod stop_marks;
mod takeover;
mod tasks;
#[cfg(test)]
mod tests;
mod together;
mod undo;
mod wanted;
mod watches;

use std::sync::Arc;

use self::controller::StackController;
pub(crate) use self::drafts::DraftService;
use self::new_images::NewImages;
pub(crate) use self::scope::Context;
use self::shared_networks::SharedNetworks;
use self::takeover::TakeoverController;
use crate::reconcile::definitions::watch_when_defined;
use crate::reconcile::{Executor, Informers, Recorder, driver};
use crate::stdx::migrations;
use crate::stdx::tasks::Tasks;

pub(crate) const DEFINITION_NAME: &str = "stacks.stack.clusterd.io";
/// The CustomResourceDefinition of Stack, as JSON.
pub(crate) const DEFINITION: &str = include_str!("definition.json");

/// Runs the controller until `tasks` shut down. Returns its executor, with which the caller installs
/// [`DEFINITION`].
pub(crate) fn start(context: Context, informers: &Informers, tasks: &Tasks) -> Executor {
    let client = context.client.clone();
    let recorder = Recorder::new(client.clone(), context.clock.clone(), tasks, "stacks", "");
    let executor = Executor::new(client, informers.clone(), recorder);

    let context = Arc::new(context);
    let stacks = watch_when_defined(informers.client(), tasks);
    keep::start(context.nodes.clone(), stacks.clone(), tasks);

    driver::start(tasks, Arc::new(SharedNetworks::new(informers)), executor.clone());
    if migrations::is_enabled("StackTakeover") {
        let takeover = TakeoverController::new(context.clone(), stacks.clone(), informers);
        driver::start(tasks, Arc::new(takeover), executor.clone());
    }
    let new_images = NewImages::new(context.clone(), stacks.clone());
    driver::start(tasks, Arc::new(new_images), executor.clone());
    let followers = git::GitController::new(context.clone(), stacks.clone(), tasks);
    driver::start(tasks, Arc::new(followers), executor.clone());
    let controller = StackController::new(context, stacks, informers, tasks);
    driver::start(tasks, Arc::new(controller), executor.clone());
    executor
}
