//! Assembles the API server and the in-process clients of it.

use std::sync::{Arc, OnceLock};

use async_trait::async_trait;

use super::{Master, authentication, backup_source, components};
use crate::api::authn::MASTERS;
use crate::api::authn::config::AuthenticationConfig;
use crate::api::authz::{Authorization, Authorizer};
use crate::api::local::LocalClient;
use crate::api::object_store::ObjectStore;
use crate::api::server::Endpoint;
use crate::api::server::{Api, Check, Parts};
use crate::api::{admission, aggregation, bootstrap, metrics, resources, reviews};
use crate::client::{SharedClient, User};
use crate::cluster::ca_rotation::endpoint::{self as ca_rotation, RotationEndpoint};
use crate::cluster::ca_rotation::node_endpoint::{self, NodeEndpoint, NodeEndpointAuthorizer};
use crate::cluster::membership::endpoints::{confinement, join, members, version};
use crate::cluster::membership::{encryption, endpoints};
use crate::cluster::upgrades;
use crate::config::cluster_settings::acme;
use crate::config::cluster_settings::backups::endpoint as backup;
use crate::config::disable;
use crate::controllers::{Kinds, ServedKind, manifests};
use crate::federation::ResourceOf;
use crate::ingress::ownership::{Confinement, Ownership};
use crate::model::confinement_rules;
use crate::object::Gvk;
use crate::recovery::snapshots;
use crate::roles::networking_warnings::NetworkingWarnings;
use crate::stdx::tasks::Tasks;
use crate::store::{self, Store};

pub(super) fn build_api(
    master: &Master,
    login: AuthenticationConfig,
    tasks: &Tasks,
) -> anyhow::Result<(Arc<Api>, Arc<Authorization>)> {
    let Master { options, clock, store, objects, .. } = master;
    let node_rules = bootstrap::rules_of_default("system:node").map_err(anyhow::Error::msg)?;

    let built_api = Arc::new(OnceLock::new());
    let anonymous_access = login.anonymous.clone();
    let authentication = authentication::build(master, login, &built_api, tasks)?;

    let mut virtuals = resources::VIRTUAL.to_vec();
    if options.disable.contains(disable::METRICS_SERVER) {
        virtuals.retain(|resource| resource.gvk.0 != metrics::GROUP);
    }

    let authorization = Arc::new(Authorization::start(objects, node_rules, tasks));
    let authorizer: Arc<dyn Authorizer> = authorization.clone();

    let mut plugins = admission::plugins(objects, &authorizer, &authorization.rbac());
    plugins.push(Arc::new(NetworkingWarnings {
        objects: objects.clone(),
        disabled: options.disable.clone(),
    }));
    plugins
        .push(Arc::new(Confinement { objects: objects.clone(), authorizer: authorizer.clone() }));
    plugins.push(Arc::new(Ownership::new(objects.clone(), store.clone(), clock.clone())));

    let api = Api::new(Parts {
        data: ObjectStore::new(store.clone()),
        kinds: resources::all(),
        virtuals,
        create_only: reviews::create_only(&authentication, &authorization),
        post_only: reviews::post_only(&authentication, plugins.clone()),
        authenticator: authentication.clone(),
        authorizers: vec![
            Arc::new(join::JoinAuthorizer),
            Arc::new(NodeEndpointAuthorizer),
            authorizer,
        ],
        admission: plugins,
        documents: reviews::documents(&authentication, &options.advertised_url()),
        endpoints: master_endpoints(master, &built_api)
            .map(|(path, endpoint)| (path.to_owned(), endpoint))
            .into(),
        nodes: Some(master.nodes.clone()),
        checks: vec![
            Arc::new(StoreReadinessCheck(store.clone())),
            Arc::new(DiskCheck(store.clone())),
        ],
        metrics: crate::roles::scrape_targets::control_plane_metrics(store),
        clock: clock.clone(),
        tasks: tasks.clone(),
    });

    if let Some(files) = options.admission.load()? {
        files.enforce(&api);
    }
    api.set_anonymous_access(anonymous_access);
    api.show_flags(options.shown_flags.clone());
    authorization.use_pod_index(&api);
    built_api.get_or_init(|| Arc::downgrade(&api));
    Ok((api, authorization))
}

