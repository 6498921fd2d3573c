//! Assembles the authenticators, some of which call the API server that is built after them.

use std::sync::{Arc, OnceLock, Weak};

use super::Master;
use crate::api::authn::Authentication;
use crate::api::authn::config::{AuthenticationConfig, reload};
use crate::api::authn::issuers::Issuers;
use crate::api::authn::oidc::Fetch;
use crate::api::authn::token_use::{GetClient, TokenUse};
use crate::api::backend::Fetcher;
use crate::api::bootstrap;
use crate::api::local::LocalClient;
use crate::api::server::Api;
use crate::client::SharedClient;
use crate::stdx::clock::SharedClock;
use crate::stdx::tasks::Tasks;

pub(super) type BuiltApi = Arc<OnceLock<Weak<Api>>>;

pub(super) fn build(
    master: &Master,
    config: AuthenticationConfig,
    api: &BuiltApi,
    tasks: &Tasks,
) -> anyhow::Result<Arc<Authentication>> {
    let Master { options, clock, objects, pki, .. } = master;
    let domain = &options.cluster_domain;
    let authentication = Authentication::new(pki, domain, objects.clone(), clock.clone())
        .map_err(anyhow::Error::msg)?;
    Ok(connect(authentication, config, domain, clock, api, tasks))
}

/// Adds the parts that call the API server.
pub(in crate::roles) fn connect(
    authentication: Authentication,
    config: AuthenticationConfig,
    domain: &str,
    clock: &SharedClock,
    api: &BuiltApi,
    tasks: &Tasks,
) -> Arc<Authentication> {
    let token_use = TokenUse::new(client_of(api.clone()), clock.clone(), tasks);
    authentication.service_accounts().track_secret_tokens(token_use);

    let fetch = fetch_through(api.clone(), domain.to_owned());
    let issuers = Issuers::new(config.issuers, fetch, clock.clone(), tasks);
    if let Some(file) = config.file {
        reload::start(file, issuers.clone(), tasks);
    }
    Arc::new(authentication.with_issuers(issuers))
}

pub(super) fn client_of(api: BuiltApi) -> GetClient {
    Box::new(move || {
        let api = api.get()?.upgrade()?;
        let client = LocalClient::new(api, bootstrap::apiserver_user(), "kube-apiserver");
        Some(Arc::new(client) as SharedClient)
    })
}

/// Returns a function that fetches through the API server's backend connections.
fn fetch_through(api: BuiltApi, cluster_domain: String) -> Fetch {
    Arc::new(move |request| {
        let api = api.get().and_then(Weak::upgrade);
        let fetcher = Fetcher::new(&request.ca_pem, &cluster_domain);
        Box::pin(async move {
            let api = api.ok_or_else(|| "the API server is not running".to_owned())?;
            Ok(fetcher.get(&api, &request.url, &request.bearer_token).await?)
        })
    })
}
