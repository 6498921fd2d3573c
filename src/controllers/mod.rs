//! The controllers: one file or folder each and one line in the list.
//!
//! Why each has a user of its own: a controller passes admission and authorization like anyone,
//! under upstream's service-account name for it, so the bootstrap roles are tested by use.

mod certificates;
mod common;
mod cronjob;
mod daemonset;
mod deployment;
mod disruption;
mod endpoint_slice_mirroring;
mod endpoint_slices;
mod endpoints;
mod garbage_collector;
mod job;
mod job_ttl;
mod kubernetes_service;
mod load_balancer;
mod namespace;
mod node_ipam;
mod node_lifecycle;
mod node_taints;
mod podgc;
mod replicas;
mod resource_quota;
mod service_account;
mod statefulset;
mod taint_eviction;
mod token_cleaner;
mod volumes;

use std::sync::Arc;

use crate::client::SharedClient;
use crate::object::Gvr;
use crate::reconcile::driver::{self, Controller};
use crate::reconcile::{Executor, Informers, Recorder};
use crate::stdx::cidr::Cidr;
use crate::stdx::clock::SharedClock;
use crate::stdx::tasks::Tasks;
use k8s_openapi::api::apps::v1::ReplicaSet;
use k8s_openapi::api::core::v1::ReplicationController;

/// Makes a client that acts as the user of this name.
pub type ClientFor = Arc<dyn Fn(&str) -> SharedClient + Send + Sync>;

/// A kind that the API serves.
#[derive(Clone, Debug)]
pub struct ServedKind {
    /// The resource.
    pub gvr: Gvr,
    /// The kind's name.
    pub kind: String,
    /// Whether its objects are in namespaces.
    pub namespaced: bool,
    /// Whether it can be listed, watched and deleted.
    pub deletable: bool,
}

/// The kinds that the API serves now, custom ones included; each resource in one version.
pub type Kinds = Arc<dyn Fn() -> Vec<ServedKind> + Send + Sync>;

pub(crate) use certificates::serving as kubelet_serving;
pub use certificates::{IDENTITY_KEY, Sign};
pub use kubernetes_service::ApiServers;

use cronjob::CronJobs;
use daemonset::DaemonSets;
use deployment::Deployments;
use disruption::{Budgets, StaleDisruptions};
use endpoint_slice_mirroring::Mirrors;
use endpoint_slices::Slices;
use endpoints::EndpointsOfServices;
use garbage_collector::GarbageCollector;
use job::Jobs;
use job_ttl::JobTtl;
use kubernetes_service::KubernetesService;
use load_balancer::LoadBalancers;
use namespace::Namespaces;
use node_ipam::NodeRanges;
use node_lifecycle::NodeLifecycle;
use node_taints::NodeTaints;
use podgc::PodGarbage;
use replicas::Replicas;
use resource_quota::Quotas;
use statefulset::StatefulSets;
use taint_eviction::TaintEviction;
use token_cleaner::TokenCleaner;

/// What controllers are made from.
#[derive(Clone)]
pub struct ControllerContext {
    /// The shared copies of what they read.
    pub informers: Informers,
    /// Their clients, by user name.
    pub client_for: ClientFor,
    /// Time, for deadlines and what is written into objects.
    pub clock: SharedClock,
    /// What there is to collect and to empty namespaces of.
    pub kinds: Kinds,
    /// The cluster's CA certificate (PEM), published in each namespace.
    pub root_ca: String,
    /// Where the API servers are, for the Service `kubernetes`.
    pub servers: ApiServers,
    /// The addresses of all pods; each node gets a part.
    pub cluster_cidr: Cidr,
    /// Signs certificates that were asked for.
    pub sign: Sign,
}

/// A line of the list.
pub struct Entry {
    /// The user it acts as.
    pub user: String,
    /// The component that its events name.
    pub component: &'static str,
    /// The loop.
    pub controller: Arc<dyn Controller>,
}

/// `component` is "" where events name the account.
fn entry(account: &'static str, component: &'static str, controller: impl Controller) -> Entry {
    let user = format!("{ACCOUNTS}{account}");
    let component = if component.is_empty() { account } else { component };
    Entry { user, component, controller: Arc::new(controller) }
}

