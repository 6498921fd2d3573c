//! The server's non-resource paths: version, health checks, `/metrics`, `/statusz`, `/flagz` and static
//! documents.

use std::sync::Arc;

use bytes::Bytes;
use http::{Response, StatusCode};
use http_body_util::{BodyExt, Empty, Full};
use serde_json::json;
use tower::ServiceExt;
use warp::Filter;
use warp::filters::BoxedFilter;

use super::body::Reply;
use super::query::Query;
use super::state::{Api, Document, service_routes};
use super::{server_metrics, zpages};
use crate::object::Value;

use crate::object::version::{MINOR, git_version};
use crate::stdx::build_info::Commit;

/// Serves a version, health, metrics or static document path. Returns 404 for an unknown path.
pub async fn handle(api: &Arc<Api>, mut parts: http::request::Parts) -> Reply {
    // HEAD has the headers of a GET. The listener removes the body.
    if parts.method == http::Method::HEAD {
        parts.method = http::Method::GET;
    }

    let path = parts.uri.path().trim_end_matches('/');
    if let Some(found) = api.documents.get(path).filter(|_| parts.method == http::Method::GET) {
        return static_document_response(found)
            .map(|body| body.map_err(|never| match never {}).boxed_unsync());
    }
    if parts.method == http::Method::GET
        && let Some(table) = api.flow_control.dump(path, parts.uri.query().unwrap_or(""))
    {
        return text_response(StatusCode::OK, table).map(super::body::full);
    }
    if parts.method == http::Method::GET
        && let Some(reply) = zpages::serve(api, path, &parts.headers)
    {
        return reply;
    }

    let request = http::Request::from_parts(parts, Empty::<Bytes>::new());
    let service = warp::service(routes(api.clone()));
    match service.oneshot(request).await {
        Ok(reply) => reply.map(|body| body.map_err(std::io::Error::other).boxed_unsync()),
        Err(never) => match never {},
    }
}

/// Serves a static document, which clients may cache for an hour.
fn static_document_response(found: &Document) -> Response<Full<Bytes>> {
    let mut reply = Response::new(Full::new(found.bytes.clone()));
    let headers = reply.headers_mut();
    let kind = http::HeaderValue::from_static(found.content_type);
    headers.insert(http::header::CONTENT_TYPE, kind);
    let cache_control = http::HeaderValue::from_static("public, max-age=3600");
    headers.insert(http::header::CACHE_CONTROL, cache_control);
    reply
}

type Text = Response<Bytes>;

fn routes(api: Arc<Api>) -> BoxedFilter<(Text,)> {
    let state = warp::any().map(move || api.clone());
    let query = warp::query::raw().or(warp::any().map(String::new)).unify();

    let version = warp::path!("version").and(warp::get()).map(|| json_response(&version()));
    let health = warp::path::param::<String>()
        .and(warp::path::tail())
        .and(warp::get())
        .and(query)
        .and(state.clone())
        .and_then(serve_health_checks);
    let metrics =
        warp::path!("metrics").and(warp::get()).and(query).and(state.clone()).map(serve_metrics);
    let slis = warp::path!("metrics" / "slis").and(warp::get()).and(state.clone()).map(serve_slis);

    let metrics = metrics.or(slis).unify();
    let index = |api: Arc<Api>| json_response(&list_root_paths(&api));
    let paths = warp::path::end().and(warp::get()).and(state).map(index);
    let not_found =
        warp::any().map(|| text_response(StatusCode::NOT_FOUND, "404 page not found\n".to_owned()));

    version.or(metrics).unify().or(paths).unify().or(health).unify().or(not_found).unify().boxed()
}

