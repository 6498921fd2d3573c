//! The controllers of kube-controller-manager, one module each, registered in [`all`].
//!
//! Each runs under upstream's service account for it and passes authorization and admission like any
//! client, which also exercises the bootstrap RBAC roles.
//!
//! | module | subject |
//! |---|---|
//! | `deployment`, `replicas`, `statefulset`, `daemonset` | workloads |
//! | `job`, `job_ttl`, `cronjob`, `queues` | Jobs and their admission |
//! | `autoscaler`, `disruption`, `resource_quota` | scaling by the metrics APIs, and budgets |
//! | `endpoints`, `endpoint_slices`, `endpoint_slice_mirroring` | the backends of Services |
//! | `load_balancer`, `floating`, `service_cidrs`, `kubernetes_service` | their addresses |
//! | `network_policy` | the peers of policies, as EndpointSlices |
//! | `node_lifecycle`, `node_taints`, `taint_eviction` | tainting failed nodes, and evicting pods |
//! | `node_drain` | emptying a node for `ctl drain` and the dashboard |
//! | `node_ipam`, `runtime_classes` | nodes' pod CIDRs and runtimes |
//! | `volumes`, `device_claims` | binding, provisioning and attaching; ResourceClaims |
//! | `garbage_collector`, `namespace`, `podgc` | deletion |
//! | `service_account`, `token_secrets`, `unused_tokens` | the credentials of pods |
//! | `certificates`, `cluster_info`, `token_cleaner` | signing requests and bootstrap tokens |
//! | `storage_migration` | rewriting objects in their storage version |
//! | `manifests`, `helm` | the manifests directory and HelmCharts |
//! | `common`, `context`, `discovery`, `registration`, `options` | what controllers share, and their flags |
//!
//! They run on the leader, except `manifests`, which every master runs. In a federation, workload
//! controllers see only the hub's share (`common::workload`). Backups, moves and standbys of volumes are
//! in `volume_copies`.

mod autoscaler;
mod certificates;
mod cluster_info;
pub(crate) mod common;
mod context;
mod cronjob;
mod daemonset;
#[cfg(test)]
mod default_tests;
mod deployment;
mod device_claims;
mod discovery;
mod disruption;
mod endpoint_slice_mirroring;
mod endpoint_slices;
mod endpoints;
pub(crate) mod floating;
mod garbage_collector;
pub(crate) mod helm;
mod job;
mod job_ttl;
mod kubernetes_service;
mod load_balancer;
mod load_balancer_cleanup;
pub(crate) mod manifests;
mod namespace;
mod network_policy;
pub(crate) mod node_drain;
mod node_ipam;
mod node_lifecycle;
mod node_taints;
mod options;
mod podgc;
pub(crate) mod queues;
mod registration;
mod replicas;
mod resource_quota;
mod runtime_classes;
mod service_account;
mod service_cidrs;
mod statefulset;
mod storage_migration;
mod taint_eviction;
pub(crate) mod test_server;
#[cfg(test)]
mod tests;
mod token_cleaner;
pub(crate) mod token_secrets;
mod unused_tokens;
mod volumes;
#[cfg(test)]
mod workload_tests;

use std::sync::Arc;
use std::time::Duration;

use crate::reconcile::driver::Controller;
use crate::stdx::tasks::Tasks;
use k8s_openapi::api::apps::v1::ReplicaSet;
use k8s_openapi::api::core::v1::ReplicationController;

pub(crate) use certificates::Sign;
pub(crate) use certificates::serving as kubelet_serving;
pub(crate) use context::ClientFor;
pub use context::ManagerContext;
pub(crate) use discovery::Kinds;
pub use discovery::ServedKind;
pub use kubernetes_service::ApiServers;
pub use node_ipam::PodCidrPool;
pub(crate) use node_ipam::{DEFAULT_NODE_PREFIX_LENGTH, DEFAULT_NODE_PREFIX_LENGTH_IPV6};
pub(crate) use options::ControllerOptions;
pub use registration::Entry;

