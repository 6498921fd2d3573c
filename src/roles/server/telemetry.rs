//! Wires monitoring, log search, pushed images and the dashboard into a master.

use std::sync::Arc;

use async_trait::async_trait;
use http::Response;
use sha2::{Digest, Sha256};

use super::Master;
use super::api::component_client_factory;
use super::components::Dependencies;
use crate::api::bootstrap::apiserver_user;
use crate::api::changes::{self, ChangeService};
use crate::api::grants::GrantService;
use crate::api::local::LocalClient;
use crate::api::server::Api;
use crate::api::state::services::{MountedService, Services};
use crate::certificates::{self, member};
use crate::client::{SharedClient, User};
use crate::cluster::membership::tunnel;
use crate::cluster::membership::tunnel::directory::ClusterDirectory;
use crate::config::cluster_settings::{ClusterSettings, TelemetrySettings};
use crate::config::disable::{CHANGE_HISTORY, DASHBOARD, LOGGING, MONITORING, NETWORK_POLICY};
use crate::interfaces::fan_out::{FanOut, NodeServices};
use crate::interfaces::node::NodeBody;
use crate::interfaces::service::{
    AccessReview, Caller, HttpService, ServiceRequest, SharedHttpService,
};
use crate::interfaces::session::Sessions;
use crate::object::status::{Result, Status};
use crate::observability::dashboard::Dashboard;
use crate::observability::diagnosis::{self, Diagnosis};
use crate::observability::logging::{self, NodeLogs};
use crate::observability::monitoring::api::{ClusterQuerier, PrometheusApi};
use crate::observability::monitoring::{self, Monitoring};
use crate::reconcile::Informers;
use crate::roles::node::Started;
use crate::roles::scrape_targets;
use crate::runtime::images::shared::{self as shared_images, ImageService};
use crate::stacks::DraftService;
use crate::stdx::cluster_time::ClusterTime;
use crate::stdx::tasks::{RESTART, Tasks};

/// The monitoring and the log store of a master.
#[derive(Clone)]
pub struct Telemetry {
    pub settings: TelemetrySettings,
    pub logs: NodeLogs,
    /// What this process serves to the masters, including itself.
    pub node_services: Arc<NodeServices>,
    /// The informers that all components of the process share.
    pub informers: Informers,
    monitoring: Option<Monitoring>,
    querier: ClusterQuerier,
    fan_out: FanOut,
    pub(super) images: Arc<ImageService>,
    diagnosis: Arc<Diagnosis>,
    pki: Arc<certificates::Pki>,
}

/// Tells the clients of a disabled feature why it does not respond.
struct DisabledService {
    feature: &'static str,
    prefix: &'static str,
}

#[async_trait]
impl HttpService for DisabledService {
    fn prefix(&self) -> &'static str {
        self.prefix
    }

    fn is_public(&self, _path: &str) -> bool {
        self.feature == DASHBOARD
    }

    async fn handle(&self, _request: ServiceRequest) -> Result<Response<NodeBody>> {
        let text = format!("{0} is turned off: this server runs with --disable {0}", self.feature);
        Err(Status::failure(404, "NotFound", text))
    }
}

fn new_draft_service(api: &Arc<Api>) -> SharedHttpService {
    let api = api.clone();
    let client_of = move |user: User| -> SharedClient {
        Arc::new(LocalClient::new(api.clone(), user, "dashboard"))
    };
    Arc::new(DraftService::new(Arc::new(client_of)))
}

fn new_image_service(
    master: &Master,
    informers: &Informers,
    directory: Arc<ClusterDirectory>,
) -> ImageService {
    ImageService::new(informers.client(), directory, master.clock.clone())
}