fn text_response(code: StatusCode, text: String) -> Text {
    let mut reply = Response::new(Bytes::from(text));
    *reply.status_mut() = code;
    let kind = http::HeaderValue::from_static("text/plain; charset=utf-8");
    reply.headers_mut().insert(http::header::CONTENT_TYPE, kind);
    let sniff = http::HeaderValue::from_static("nosniff");
    reply.headers_mut().insert(http::header::X_CONTENT_TYPE_OPTIONS, sniff);
    reply
}

fn json_response(value: &Value) -> Text {
    let mut bytes = serde_json::to_vec_pretty(value).unwrap_or_default();
    bytes.push(b'\n');
    let mut reply = Response::new(Bytes::from(bytes));
    let kind = http::HeaderValue::from_static("application/json");
    reply.headers_mut().insert(http::header::CONTENT_TYPE, kind);
    reply
}

/// Returns the body of `/version`.
pub fn version() -> Value {
    let platform = match std::env::consts::ARCH {
        "x86_64" => "linux/amd64",
        "aarch64" => "linux/arm64",
        other => other,
    };
    let commit = Commit::current();
    let tree_state = if commit.is_dirty { "dirty" } else { "clean" };
    let previous_minor = MINOR.parse::<u32>().map_or(0, |minor| minor - 1);

    json!({
        "major": "1", "minor": MINOR,
        "emulationMajor": "1", "emulationMinor": MINOR,
        "minCompatibilityMajor": "1", "minCompatibilityMinor": previous_minor.to_string(),
        "gitVersion": git_version(),
        "gitCommit": commit.id,
        "gitTreeState": tree_state, "buildDate": "1970-01-01T00:00:00Z",
        "goVersion": "none", "compiler": "rustc", "platform": platform,
    })
}

fn list_root_paths(api: &Api) -> Value {
    let mut paths = vec!["/api".to_owned(), "/apis".to_owned()];
    for version in api.registry.load().versions() {
        paths.push(match version.group.as_str() {
            "" => format!("/api/{}", version.version),
            group => format!("/apis/{group}/{}", version.version),
        });
    }

    let rest = [
        "/flagz",
        "/healthz",
        "/livez",
        "/metrics",
        "/metrics/slis",
        "/openapi/v2",
        "/openapi/v3",
        "/readyz",
        "/statusz",
        "/version",
    ];
    paths.extend(rest.map(str::to_owned));
    paths.extend(api.documents.keys().cloned());
    for mounted in api.services.get().into_iter().flat_map(|services| &services.mounted) {
        paths.extend(service_routes::of(mounted.service.prefix()));
    }
    paths.sort();

    json!({ "paths": paths })
}

fn serve_metrics(query: String, api: Arc<Api>) -> Text {
    let query = Query::parse(&query);
    let Some(out) = server_metrics::render(&api, query.get("job")) else {
        let text = format!("a master has no metrics of the job {:?}\n", query.get("job"));
        return text_response(StatusCode::NOT_FOUND, text);
    };
    metrics_response(out)
}

fn serve_slis(api: Arc<Api>) -> Text {
    metrics_response(api.health_metrics.render())
}

fn metrics_response(text: String) -> Text {
    let mut reply = text_response(StatusCode::OK, text);
    let kind = http::HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8");
    reply.headers_mut().insert(http::header::CONTENT_TYPE, kind);
    reply
}

/// The result of one health check.
struct CheckOutcome {
    name: &'static str,
    /// The reason, if the check failed.
    failure: Option<String>,
}

impl CheckOutcome {
    fn failed_if(name: &'static str, has_failed: bool, reason: &str) -> Self {
        Self { name, failure: has_failed.then(|| reason.to_owned()) }
    }
}

/// Runs the checks that belong to `route`.
async fn run_health_checks(api: &Api, route: &str) -> Vec<CheckOutcome> {
    let is_liveness = route == "livez";
    let mut outcomes = vec![CheckOutcome { name: "ping", failure: None }];
    for check in &api.checks {
        if !is_liveness || check.for_liveness() {
            outcomes.push(CheckOutcome { name: check.name(), failure: check.check().await.err() });
        }
    }

    if !is_liveness {
        let is_starting = api.is_holding_requests();
        outcomes.push(CheckOutcome::failed_if("startup", is_starting, "the master is starting"));
    }
    if route == "readyz" {
        let is_draining = api.is_draining();
        outcomes.push(CheckOutcome::failed_if("shutdown", is_draining, "process is shutting down"));
    }
    outcomes
}

