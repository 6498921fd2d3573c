//! Checks each extension API server and fetches its discovery document.
//!
//! Every master runs one task per remote APIService, so a backend that hangs delays no other. Only
//! the leader writes the result to the Available condition.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::{self, BoxStream};
use http::{Request, header};
use tokio::time::Instant;
use tokio_stream::wrappers::WatchStream;
use tokio_util::sync::DropGuard;

use super::local;
use super::{GROUP, OPENAPI, RESOURCE, proxy};
use crate::api::backend::{self, ClientConfig, ResolveError, ServicePortRef};
use crate::api::built_in::available_condition;
use crate::api::state::Api;
use crate::api::state::aggregation::{ApiService, FetchedDiscovery};
use crate::api::{authn, body, storage};
use crate::certificates::Pki;
use crate::client::User;
use crate::object::{GroupVersion, Status, Value, meta};
use crate::stdx::tasks::RESTART;
use crate::stdx::tasks::backoff::Backoff;
use crate::stdx::tasks::retry::Retry;
use crate::store::{self, KeyRange};

/// The interval between checks of an available extension API server.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// The backoff between checks of an unavailable extension API server.
const RETRY: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(10));
/// The timeout of each request in an availability check.
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);
/// The number of consecutive failures after which an APIService is marked unavailable.
const FAILURE_THRESHOLD: u32 = 2;
/// The maximum number of watch events batched into one reconciliation.
const CHANGES_PER_PASS_MAX: usize = 1024;

/// Starts aggregation on this master. `pki` has the front-proxy client certificate.
pub(crate) fn start(api: &Arc<Api>, pki: Arc<Pki>) {
    api.backends.set_pki(pki);
    let shared = api.clone();
    api.tasks
        .spawn_loop("APIService monitors", RESTART, move || supervise_monitors(shared.clone()));
    let shared = api.clone();
    api.tasks.spawn_loop("APIService registration", RESTART, move || {
        run_auto_registration(shared.clone())
    });
}

/// Returns a stream that yields when the Raft leader or a store key with one of these prefixes changes.
fn watch_prefixes_and_leader(
    api: &Api,
    prefixes: Vec<String>,
) -> anyhow::Result<BoxStream<'static, ()>> {
    let leadership = WatchStream::from_changes(api.data.store().leadership());
    let mut all = vec![leadership.map(drop).boxed()];

    for prefix in prefixes {
        let range = KeyRange::prefix(prefix);
        let state = (api.data.watch(range.clone(), 0)?, api.data.clone(), range);
        let events = stream::unfold(state, |(mut watcher, data, range)| async move {
            match watcher.next().await? {
                Ok(_) => {}
                Err(store::Error::Compacted { .. }) => {
                    watcher = data.watch(range.clone(), 0).inspect_err(log_ended_watch).ok()?;
                }
                Err(error) => {
                    log_ended_watch(&error);
                    return None;
                }
            }
            Some(((), (watcher, data, range)))
        });
        all.push(events.boxed());
    }

    Ok(stream::select_all(all).ready_chunks(CHANGES_PER_PASS_MAX).map(drop).boxed())
}

/// Logs at debug level, because a watch also ends when the store shuts down.
fn log_ended_watch(error: &impl std::fmt::Display) {
    tracing::debug!(%error, "a watch for API aggregation has ended");
}

async fn run_auto_registration(api: Arc<Api>) -> anyhow::Result<()> {
    let definitions = storage::prefix("customresourcedefinitions", "apiextensions.k8s.io");
    let mut changes =
        watch_prefixes_and_leader(&api, vec![storage::prefix(RESOURCE, GROUP), definitions])?;

    loop {
        local::sync_local_api_services(&api, &super::list_api_services(&api)).await?;
        let Some(()) = changes.next().await else { return Ok(()) };
    }
}

/// Keeps one monitor running for each remote APIService.
async fn supervise_monitors(api: Arc<Api>) -> anyhow::Result<()> {
    let mut changes = watch_prefixes_and_leader(&api, vec![storage::prefix(RESOURCE, GROUP)])?;
    let mut running: HashMap<(GroupVersion, ClientConfig), DropGuard> = HashMap::new();

    loop {
        let mut obsolete = std::mem::take(&mut running);
        for service in super::list_api_services(&api).iter() {
            let Some(backend) = &service.backend else { continue };
            let key = (service.version.clone(), backend.clone());
            let guard = obsolete.remove(&key).unwrap_or_else(|| {
                let tasks = api.tasks.child();
                let api = api.clone();
                let service = service.clone();
                let name = format!("APIService {}", service.name());
                tasks.spawn_loop(name, RESTART, move || {
                    monitor_backend(api.clone(), service.clone())
                });
                tasks.stop_token().drop_guard()
            });
            running.insert(key, guard);
        }

        for (version, _) in obsolete.into_keys() {
            if running.keys().all(|(kept, _)| *kept != version) {
                publish_discovery(&api, &version, None);
            }
        }

        let Some(()) = changes.next().await else { return Ok(()) };
    }
}

