//! The released entry points, which have no options: every controller is enabled.

use super::{
    ControllerContext, ControllerOptions, DEFAULT_NODE_PREFIX_LENGTH, Entry, OptionalControllers,
    controller_entries, run_with_options,
};
use crate::stdx::tasks::Tasks;

const ALL_ENABLED: OptionalControllers = OptionalControllers {
    local_storage: true,
    load_balancer: true,
    network_policy: true,
    failover_after: None,
};

/// Builds all controllers. Their background tasks run under `tasks`.
pub fn all(context: &ControllerContext, tasks: &Tasks) -> Vec<Entry> {
    controller_entries(
        context,
        ALL_ENABLED,
        ControllerOptions::default(),
        DEFAULT_NODE_PREFIX_LENGTH,
        tasks,
    )
}

/// Runs all controllers until `tasks` shut down. The caller is responsible for leader election.
pub fn run(context: &ControllerContext, tasks: &Tasks) {
    run_with_options(
        context,
        ALL_ENABLED,
        ControllerOptions::default(),
        DEFAULT_NODE_PREFIX_LENGTH,
        tasks,
    );
}