impl Telemetry {
    /// Starts the enabled stores, and mounts their HTTP services on `api`.
    pub(super) fn start(
        master: &Master,
        api: &Arc<Api>,
        access: Arc<dyn AccessReview>,
        tasks: &Tasks,
    ) -> anyhow::Result<Self> {
        let Master { options, clock, store, nodes, pki, .. } = master;
        let name = options.node_name()?;
        let cluster_flags = &options.cluster_monitoring;

        let settings = TelemetrySettings {
            has_monitoring: !options.disable.contains(MONITORING),
            has_logging: !options.disable.contains(LOGGING),
            trusted_namespaces: cluster_flags.monitoring_trusted_namespaces.clone(),
        };

        warn_of_unused_exports(master, &settings);

        let admin = component_client_factory(api)(&apiserver_user().name, None);
        let informers = Informers::new(master.store_health.admin_detour.around(admin), tasks);
        let node_services = Arc::new(NodeServices::default());

        let logs = NodeLogs::new(&name, &options.data_dir, &options.logging, clock.clone());
        if settings.has_logging {
            logs.start(tasks);
            node_services.insert(logging::NODE_SERVICE, Arc::new(logs.clone()));
        }

        let context = monitoring::NodeContext {
            node_name: name.clone(),
            data_dir: options.data_dir.clone(),
            options: options.monitoring.clone(),
            informers: informers.clone(),
            clock: ClusterTime::of_process(),
        };
        let start = || Monitoring::start(context, settings.trusted_namespaces.clone(), tasks);
        let monitoring = settings.has_monitoring.then(start);
        if let Some(monitoring) = &monitoring {
            node_services.insert(monitoring::api::NODE_SERVICE, monitoring.node_service());
            monitoring.add_targets(vec![scrape_targets::machine_target(&name)], tasks);
            monitoring.add_targets(scrape_targets::master_targets(&name, api), tasks);
        }

        let directory =
            Arc::new(ClusterDirectory { store: store.clone(), registry: nodes.clone() });
        let images = new_image_service(master, &informers, directory.clone());
        let fan_out = FanOut::new(directory);
        let querier = ClusterQuerier::new(
            fan_out.clone(),
            informers.clone(),
            cluster_flags.monitoring_query_max_samples,
        );

        let diagnosis = new_diagnosis(master, api, &informers, &fan_out, &querier, access.clone());
        let pki = pki.clone();
        let this = Self {
            settings,
            logs,
            node_services,
            informers,
            monitoring,
            querier,
            fan_out,
            images: Arc::new(images),
            diagnosis,
            pki,
        };
        let mut services = this.http_services(master, access);
        services.mounted.push(MountedService::new(this.start_change_history(master, api)));
        services.mounted.push(MountedService::new(Arc::new(GrantService::new(api.clone()))));
        services.mounted.push(MountedService::new(new_draft_service(api)));
        api.mount_services(services);
        Ok(this)
    }

    fn start_change_history(&self, master: &Master, api: &Api) -> SharedHttpService {
        if master.options.disable.contains(CHANGE_HISTORY) {
            let prefix = crate::object::changes::PATH;
            return Arc::new(DisabledService { feature: CHANGE_HISTORY, prefix });
        }

        let history = api.enable_change_history(&master.options.data_dir);
        let directory =
            ClusterDirectory { store: master.store.clone(), registry: master.nodes.clone() };
        let masters = Box::new(move || directory.master_names());

        let service = Arc::new(ChangeService::new(history, self.fan_out.probing(), masters));
        self.node_services.insert(changes::NODE_SERVICE, service.clone());
        service
    }