/// Returns the endpoints that manage the masters, each with its path.
fn master_endpoints(
    master: &Master,
    api: &authentication::BuiltApi,
) -> [(&'static str, Arc<dyn Endpoint>); 14] {
    let state = Arc::new(endpoints::EndpointState {
        store: master.store.clone(),
        pki: master.pki.clone(),
        objects: master.objects.clone(),
        settings: master.settings.to_config_map_data(),
        own: master.peers.record().clone(),
    });

    let backup = backup::BackupEndpoint {
        options: Arc::new(master.options.clone()),
        store: master.store.clone(),
    };
    let acme = acme::AcmeEndpoint { options: backup.options.clone(), store: master.store.clone() };
    let rotation = RotationEndpoint { master: state.clone(), clock: master.clock.clone() };
    let node_rotation = NodeEndpoint { master: state.clone(), clock: master.clock.clone() };
    let client = authentication::client_of(api.clone());
    let joining = join::JoinEndpoint { masters: state.clone(), client };
    let upgrade = super::open::upgrade_endpoint(master);
    let confinement_support = confinement::SupportEndpoint(upgrade.hosts.objects.clone());

    [
        (ca_rotation::PATH, Arc::new(rotation)),
        (node_endpoint::PATH, Arc::new(node_rotation)),
        (version::PATH, Arc::new(super::open::version_endpoint(master))),
        (upgrades::endpoint::PATH, Arc::new(upgrade)),
        (confinement_rules::SUPPORT_PATH, Arc::new(confinement_support)),
        (join::JOIN, Arc::new(joining)),
        (members::MEMBERS, Arc::new(members::MembersEndpoint(state))),
        (snapshots::identity::endpoint::PATH, Arc::new(super::lookout(master))),
        (acme::PATH, Arc::new(acme)),
        (backup::PATH, Arc::new(backup)),
        (snapshots::PATH, Arc::new(backup_source(master))),
        (snapshots::stored::PATH, Arc::new(stored_snapshots(master))),
        (crate::model::saved_namespace::PATH, Arc::new(namespace_snapshots(master))),
        (encryption::PATH, Arc::new(encryption::EncryptionEndpoint(master.store.clone()))),
    ]
}

fn namespace_snapshots(master: &Master) -> snapshots::namespace::NamespaceSnapshots {
    let options = &master.options;
    snapshots::namespace::NamespaceSnapshots {
        store: master.store.clone(),
        location: snapshots::snapshot_location(options.snapshot_dir.clone(), &options.data_dir),
        passphrase_file: options.snapshot_passphrase_file.clone(),
        plan: options.schedule_config().ok().flatten(),
        reading: Arc::default(),
    }
}

fn stored_snapshots(master: &Master) -> snapshots::stored::StoredSnapshots {
    let options = &master.options;
    let settings = snapshots::stored::Settings {
        location: snapshots::snapshot_location(options.snapshot_dir.clone(), &options.data_dir),
        schedule: options.effective_snapshot_schedule().map(str::to_owned),
        retention: options.snapshot_retention,
        data_dir: options.data_dir.clone(),
        plan: options.schedule_config().ok().flatten(),
        passphrase_file: options.snapshot_passphrase_file.clone(),
    };
    snapshots::stored::StoredSnapshots::new(backup_source(master), settings)
}

/// Readiness check that passes while the store can serve linearizable reads, which needs a leader.
struct StoreReadinessCheck(Store);

#[async_trait]
impl Check for StoreReadinessCheck {
    fn name(&self) -> &'static str {
        "store"
    }

    async fn check(&self) -> Result<(), String> {
        let read = self.0.linearizable_view(store::Keyspace::Kubernetes).await;
        read.map(drop).map_err(|error| error.to_string())
    }
}

