//! A controller together with the identity under which it runs.

use std::sync::Arc;

use super::context::ManagerContext;
use crate::reconcile::{Controller, Executor, Recorder, driver};
use crate::stdx::tasks::Tasks;

/// The user name prefix of the controllers' service accounts.
pub(super) const ACCOUNTS: &str = "system:serviceaccount:kube-system:";

/// A registered controller, with the user and event source that it acts as.
pub struct Entry {
    /// The user that the controller's API client authenticates as.
    pub user: String,
    /// The `source.component` of the Events that the controller records.
    pub component: &'static str,
    /// The control loop.
    pub controller: Arc<dyn Controller>,
}

impl Entry {
    /// Runs the controller until `tasks` shut down.
    pub(super) fn start(self, context: &ManagerContext, tasks: &Tasks) {
        let client = (context.client_for)(&self.user);
        let recorder =
            Recorder::new(client.clone(), context.clock.clone(), tasks, self.component, "");
        let executor = Executor::new(client, context.informers.clone(), recorder);
        driver::start(tasks, self.controller, executor);
    }
}

/// Pairs a controller with its service account and its event source `component`. An empty `component`
/// defaults to the service account name.
pub(super) fn entry(
    account: &'static str,
    component: &'static str,
    controller: impl Controller,
) -> Entry {
    let user = format!("{ACCOUNTS}{account}");
    let component = if component.is_empty() { account } else { component };
    Entry { user, component, controller: Arc::new(controller) }
}