/// Serves `/healthz`, `/livez` and `/readyz`, and their subpaths for single checks.
async fn serve_health_checks(
    route: String,
    tail: warp::path::Tail,
    query: String,
    api: Arc<Api>,
) -> Result<Text, warp::Rejection> {
    if !matches!(route.as_str(), "livez" | "healthz" | "readyz") {
        return Err(warp::reject::not_found());
    }

    let query = Query::parse(&query);
    let excluded: Vec<&str> = query.all("exclude").collect();
    let mut outcomes = run_health_checks(&api, &route).await;

    let one = tail.as_str();
    outcomes
        .retain(|it| if one.is_empty() { !excluded.contains(&it.name) } else { it.name == one });

    log_failed_health_checks(&api, &route, &outcomes);
    for outcome in &outcomes {
        api.health_metrics.record(&route, outcome.name, outcome.failure.is_none());
    }

    if one.is_empty() {
        return Ok(health_check_response(&route, &outcomes, query.has("verbose")));
    }
    let outcome = outcomes.first().ok_or_else(warp::reject::not_found)?;
    if outcome.failure.is_some() {
        let message = "internal server error: reason withheld\n".to_owned();
        return Ok(text_response(StatusCode::INTERNAL_SERVER_ERROR, message));
    }
    Ok(text_response(StatusCode::OK, "ok".to_owned()))
}

/// Logs why health checks failed. The response omits the reasons, because anonymous users can read it.
fn log_failed_health_checks(api: &Api, route: &str, outcomes: &[CheckOutcome]) {
    for outcome in outcomes {
        let Some(reason) = &outcome.failure else { continue };
        let check = outcome.name;

        // Probes are expected to fail during startup and shutdown.
        let is_expected = check == "startup" || api.is_holding_requests() || api.is_draining();
        if is_expected || !api.health_metrics.take_warning(route, check, std::time::Instant::now())
        {
            tracing::debug!(route, check, reason, "health check failed");
        } else {
            tracing::warn!(route, check, reason, "health check failed");
        }
    }
}

fn health_check_response(route: &str, outcomes: &[CheckOutcome], verbose: bool) -> Text {
    let mut all = String::new();
    let mut healthy = true;
    for CheckOutcome { name, failure } in outcomes {
        match failure {
            None => all.push_str(&format!("[+]{name} ok\n")),
            Some(_) => {
                healthy = false;
                all.push_str(&format!("[-]{name} failed: reason withheld\n"));
            }
        }
    }

    if !healthy {
        all.push_str(&format!("{route} check failed\n"));
        return text_response(StatusCode::INTERNAL_SERVER_ERROR, all);
    }

    if !verbose {
        return text_response(StatusCode::OK, "ok".to_owned());
    }
    all.push_str(&format!("{route} check passed\n"));
    text_response(StatusCode::OK, all)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failing_check_is_named_and_its_reason_is_not() {
        let lines = [
            CheckOutcome { name: "ping", failure: None },
            CheckOutcome::failed_if("store", true, "secret path"),
        ];
        let reply = health_check_response("readyz", &lines, false);
        assert_eq!(reply.status(), StatusCode::INTERNAL_SERVER_ERROR);
        let body = String::from_utf8(reply.into_body().to_vec()).unwrap();
        assert_eq!(body, "[+]ping ok\n[-]store failed: reason withheld\nreadyz check failed\n");
        assert_eq!(health_check_response("livez", &lines[..1], false).into_body(), "ok");
    }
}
