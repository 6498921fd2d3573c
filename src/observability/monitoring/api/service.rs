//! The routes of the Prometheus HTTP API.

use std::collections::{BTreeMap, BTreeSet};

use async_trait::async_trait;
use http::{Method, Response};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::parameters;
use super::protocol::{self, StatusRequest};
use super::querier::ClusterQuerier;
use super::queues::tenant_id;
use super::response::{self, Success};
use crate::interfaces::node::NodeBody;
use crate::interfaces::service::{Caller, HttpService, Parameters, Permission, ServiceRequest};
use crate::model::alerting::{self, SilenceReview};
use crate::object::Status;
use crate::observability::monitoring::promql::Steps;
use crate::observability::monitoring::query_error::QueryError;
use crate::observability::monitoring::scope::Scope;
use crate::observability::monitoring::scrape::{MetricMetadata, TargetStatus};
use crate::observability::monitoring::storage::{Labels, Selected, Visibility};
use crate::stdx::budget::Tenant;
use crate::stdx::clock::SharedClock;

type Result<T> = std::result::Result<T, QueryError>;

/// The URL of the data source. The API is below `/api/v1`.
const PREFIX: &str = "/clusterd/v1/prometheus";
/// The release of Prometheus whose API this is. Clients choose their requests by it.
const API_VERSION: &str = "3.0.0";
/// Parameters of queries that Prometheus has, and that are refused here.
const UNSUPPORTED_PARAMETERS: [&str; 2] = ["lookback_delta", "stats"];
/// A longer request is not read. The leader applies the exact limit.
const SILENCE_REQUEST_BYTES_MAX: usize = 8 * alerting::SILENCE_BYTES_MAX;

/// The Prometheus HTTP API of a master.
pub(crate) struct PrometheusApi {
    pub querier: ClusterQuerier,
    pub clock: SharedClock,
}

#[async_trait]
impl HttpService for PrometheusApi {
    fn prefix(&self) -> &'static str {
        PREFIX
    }

    fn unknown_path(&self, path: &str) -> std::result::Result<Response<NodeBody>, Status> {
        Ok(response::failure(&not_served(path)))
    }

    async fn handle(
        &self,
        request: ServiceRequest,
    ) -> std::result::Result<Response<NodeBody>, Status> {
        Ok(match self.route(request).await {
            Ok(success) => success.into_response(),
            Err(error) => response::failure(&error),
        })
    }
}

/// An authorized request.
struct ApiRequest {
    querier: ClusterQuerier,
    parameters: Parameters,
    scope: Scope,
}