    fn http_services(&self, master: &Master, access: Arc<dyn AccessReview>) -> Services {
        let clock = &master.clock;
        let options = &master.options;
        let key = Sha256::digest(master.pki.signing_key_pkcs8()).into();
        let dashboard = Dashboard::new(self.informers.client(), key, clock.clone());
        let prometheus =
            PrometheusApi { querier: self.querier.clone(), clock: ClusterTime::of_process() };
        let logs =
            logging::api::service(self.fan_out.probing(), self.informers.clone(), clock.clone());
        let features: [(&'static str, SharedHttpService); 3] =
            [(MONITORING, Arc::new(prometheus)), (LOGGING, logs), (DASHBOARD, dashboard.clone())];

        let mount = |(feature, service): (&'static str, SharedHttpService)| {
            let disabled = DisabledService { feature, prefix: service.prefix() };
            match options.disable.contains(feature) {
                true => MountedService::new(Arc::new(disabled)),
                false => MountedService::new(service),
            }
        };

        let images = MountedService::new(self.images.clone());
        let diagnosis = MountedService::new(self.diagnosis.clone());
        let sessions: Arc<dyn Sessions> = dashboard;
        Services {
            mounted: features.into_iter().map(mount).chain([diagnosis, images]).collect(),
            access,
            sessions: (!options.disable.contains(DASHBOARD)).then_some(sessions),
            computed_apis: match self.settings.has_monitoring {
                true => monitoring::metrics_api::apis(
                    self.querier.for_controllers(),
                    self.informers.client(),
                    ClusterTime::of_process(),
                ),
                false => Vec::new(),
            },
        }
    }

    /// Adds the kubelet and the pods of this master's node.
    pub(super) fn add_node(&self, name: &str, node: &Started, tasks: &Tasks) {
        self.node_services.set_kubelet(node.streams.clone());
        node.serve_questions(&self.node_services);
        node.serve_volumes(&self.node_services);
        node.images.connect(&self.node_services, self.images.clone());
        if let Some(monitoring) = &self.monitoring {
            monitoring.add_targets(scrape_targets::node_targets(name, &node.streams), tasks);
            monitoring.discover_pods(node.pods.clone(), tasks);
        }
    }

    /// Makes the stores and the upgrade service of a master without a node reachable from all masters.
    pub(super) fn serve_without_node(&self, deps: &Dependencies, tasks: &Tasks) {
        // With a node, these metrics are part of the kubelet's.
        if let Some(monitoring) = self.monitoring.as_ref().filter(|_| self.settings.has_logging) {
            let logs = self.logs.clone();
            monitoring.add_job("clusterd-logging", move |out| logs.write_metrics(out), tasks);
        }

        let name = member::user(deps.store.member_id());
        let pki = self.pki.clone();
        deps.nodes.register(&name, self.node_services.clone());

        let credentials: tunnel::node::Credentials = Arc::new(move || {
            let identity = Some(pki.identity(certificates::Leaf::Member)?);
            Ok(certificates::ClientTlsOptions { ca_pem: pki.ca().pem().to_owned(), identity })
        });
        let masters = deps.other_masters.clone();
        tunnel::node::start(&name, self.node_services.clone(), credentials, masters, tasks);
    }

    /// Starts the rules, the series about API objects, the collection of events and the cleanup of images.
    pub(super) fn start_leader(&self, deps: &Dependencies, tasks: &Tasks) {
        shared_images::start_cleanup(&self.informers, deps.clock.clone(), tasks);

        if let Some(monitoring) = &self.monitoring {
            let context = monitoring::LeaderContext {
                options: &deps.options.cluster_monitoring,
                querier: &self.querier,
                diagnose: self.diagnosis.clone(),
                client_for: &|user: &str| (deps.clients)(user, deps.term),
            };
            monitoring.start_leader(&context, tasks);
        }

        if self.settings.has_logging {
            let logs = self.logs.clone();
            let fan_out = self.fan_out.clone();
            let client = self.informers.client();
            tasks.spawn_loop("event collection", RESTART, move || {
                logs.clone().collect_events(client.clone(), fan_out.clone())
            });
        }
    }
}

fn warn_of_unused_exports(Master { options, .. }: &Master, settings: &TelemetrySettings) {
    if !settings.has_monitoring && options.monitoring.remote_write.remote_write_url.is_some() {
        tracing::warn!("--remote-write-url has no effect with --disable monitoring");
    }
    if !settings.has_logging && options.logging.has_export() {
        tracing::warn!("--log-export-url has no effect with --disable logging");
    }
}

fn new_diagnosis(
    master: &Master,
    api: &Arc<Api>,
    informers: &Informers,
    fan_out: &FanOut,
    querier: &ClusterQuerier,
    access: Arc<dyn AccessReview>,
) -> Arc<Diagnosis> {
    let prometheus: SharedHttpService =
        Arc::new(PrometheusApi { querier: querier.clone(), clock: ClusterTime::of_process() });

    let cluster = ClusterSettings::of(&master.options);
    let network = diagnosis::Network {
        cluster_cidr: cluster.stacks.primary().cluster,
        dns_address: cluster.stacks.primary().dns,
        domain: cluster.cluster_domain,
        has_dns: cluster.has_dns,
        enforces_policies: !master.options.disable.contains(NETWORK_POLICY),
        has_acme_server: master.options.acme.has_server(),
    };

    let api = api.clone();
    let context = diagnosis::Context {
        client_of: Box::new(move |user: &User, source| -> SharedClient {
            let client = LocalClient::new(api.clone(), user.clone(), "clusterd-rollback");
            Arc::new(client.on_behalf_of(source))
        }),
        network,
        client: informers.client(),
        fan_out: fan_out.clone(),
        clock: master.clock.clone(),
        prometheus: (!master.options.disable.contains(MONITORING)).then_some(prometheus),
    };

    Arc::new(Diagnosis::new(context, Caller { user: Arc::new(apiserver_user()), access }))
}
