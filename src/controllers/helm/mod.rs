//! Installs k3s's HelmCharts by running the `helm` program on the leader.
//!
//! helm acts as the user who last changed the spec ([`crate::object::helm`]), so the API server decides what
//! a chart may create. What helm could do to the master's host is limited here ([`access`], [`source`]).
//!
//! | module | purpose |
//! |---|---|
//! | [`controller`] | decides when helm runs, and reports the outcome |
//! | [`inputs`], [`source`] | collect the values, and check where the chart comes from |
//! | [`release`] | upgrade, rollback, recovery and uninstall, as helm commands |
//! | [`output`] | keeps helm's errors in a Secret |
//! | [`session`], [`process`] | helm's credentials, files, environment and limits |
//!
//! What a new leader needs to go on is in the HelmChart's status and in helm's release history.

mod access;
mod controller;
mod error;
mod inputs;
mod kinds;
mod output;
pub(crate) mod preview;
mod process;
mod release;
mod secret_watch;
mod session;
mod slots;
mod source;
mod status;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use self::controller::ChartController;
pub(crate) use self::session::{Context, USER};
use super::common::definition::{DefinitionController, OwnKind};
use crate::reconcile::{Executor, Recorder, driver};
use crate::stdx::tasks::Tasks;

const KINDS: [OwnKind; 2] = [
    OwnKind {
        controller: "helm-chart-definition",
        name: "helmcharts.helm.cattle.io",
        definition: include_str!("charts.json"),
    },
    OwnKind {
        controller: "helm-chart-config-definition",
        name: "helmchartconfigs.helm.cattle.io",
        definition: include_str!("configs.json"),
    },
];

/// Returns the CustomResourceDefinitions of the kinds, as JSON.
pub(crate) fn definitions() -> [&'static str; 2] {
    KINDS.map(|kind| kind.definition)
}

/// Runs the controller until `tasks` shut down.
pub(crate) fn start(context: Context, tasks: &Tasks) {
    let client = context.client.clone();
    let recorder = Recorder::new(client.clone(), context.clock.clone(), tasks, "helm", "");
    let executor = Executor::new(client, context.informers.clone(), recorder);

    for kind in KINDS {
        let controller = DefinitionController::new(kind, &context.informers, tasks);
        driver::start(tasks, Arc::new(controller), executor.clone());
    }

    session::remove_leftovers(&context);
    driver::start(tasks, Arc::new(ChartController::new(context, tasks)), executor);
}