impl PrometheusApi {
    async fn route(&self, request: ServiceRequest) -> Result<Success> {
        if ![Method::GET, Method::POST].contains(&request.method) {
            let text = format!("the method {} is not allowed: use GET or POST", request.method);
            return Err(Status::failure(405, "MethodNotAllowed", text).into());
        }

        let scope = scope_of(&request)?;
        let ServiceRequest { method, path, parameters, caller, .. } = request;
        let request = ApiRequest { querier: self.querier.clone(), parameters, scope };

        let relative = path.strip_prefix("/api/v1/").unwrap_or("").trim_end_matches('/');
        let segments: Vec<&str> = relative.split('/').collect();
        match segments.as_slice() {
            ["query"] => {
                let now = self.clock.now().as_millisecond();
                request.query(parameters::instant(&request.parameters, now)?).await
            }
            ["query_range"] => request.query(parameters::range(&request.parameters)?).await,
            ["series"] if request.parameters.get("match[]").is_empty() => {
                Err(QueryError::Invalid("no match[] parameter provided".to_owned()))
            }
            ["series"] => request.list::<Labels>(protocol::SERIES, "").await,
            ["labels"] => request.list::<String>(protocol::LABEL_NAMES, "").await,
            ["label", name, "values"] => {
                request.list::<String>(protocol::LABEL_VALUES, &parameters::label_name(name)).await
            }
            ["metadata"] => request.metadata().await,
            ["targets"] => request.targets().await,
            ["rules"] => request.rule_status(protocol::RULES).await,
            ["alerts"] => request.rule_status(protocol::ALERTS).await,
            ["alerts", "test"] if method == Method::POST => {
                authorize_secrets(&caller, "create", "testing")?;
                request.rule_status(protocol::TEST_RECEIVERS).await
            }
            ["alerts", "receivers"] => {
                authorize_secrets(&caller, "list", "listing")?;
                request.rule_status(protocol::RECEIVERS).await
            }
            ["alerts", "prepare-silence"] => request.prepare_silence().await,
            ["alertmanagers"] if request.scope.visibility.is_all() => {
                request.rule_status(protocol::ALERTMANAGERS).await
            }
            ["alertmanagers"] => {
                Ok(Success::raw_data(br#"{"activeAlertmanagers":[],"droppedAlertmanagers":[]}"#))
            }
            // Exemplars are not stored.
            ["query_exemplars"] => Ok(Success::raw_data(b"[]")),
            ["status", "buildinfo"] => {
                let revision = concat!("clusterd ", env!("CARGO_PKG_VERSION"));
                Ok(Success::data(&json!({"version": API_VERSION, "revision": revision}), &[]))
            }
            _ => Err(not_served(&path)),
        }
    }
}

fn not_served(path: &str) -> QueryError {
    let text = format!("{PREFIX}{path} is not served; the API is below {PREFIX}/api/v1/");
    Status::failure(404, "NotFound", text).into()
}

/// Checks that the caller may use `verb` on the receivers' Secrets. Nobody else may send to the receivers, or
/// read their answers.
fn authorize_secrets(caller: &Caller, verb: &'static str, action: &str) -> Result<()> {
    let permission = Permission { verb, group: "", resource: "secrets", subresource: "" };
    if caller.namespaces(permission).contains(alerting::NAMESPACE) {
        return Ok(());
    }

    let text = format!(
        "forbidden: {action} the receivers needs the right to {verb} Secrets in kube-system"
    );
    Err(Status::failure(403, "Forbidden", text).into())
}

fn scope_of(request: &ServiceRequest) -> Result<Scope> {
    let user = &request.caller.user;
    let allowed = request.caller.namespaces(Permission::LIST_PODS);

    Ok(Scope {
        tenant: Tenant::caller(&user.name, &user.groups),
        is_confined: !allowed.is_all(),
        visibility: visible_namespaces(request, allowed)?,
        timeout: parameters::timeout(&request.parameters)?,
        ..Scope::cluster()
    })
}

/// Returns the namespaces whose series the caller may see, narrowed by the `namespace` parameter.
fn visible_namespaces(request: &ServiceRequest, allowed: Visibility) -> Result<Visibility> {
    match request.parameters.get("namespace") {
        "" if allowed.is_empty() => {
            Err(Permission::LIST_PODS.forbidden(&request.caller.user).into())
        }
        "" => Ok(allowed),
        name if allowed.contains(name) => Ok(Visibility::Only([name.to_owned()].into())),
        name => {
            let user = &request.caller.user.name;
            let text = format!(
                "forbidden: User {user:?} cannot list resource \"pods\" in the namespace {name:?}"
            );
            Err(Status::failure(403, "Forbidden", text).into())
        }
    }
}

impl ApiRequest {
    async fn query(&self, steps: Steps) -> Result<Success> {
        let is_set = |name: &&str| !self.parameters.get(name).is_empty();
        if let Some(name) = UNSUPPORTED_PARAMETERS.into_iter().find(is_set) {
            return Err(QueryError::invalid_parameter(name, "it is not supported"));
        }
        let limit = parameters::limit(&self.parameters)?;

        let running = self.querier.begin(&self.scope).await?;
        let query = running.parse(self.parameters.get("query").to_owned()).await?;
        let render = move |output| Success::query_result(output, steps.start, limit);
        self.querier.evaluate(&running, query, steps, render).await
    }

    async fn list<T>(&self, path: &'static str, label: &str) -> Result<Success>
    where
        T: Ord + Serialize + DeserializeOwned + Send + 'static,
    {
        let limit = parameters::limit(&self.parameters)?;
        let given = self.parameters.clone();
        let visibility = self.scope.visibility.clone();

        let running = self.querier.begin(&self.scope).await?;
        let selections =
            running.compute(move || parameters::selections(&given, &visibility)).await?;
        let selected = self.querier.list::<T>(&running, path, selections, label).await?;
        running.compute(move || Ok(Success::list(selected, limit))).await
    }

    fn status_request(&self) -> StatusRequest {
        let parameters = self.parameters.pairs().to_vec();
        StatusRequest {
            visibility: self.scope.visibility.clone(),
            parameters,
            tenant: tenant_id(&self.scope.tenant),
        }
    }

    async fn metadata(&self) -> Result<Success> {
        let metrics_max = parameters::metadata_limit(&self.parameters, "limit")?;
        let entries_max = match parameters::metadata_limit(&self.parameters, "limit_per_metric")? {
            0 => usize::MAX,
            limit => limit,
        };

        let running = self.querier.begin(&self.scope).await?;
        let request = self.status_request();
        let Selected { items, warnings } =
            self.querier.scraper_status(&running, protocol::METADATA, &request).await?;

        let render =
            move || Ok(Success::data(&by_metric(items, metrics_max, entries_max), &warnings));
        running.compute(render).await
    }

    async fn targets(&self) -> Result<Success> {
        let is_active_wanted = match self.parameters.get("state").to_lowercase().as_str() {
            "" | "any" | "active" => true,
            "dropped" => false,
            _ => return Err(QueryError::invalid_parameter("state", "use active, dropped or any")),
        };
        let pool = self.parameters.get("scrapePool").to_owned();

        let running = self.querier.begin(&self.scope).await?;
        let request = self.status_request();
        let found =
            self.querier.scraper_status::<TargetStatus>(&running, protocol::TARGETS, &request);
        let Selected { mut items, warnings } = found.await?;

        let render = move || {
            items.retain(|it| is_active_wanted && (pool.is_empty() || it.scrape_pool == pool));
            items.sort_by(|a, b| (&a.scrape_pool, &a.labels).cmp(&(&b.scrape_pool, &b.labels)));
            let data = BTreeMap::from([("activeTargets", items), ("droppedTargets", Vec::new())]);
            Ok(Success::data(&data, &warnings))
        };
        running.compute(render).await
    }

    /// Has the leader review a silence, and returns the object for the caller to create.
    async fn prepare_silence(&self) -> Result<Success> {
        if self.parameters.get("silence").len() > SILENCE_REQUEST_BYTES_MAX {
            return Err(QueryError::invalid_parameter("silence", "it is too long"));
        }

        let request = self.status_request();
        let answer = self.querier.rule_status(protocol::REVIEW_SILENCE, &request).await?;
        match serde_json::from_slice(&answer).map_err(Status::internal)? {
            SilenceReview::Accepted(prepared) => Ok(Success::data(&prepared, &[])),
            SilenceReview::Refused(reason) => Err(QueryError::Invalid(reason)),
        }
    }

    async fn rule_status(&self, path: &'static str) -> Result<Success> {
        let request = self.status_request();
        Ok(Success::raw_data(&self.querier.rule_status(path, &request).await?))
    }
}

/// Groups the distinct metadata entries by metric name.
fn by_metric(
    entries: Vec<MetricMetadata>,
    metrics_max: usize,
    entries_max: usize,
) -> BTreeMap<String, Vec<Value>> {
    let mut metrics: BTreeMap<String, Vec<Value>> = BTreeMap::new();
    for MetricMetadata { metric, kind, help, unit } in BTreeSet::from_iter(entries) {
        if metrics.len() >= metrics_max && !metrics.contains_key(&metric) {
            break;
        }
        let entries = metrics.entry(metric).or_default();
        if entries.len() < entries_max {
            entries.push(json!({"type": kind, "help": help, "unit": unit}));
        }
    }
    metrics
}