use autoscaler::AutoscalerController;
use common::failover::Failover;
use cronjob::CronJobController;
use daemonset::DaemonSetController;
use deployment::DeploymentController;
use disruption::{DisruptionController, StaleDisruptionController};
use endpoint_slice_mirroring::EndpointSliceMirroring;
use endpoint_slices::EndpointSliceController;
use endpoints::EndpointsController;
use garbage_collector::GarbageCollector;
use job::JobController;
use job_ttl::JobTtl;
use kubernetes_service::KubernetesService;
use load_balancer::LoadBalancerController;
use namespace::NamespaceController;
use network_policy::NetworkPolicyController;
use node_ipam::NodeIpam;
use node_lifecycle::NodeLifecycle;
use node_taints::NodeTaintController;
use podgc::PodGc;
use registration::{ACCOUNTS, entry};
use replicas::ReplicasController;
use resource_quota::ResourceQuotaController;
use service_cidrs::ServiceCidrController;
use statefulset::StatefulSetController;
use storage_migration::StorageMigrator;
use taint_eviction::TaintEviction;
use token_cleaner::TokenCleaner;
use unused_tokens::UnusedTokenCleaner;

/// The user name of the API server's loopback client.
const API_SERVER: &str = "system:apiserver";
const COLLECTOR: &str = "generic-garbage-collector";
const MIRRORING: &str = "endpointslicemirroring-controller";

/// Which of the controllers that `--disable` can turn off are enabled.
#[derive(Clone, Copy)]
pub struct OptionalControllers {
    pub(crate) local_storage: bool,
    pub(crate) load_balancer: bool,
    pub(crate) network_policy: bool,
    /// False in a rehearsed restore.
    pub(crate) cron_jobs: bool,
    /// `--failover-after`, which adds to the node controllers.
    pub(crate) failover_after: Option<Duration>,
}

impl Default for OptionalControllers {
    fn default() -> Self {
        Self {
            local_storage: true,
            load_balancer: true,
            network_policy: true,
            cron_jobs: true,
            failover_after: None,
        }
    }
}

/// Returns the enabled controllers, which have not been started yet.
pub fn controller_entries(
    context: &ManagerContext,
    optional: OptionalControllers,
    options: ControllerOptions,
    tasks: &Tasks,
) -> Vec<Entry> {
    let informers = &context.informers;
    let clock = || context.clock.clone();
    let kinds = || context.kinds.clone();
    let root_ca = context.root_ca.clone();

    let collector = (context.client_for)(&format!("{ACCOUNTS}{COLLECTOR}"));
    let collector = GarbageCollector::new(collector, kinds(), tasks);

    let mut all = api_server_controllers(context, tasks);
    all.extend([
        entry("namespace-controller", "", NamespaceController::new(informers, kinds(), clock())),
        entry(
            "service-account-controller",
            "",
            service_account::default_account_controller(informers),
        ),
        entry("root-ca-cert-publisher", "", service_account::root_ca(informers, root_ca)),
        entry(COLLECTOR, "garbage-collector-controller", collector),
        entry(
            "resourcequota-controller",
            "",
            ResourceQuotaController::new(informers, kinds(), clock()),
        ),
        entry("endpoint-controller", "", EndpointsController::new(informers)),
        entry(
            "endpointslice-controller",
            "endpoint-slice-controller",
            EndpointSliceController::new(informers),
        ),
        entry(
            MIRRORING,
            "endpoint-slice-mirroring-controller",
            EndpointSliceMirroring::new(informers),
        ),
    ]);

    all.extend(workload_controllers(context, options));
    all.extend(credential_controllers(context, options));

    let ipam = NodeIpam::new(informers, context.pod_cidrs);
    let failover = Arc::new(Failover::new(optional.failover_after));
    all.extend([
        entry("node-controller", "cidrAllocator", ipam),
        entry("node-controller", "", NodeTaintController::new(informers, clock())),
        entry("node-controller", "", NodeLifecycle::new(informers, clock(), failover.clone())),
        entry(
            "node-controller",
            "taint-eviction-controller",
            TaintEviction::new(informers, clock(), failover),
        ),
        entry("pod-garbage-collector", "", PodGc::new(informers, clock())),
        entry("storage-version-migrator-controller", "", StorageMigrator::new(context)),
        entry("service-cidrs-controller", "", ServiceCidrController::new(informers, clock())),
    ]);

    let peers = NetworkPolicyController::new(informers, optional.network_policy, tasks);
    all.push(entry("endpointslice-controller", "network-policy-controller", peers));

    if optional.cron_jobs {
        all.push(entry("cronjob-controller", "", CronJobController::new(informers, clock())));
    }
    if optional.load_balancer {
        let controller = LoadBalancerController::new(informers, context.servers.port);
        all.push(entry(load_balancer_cleanup::ACCOUNT, "", controller));
    }

    all.extend(volumes::all_volume_controllers(context, optional.local_storage));
    all
}

