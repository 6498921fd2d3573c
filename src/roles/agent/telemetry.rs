//! Runs an agent's monitoring and log store, as long as the masters have them enabled.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{ConfigMap, Pod};

use crate::config::cluster_settings::{CONFIG_MAP, TelemetrySettings};
use crate::interfaces::fan_out::NodeServices;
use crate::interfaces::node::SharedNodeStreams;
use crate::observability::logging::{self, NodeLogs};
use crate::observability::monitoring::{self, Monitoring};
use crate::reconcile::Informer;
use crate::roles::scrape_targets;
use crate::stdx::tasks::Tasks;

/// What an agent needs to start its monitoring and its log store.
pub(super) struct Telemetry {
    pub monitoring: monitoring::NodeContext,
    pub logs: NodeLogs,
    pub kubelet: SharedNodeStreams,
    pub pods: Informer<Pod>,
}

/// The task groups of the features that run.
#[derive(Default)]
struct Running {
    /// The group of monitoring, and the trusted namespaces with which it was started.
    monitoring: Option<(Tasks, Vec<String>)>,
    logging: Option<Tasks>,
}

impl Telemetry {
    /// Follows the masters' settings until `tasks` stop. Returns what the agent serves on its tunnels.
    pub(super) fn spawn(self, tasks: &Tasks) -> Arc<NodeServices> {
        let services = Arc::new(NodeServices::default());
        services.set_kubelet(self.kubelet.clone());

        let client = self.monitoring.informers.client();
        let by_name = format!("metadata.name={CONFIG_MAP}");
        let config = Informer::<ConfigMap>::start(tasks, client, "kube-system", "", &by_name);

        let served = services.clone();
        let parent = tasks.clone();
        tasks.spawn_once("monitoring and logging", async move {
            let stop = parent.stop_token();
            let mut changes = config.changes();
            let mut running = Running::default();

            loop {
                changes.mark_unchanged();
                if let Some(config) = config.get("kube-system", CONFIG_MAP) {
                    let wanted = TelemetrySettings::read(&config.data.clone().unwrap_or_default());
                    running.stop_unwanted(&wanted, &served).await;
                    self.start_missing(&mut running, wanted, &served, &parent);
                }

                tokio::select! {
                    Ok(()) = changes.changed() => {}
                    () = stop.cancelled() => break,
                }
            }

            running.stop_unwanted(&TelemetrySettings::default(), &served).await;
        });

        services
    }

    fn start_missing(
        &self,
        running: &mut Running,
        wanted: TelemetrySettings,
        services: &NodeServices,
        parent: &Tasks,
    ) {
        if wanted.has_logging && running.logging.is_none() {
            self.logs.start(running.logging.insert(parent.child()));
            services.insert(logging::NODE_SERVICE, Arc::new(self.logs.clone()));
        }

        if wanted.has_monitoring && running.monitoring.is_none() {
            let group = parent.child();
            let trusted = wanted.trusted_namespaces;
            let started = Monitoring::start(self.monitoring.clone(), trusted.clone(), &group);

            let name = &self.monitoring.node_name;
            started.add_targets(vec![scrape_targets::machine_target(name)], &group);
            started.add_targets(scrape_targets::node_targets(name, &self.kubelet), &group);
            started.discover_pods(self.pods.clone(), &group);
            services.insert(monitoring::api::NODE_SERVICE, started.node_service());
            running.monitoring = Some((group, trusted));
        }
    }
}

impl Running {
    async fn stop_unwanted(&mut self, wanted: &TelemetrySettings, services: &NodeServices) {
        let outdated = self.monitoring.take_if(|(_, trusted)| {
            !wanted.has_monitoring || *trusted != wanted.trusted_namespaces
        });
        if let Some((group, _)) = outdated {
            services.remove(monitoring::api::NODE_SERVICE);
            group.shutdown().await;
        }

        if let Some(group) = self.logging.take_if(|_| !wanted.has_logging) {
            services.remove(logging::NODE_SERVICE);
            group.shutdown().await;
        }
    }
}