/// Readiness check that fails while this master's disk is too full for ordinary writes.
struct DiskCheck(Store);

#[async_trait]
impl Check for DiskCheck {
    fn name(&self) -> &'static str {
        "disk"
    }

    async fn check(&self) -> Result<(), String> {
        match self.0.disk_room() {
            store::Room::Everything => Ok(()),
            _ => Err("the data directory's disk is nearly full: free space on it".to_owned()),
        }
    }
}

pub(in crate::roles) fn component_client_factory(api: &Arc<Api>) -> components::Clients {
    let api = api.clone();
    Arc::new(move |name: &str, term: Option<u64>| {
        let mut user = bootstrap::apiserver_user();
        if name != user.name {
            user = User { name: name.to_owned(), ..User::default() };
        }

        let account = name.strip_prefix("system:serviceaccount:");
        if let Some((namespace, account)) = account.and_then(|rest| rest.split_once(':')) {
            user = crate::api::authn::service_account::user(namespace, account, "");
        } else if name.starts_with("system:node:") {
            user.groups.push("system:nodes".to_owned());
        } else if name == manifests::USER || name == crate::federation::USER {
            user.groups.push(MASTERS.to_owned());
        }

        let agent = name.rsplit(':').next().unwrap_or(name).to_owned();
        let client = LocalClient::new(api.clone(), user, agent);
        let client = match term {
            Some(term) => client.in_term(term),
            None => client,
        };
        Arc::new(aggregation::RoutingClient::new(api.clone(), client)) as SharedClient
    })
}

/// Returns the clients with which controllers act as the users who have submitted Stacks and NodeDrains.
pub(super) fn user_client_factory(api: &Arc<Api>) -> components::UserClients {
    let api = api.clone();
    Arc::new(move |user, term| {
        let client = LocalClient::new(api.clone(), user, crate::object::stack::AUTHOR_AGENT);
        match term {
            Some(term) => Arc::new(client.in_term(term)),
            None => Arc::new(client),
        }
    })
}

/// Lists each stored resource once, in the version that comes first in discovery.
pub(in crate::roles) fn served_kinds(api: &Arc<Api>) -> Kinds {
    let api = api.clone();
    Arc::new(move || {
        let stored = crate::api::custom::kinds_for_controllers(&api);

        let mut visited = std::collections::HashSet::new();
        let mut kinds = Vec::new();
        for kind in stored.iter().filter(|kind| visited.insert(kind.storage.clone())) {
            let can = |verb: &str| kind.verbs.iter().any(|one| one == verb);
            kinds.push(ServedKind {
                gvr: kind.gvr(),
                kind: kind.gvk.kind.clone(),
                namespaced: kind.namespaced,
                deletable: can("list") && can("watch") && can("delete"),
            });
        }

        kinds.extend(aggregated_kinds(&api));
        kinds
    })
}

pub(super) fn resource_lookup(api: &Arc<Api>) -> ResourceOf {
    let kinds = served_kinds(api);
    let api = api.clone();
    Arc::new(move |gvk: &Gvk| {
        if let Some(kind) = crate::api::custom::refresh_registry(&api).kind(gvk) {
            return Some((kind.gvr(), kind.namespaced));
        }

        let other = kinds().into_iter().find(|it| it.gvr.group == gvk.group && it.kind == gvk.kind);
        other.map(|it| (it.gvr, it.namespaced))
    })
}

fn aggregated_kinds(api: &Api) -> Vec<ServedKind> {
    let snapshot = aggregation::DiscoverySnapshot::capture(api);
    let kinds = snapshot.resources().into_iter().map(|(gvr, resource)| ServedKind {
        gvr,
        kind: resource.kind.clone(),
        namespaced: resource.namespaced,
        deletable: ["list", "watch", "delete"].iter().all(|verb| resource.supports(verb)),
    });
    kinds.collect()
}
