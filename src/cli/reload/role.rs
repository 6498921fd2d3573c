//! What servers and agents implement to be run, stopped and reloaded.

use std::path::Path;

/// A server or an agent, without its data plane.
pub(crate) trait Role {
    fn data_dir(&self) -> &Path;

    /// Starts all components, and returns when they are ready.
    async fn start(&self) -> anyhow::Result<()>;

    /// Waits until a task has failed fatally.
    async fn wait_for_failure(&self);

    /// Returns the error of the task that has failed fatally, if any.
    fn fatal_error(&self) -> Option<String>;

    /// Fails if a new process could not become ready now.
    async fn check_reloadable(&self) -> anyhow::Result<()> {
        Ok(())
    }

    /// Passes this process's duties in the cluster on, before it stops.
    async fn resign(&self) {}

    /// Stops all components.
    async fn stop(&self);

    /// Resigns and stops, in a process that goes on running: no task and no lock may remain.
    async fn stop_for_reload(&self);
}
