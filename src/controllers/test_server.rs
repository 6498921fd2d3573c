//! The controllers of `clusterd test-server`. One that is not selected starts no informer.

use clap::ValueEnum;

use super::context::ManagerContext;
use super::garbage_collector::GarbageCollector;
use super::kubernetes_service::KubernetesService;
use super::namespace::NamespaceController;
use super::options::ControllerOptions;
use super::registration::{ACCOUNTS, Entry, entry};
use super::{API_SERVER, COLLECTOR, OptionalControllers, run, volumes};
use crate::stdx::tasks::Tasks;

/// Which controllers a test server runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum TestControllers {
    /// Only what kube-apiserver does by itself
    None,
    /// Garbage collection, namespace deletion and the aggregation of ClusterRoles
    Collection,
    /// The scheduler and all controllers of Kubernetes, including those of workloads
    All,
}

impl TestControllers {
    pub(crate) fn start(self, context: &ManagerContext, tasks: &Tasks) {
        if self == Self::All {
            let optional = OptionalControllers {
                local_storage: false,
                load_balancer: false,
                network_policy: false,
                cron_jobs: true,
                failover_after: None,
            };
            return run(context, optional, ControllerOptions::default(), tasks);
        }

        let service =
            entry("apiserver", "", KubernetesService::new(context.servers.clone(), tasks));
        Entry { user: API_SERVER.to_owned(), ..service }.start(context, tasks);

        if self == Self::Collection {
            start_collection(context, tasks);
        }
    }
}

fn start_collection(context: &ManagerContext, tasks: &Tasks) {
    let ManagerContext { informers, client_for, kinds, clock, .. } = context;

    let client = client_for(&format!("{ACCOUNTS}{COLLECTOR}"));
    entry(COLLECTOR, "", GarbageCollector::new(client, kinds.clone(), tasks)).start(context, tasks);

    let namespaces = NamespaceController::new(informers, kinds.clone(), clock.clone());
    entry("namespace-controller", "", namespaces).start(context, tasks);

    // Admission gives each claim a finalizer, which would keep the claim and its namespace for good.
    for entry in volumes::all_volume_controllers(context, false) {
        if entry.component.ends_with("-protection-controller") {
            entry.start(context, tasks);
        }
    }
}