/// The controllers that write as the API server itself.
fn api_server_controllers(context: &ManagerContext, tasks: &Tasks) -> Vec<Entry> {
    let kubernetes = KubernetesService::new(context.servers.clone(), tasks);
    let kubernetes = Arc::new(kubernetes) as Arc<dyn Controller>;
    let classes = Arc::new(runtime_classes::RuntimeClassController::new(&context.informers));

    vec![
        Entry { user: API_SERVER.to_owned(), component: "apiserver", controller: kubernetes },
        Entry { user: API_SERVER.to_owned(), component: "runtime-classes", controller: classes },
    ]
}

fn credential_controllers(context: &ManagerContext, options: ControllerOptions) -> Vec<Entry> {
    let informers = &context.informers;
    let clock = || context.clock.clone();
    let sign = context.sign.clone();
    let pod_requests = certificates::PodRequestCleaner::new(informers, clock());
    let unused_tokens = UnusedTokenCleaner::new(
        informers,
        (context.client_for)(API_SERVER),
        clock(),
        options.legacy_service_account_token_clean_up_period,
    );

    vec![
        entry("certificate-controller", "", certificates::Approver::new(informers)),
        entry("certificate-controller", "", certificates::Signer::new(informers, sign, clock())),
        entry("certificate-controller", "", certificates::Cleaner::new(informers, clock())),
        entry("podcertificaterequestcleaner", "", pod_requests),
        certificates::trust_bundle::publisher(context),
        entry("bootstrap-signer", "", cluster_info::ClusterInfo::new(context)),
        entry("token-cleaner", "", TokenCleaner::new(informers, clock())),
        entry("legacy-service-account-token-cleaner", "", unused_tokens),
    ]
}

fn workload_controllers(context: &ManagerContext, options: ControllerOptions) -> Vec<Entry> {
    let informers = &context.informers;
    let clock = || context.clock.clone();

    vec![
        entry(
            "replication-controller",
            "",
            ReplicasController::<ReplicationController>::new(informers, clock()),
        ),
        entry(
            "replicaset-controller",
            "",
            ReplicasController::<ReplicaSet>::new(informers, clock()),
        ),
        entry("deployment-controller", "", DeploymentController::new(informers, clock())),
        entry(
            "daemon-set-controller",
            "daemonset-controller",
            DaemonSetController::new(informers, clock()),
        ),
        entry("statefulset-controller", "", StatefulSetController::new(informers, clock())),
        entry("job-controller", "", JobController::new(informers, clock())),
        entry("ttl-after-finished-controller", "", JobTtl::new(informers, clock())),
        entry(
            "disruption-controller",
            "controllermanager",
            DisruptionController::new(informers, context.kinds.clone(), clock()),
        ),
        entry("disruption-controller", "", StaleDisruptionController::new(informers, clock())),
        entry(
            "horizontal-pod-autoscaler",
            "",
            AutoscalerController::new(informers, context.kinds.clone(), clock(), options),
        ),
    ]
}

/// Runs the enabled controllers until `tasks` shut down. The caller is responsible for leader election.
pub fn run(
    context: &ManagerContext,
    optional: OptionalControllers,
    options: ControllerOptions,
    tasks: &Tasks,
) {
    if !optional.load_balancer {
        let user = format!("{ACCOUNTS}{}", load_balancer_cleanup::ACCOUNT);
        load_balancer_cleanup::start((context.client_for)(&user), tasks);
    }

    for entry in controller_entries(context, optional, options, tasks) {
        entry.start(context, tasks);
    }
    device_claims::start(context, tasks);
}
