//! Assembles the API of a test server.
//!
//! It stands in for any Kubernetes cluster, so it lacks what a master adds for its own nodes and ingress:
//! resource metrics, the ownership of host names and ports, and the endpoints that manage masters.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};

use anyhow::ensure;

use super::keys::DOMAIN;
use crate::api::admission::{self, Plugin};
use crate::api::audit::AuditLog;
use crate::api::authn::Authentication;
use crate::api::authn::service_account::ServiceAccounts;
use crate::api::authz::{Authorization, Authorizer};
use crate::api::object_store::ObjectStore;
use crate::api::objects::SharedObjects;
use crate::api::server::{Api, Parts};
use crate::api::{bootstrap, metrics, resources, reviews};
use crate::certificates::Pki;
use crate::config::test_server::ApiServerFlags;
use crate::roles::server::authentication;
use crate::stdx::clock::SharedClock;
use crate::stdx::tasks::Tasks;
use crate::store::Store;

/// The admission plug-ins of kube-apiserver that are fixed steps of a write here.
const ALWAYS_ON: &[&str] = &[
    "MutatingAdmissionPolicy",
    "MutatingAdmissionWebhook",
    "ResourceQuota",
    "ValidatingAdmissionPolicy",
    "ValidatingAdmissionWebhook",
];
/// The admission plug-in that a master always has, but kube-apiserver only on request.
const OFF_BY_DEFAULT: &str = "NodeRestriction";

/// What the API server and the controllers are built on.
pub(super) struct Base<'a> {
    pub flags: &'a ApiServerFlags,
    pub store: Store,
    pub objects: SharedObjects,
    pub pki: Arc<Pki>,
    pub clock: SharedClock,
}

pub(super) fn build(base: &Base, url: &str, tasks: &Tasks) -> anyhow::Result<Arc<Api>> {
    let Base { flags, store, objects, clock, .. } = base;

    let built_api = Arc::new(OnceLock::new());
    let login = flags.oidc.load(DOMAIN)?;
    let anonymous_access = login.anonymous.clone();
    let authentication =
        authentication::connect(authenticators(base)?, login, DOMAIN, clock, &built_api, tasks);

    let node_rules = bootstrap::rules_of_default("system:node").map_err(anyhow::Error::msg)?;
    let authorization = Arc::new(Authorization::start(objects, node_rules, tasks));
    let authorizer: Arc<dyn Authorizer> = authorization.clone();

    let mut plugins = admission::plugins(objects, &authorizer, &authorization.rbac());
    select_plugins(&mut plugins, flags)?;

    let mut virtuals = resources::VIRTUAL.to_vec();
    virtuals.retain(|resource| resource.gvk.0 != metrics::GROUP);

    let api = Api::new(Parts {
        data: ObjectStore::new(store.clone()),
        kinds: resources::all(),
        virtuals,
        create_only: reviews::create_only(&authentication, &authorization),
        post_only: reviews::post_only(&authentication, plugins.clone()),
        documents: reviews::documents(&authentication, url),
        authenticator: authentication,
        authorizers: vec![authorizer],
        admission: plugins,
        endpoints: HashMap::new(),
        nodes: None,
        checks: Vec::new(),
        metrics: Vec::new(),
        clock: clock.clone(),
        tasks: tasks.clone(),
    });

    if let Some(files) = flags.admission.load()? {
        files.enforce(&api);
    }
    api.set_anonymous_access(anonymous_access);
    api.show_flags(flags.shown.clone());
    authorization.use_pod_index(&api);
    built_api.get_or_init(|| Arc::downgrade(&api));
    Ok(api)
}

/// Starts the audit log, if the flags ask for one. `tasks` must be shut down, not aborted, or the last events
/// are lost.
pub(super) fn start_audit(base: &Base, api: &Api, tasks: &Tasks) -> anyhow::Result<()> {
    if let Some(config) = base.flags.audit.open()? {
        api.enable_audit_log(AuditLog::start(config, base.clock.clone(), tasks));
    }
    Ok(())
}

fn authenticators(base: &Base) -> anyhow::Result<Authentication> {
    let Base { flags, objects, pki, clock, .. } = base;
    let default = Authentication::new(pki, DOMAIN, objects.clone(), clock.clone())
        .map_err(anyhow::Error::msg)?;
    let Some(issuer) = flags.service_account_issuer.first() else { return Ok(default) };

    let accounts = ServiceAccounts::new(pki, DOMAIN, objects.clone(), clock.clone())
        .map_err(anyhow::Error::msg)?;
    Ok(default.with_service_accounts(accounts.with_issuer(issuer.clone())))
}

fn select_plugins(
    plugins: &mut Vec<Arc<dyn Plugin>>,
    flags: &ApiServerFlags,
) -> anyhow::Result<()> {
    let optional = Vec::from_iter(plugins.iter().map(|plugin| plugin.name()));
    let enabled = names(&flags.enable_admission_plugins);
    let disabled = names(&flags.disable_admission_plugins);

    for name in enabled.iter().filter(|name| !ALWAYS_ON.contains(name)).chain(&disabled) {
        ensure!(
            optional.contains(name),
            "--enable-admission-plugins and --disable-admission-plugins cannot switch {name}, \
             only {}",
            optional.join(", ")
        );
        ensure!(
            !(enabled.contains(name) && disabled.contains(name)),
            "{name} is in both --enable-admission-plugins and --disable-admission-plugins"
        );
    }

    plugins.retain(|plugin| match plugin.name() {
        OFF_BY_DEFAULT => enabled.contains(&OFF_BY_DEFAULT),
        name => !disabled.contains(&name),
    });
    Ok(())
}

fn names(values: &[String]) -> Vec<&str> {
    values.iter().map(String::as_str).filter(|name| !name.is_empty()).collect()
}