/// Checks one extension API server periodically, and whenever its endpoints change.
async fn monitor_backend(api: Arc<Api>, service: Arc<ApiService>) -> anyhow::Result<()> {
    let Some(backend) = &service.backend else { return Ok(()) };
    let Some(reference) = backend.service() else { return Ok(()) };
    let prefixes = vec![
        storage::namespace_prefix(RESOURCE, GROUP, "") + &service.name(),
        storage::namespace_prefix("services", "", &reference.namespace) + &reference.name,
        storage::namespace_prefix("endpointslices", "discovery.k8s.io", &reference.namespace),
    ];
    let mut changes = watch_prefixes_and_leader(&api, prefixes)?;

    let resolve = || reference.resolve(&api.data.cached()).map(HashSet::<_>::from_iter);
    let mut retry = Retry::new(RETRY);
    let mut status = Value::Null;
    loop {
        let endpoints = resolve();
        let result = match &endpoints {
            Ok(_) => fetch_discovery(&api, backend, &service.version).await,
            Err(reason) => Err(unresolved_condition(reference, reason)),
        };

        let retry_delay = retry.delay_if(result.is_err());
        let failures = retry.failures();
        match result {
            Ok(discovered) => {
                publish_discovery(&api, &service.version, Some(discovered));
                status = available_condition(true, "Passed", "all checks passed");
            }
            Err(_) if endpoints.is_ok() && failures < FAILURE_THRESHOLD => {}
            // Keep the condition if its reason is unchanged: the error message may differ on every check,
            // and must not cause a status write each time.
            Err(failed) if failed["reason"] == status["reason"] && failures > FAILURE_THRESHOLD => {
            }
            Err(failed) => {
                let last = api.aggregator.discovered.load().get(&service.version).cloned();
                let stale = last.map(|last| FetchedDiscovery { current: false, ..(*last).clone() });
                publish_discovery(&api, &service.version, stale);
                status = failed;
            }
        }

        // Until the next check, write the condition again after each change: this master may have become
        // the leader, or somebody may have overwritten the status.
        let due = Instant::now() + retry_delay.unwrap_or(CHECK_INTERVAL);
        loop {
            if !status.is_null() {
                local::set_available_condition(&api, &service, &status).await?;
            }
            match tokio::time::timeout_at(due, changes.next()).await {
                Ok(None) => return Ok(()),
                Ok(Some(())) if resolve() != endpoints => retry.reset(),
                Ok(Some(())) if Instant::now() < due => continue,
                _ => {}
            }
            break;
        }
    }
}

fn publish_discovery(api: &Api, version: &GroupVersion, discovered: Option<FetchedDiscovery>) {
    let all = &api.aggregator.discovered;
    let discovered = discovered.map(Arc::new);
    if all.load().get(version) != discovered.as_ref() {
        all.rcu(|all| {
            let mut all = BTreeMap::clone(all);
            all.remove(version);
            all.extend(discovered.clone().map(|it| (version.clone(), it)));
            all
        });
    }
}

fn unresolved_condition(reference: &ServicePortRef, reason: &ResolveError) -> Value {
    let service = format!("service/{} in {:?}", reference.name, reference.namespace);
    let (reason, message) = match reason {
        ResolveError::Service => ("ServiceNotFound", format!("{service} is not present")),
        ResolveError::Port => {
            ("ServicePortError", format!("{service} is not listening on port {}", reference.port))
        }
        ResolveError::Slices => {
            ("EndpointsNotFound", format!("cannot find endpointslices for {service}"))
        }
        ResolveError::Endpoints(port) => (
            "MissingEndpoints",
            format!("endpointslices for {service} have no addresses with port name {port:?}"),
        ),
    };
    available_condition(false, reason, &message)
}

/// Why an extension API server's document could not be fetched.
#[derive(Debug, thiserror::Error)]
enum FetchError {
    #[error(transparent)]
    InvalidRequest(#[from] http::Error),
    #[error(transparent)]
    InvalidIdentity(Status),
    #[error(transparent)]
    Backend(backend::BackendError),
    #[error("no response within {CHECK_TIMEOUT:?}")]
    Timeout,
    #[error("invalid APIResourceList: {0}")]
    InvalidResourceList(#[source] serde_json::Error),
}

/// Fetches an extension API server's resource list. On failure, returns the Available condition to
/// report.
async fn fetch_discovery(
    api: &Api,
    backend: &ClientConfig,
    version: &GroupVersion,
) -> Result<FetchedDiscovery, Value> {
    let path = format!("/apis/{version}");
    let failed = |reason: FetchError| {
        let message = format!("failing or missing response from {}: {reason}", backend.url(&path));
        available_condition(false, "FailedDiscoveryCheck", &message)
    };
    let mut list = get(api, backend, &path).await.map_err(failed)?;

    let resources = meta::remove(&mut list, &["resources"]).unwrap_or_default();
    let resources: Option<Vec<_>> = serde_json::from_value(resources)
        .map_err(|error| failed(FetchError::InvalidResourceList(error)))?;

    // An extension API server need not serve OpenAPI, so a failure leaves it available.
    let index = get(api, backend, OPENAPI).await.unwrap_or_else(|error| {
        tracing::debug!(%version, %error, "failed to fetch the OpenAPI index of an aggregated API");
        Value::Null
    });
    let url = index["paths"][&path[1..]]["serverRelativeURL"].as_str();
    let openapi_query = url.map(|url| url.find('?').map_or("", |at| &url[at..]).to_owned());
    Ok(FetchedDiscovery { resources: resources.unwrap_or_default(), openapi_query, current: true })
}

async fn get(api: &Api, backend: &ClientConfig, path: &str) -> Result<Value, FetchError> {
    let user = User {
        name: "system:kube-aggregator".to_owned(),
        groups: vec![authn::MASTERS.to_owned()],
        ..User::default()
    };

    let request = Request::get(path).header(header::ACCEPT, "application/json");
    let mut request = request.body(body::full(""))?;
    proxy::set_identity_headers(request.headers_mut(), &user)
        .map_err(FetchError::InvalidIdentity)?;

    let exchange = async { backend::read_json(api.backends.send(backend, request).await?).await };
    let result = tokio::time::timeout(CHECK_TIMEOUT, exchange).await;
    result.map_err(|_| FetchError::Timeout)?.map_err(FetchError::Backend)
}