/// What the user names of controllers begin with.
const ACCOUNTS: &str = "system:serviceaccount:kube-system:";
/// The API server's own user.
const API_SERVER: &str = "system:apiserver";
const COLLECTOR: &str = "generic-garbage-collector";
const MIRRORING: &str = "endpointslicemirroring-controller";

/// All controllers. To add one: its file, its `mod` line and its line here. What some need to run
/// besides their loop runs under `tasks`.
pub fn all(context: &ControllerContext, tasks: &Tasks) -> Vec<Entry> {
    entries(context, true, tasks)
}

fn entries(context: &ControllerContext, local_storage: bool, tasks: &Tasks) -> Vec<Entry> {
    let (reads, clock) = (&context.informers, || context.clock.clone());
    let (kinds, root_ca) = (|| context.kinds.clone(), context.root_ca.clone());
    let sign = context.sign.clone();
    let collector = (context.client_for)(&format!("{ACCOUNTS}{COLLECTOR}"));
    let kubernetes = KubernetesService::new(context.servers.clone(), tasks);
    let kubernetes = Arc::new(kubernetes) as Arc<dyn Controller>;
    let mut all = vec![
        Entry { user: API_SERVER.to_owned(), component: "apiserver", controller: kubernetes },
        entry("namespace-controller", "", Namespaces::new(reads, kinds(), clock())),
        entry("service-account-controller", "", service_account::default_accounts(reads)),
        entry("root-ca-cert-publisher", "", service_account::root_ca(reads, root_ca)),
        entry(COLLECTOR, "", GarbageCollector::new(collector, kinds(), tasks)),
        entry("resourcequota-controller", "", Quotas::new(reads, kinds(), clock())),
        entry("endpoint-controller", "", EndpointsOfServices::new(reads)),
        entry("endpointslice-controller", "endpoint-slice-controller", Slices::new(reads)),
        entry(MIRRORING, "endpoint-slice-mirroring-controller", Mirrors::new(reads)),
        entry("replication-controller", "", Replicas::<ReplicationController>::new(reads, clock())),
        entry("replicaset-controller", "", Replicas::<ReplicaSet>::new(reads, clock())),
        entry("deployment-controller", "", Deployments::new(reads, clock())),
        entry("daemon-set-controller", "daemonset-controller", DaemonSets::new(reads, clock())),
        entry("statefulset-controller", "", StatefulSets::new(reads, clock())),
        entry("job-controller", "", Jobs::new(reads, clock())),
        entry("cronjob-controller", "", CronJobs::new(reads, clock())),
        entry("ttl-after-finished-controller", "", JobTtl::new(reads, clock())),
        entry("disruption-controller", "controllermanager", Budgets::new(reads, kinds(), clock())),
        entry("disruption-controller", "", StaleDisruptions::new(reads, clock())),
        entry("node-controller", "cidrAllocator", NodeRanges::new(reads, context.cluster_cidr)),
        entry("service-controller", "", LoadBalancers::new(reads, context.servers.port)),
        entry("node-controller", "", NodeTaints::new(reads, clock())),
        entry("node-controller", "", NodeLifecycle::new(reads, clock())),
        entry("node-controller", "taint-eviction-controller", TaintEviction::new(reads, clock())),
        entry("pod-garbage-collector", "", PodGarbage::new(reads, clock())),
        entry("certificate-controller", "", certificates::Approver::new(reads)),
        entry("certificate-controller", "", certificates::Signer::new(reads, sign, clock())),
        entry("certificate-controller", "", certificates::Cleaner::new(reads, clock())),
        entry("token-cleaner", "", TokenCleaner::new(reads, clock())),
    ];
    all.extend(volumes::all(context, local_storage));
    all
}

/// Starts all controllers under `tasks`; stopping these stops them (leadership is the caller's).
pub fn run(context: &ControllerContext, tasks: &Tasks) {
    run_with(context, true, tasks);
}

/// As [`run`], with or without the built-in provisioner.
pub(crate) fn run_with(context: &ControllerContext, local_storage: bool, tasks: &Tasks) {
    for Entry { user, component, controller } in entries(context, local_storage, tasks) {
        let client = (context.client_for)(&user);
        let recorder = Recorder::new(client.clone(), context.clock.clone(), tasks, component, "");
        driver::start(
            tasks,
            controller,
            Executor::new(client, context.informers.clone(), recorder),
        );
    }
}
