//! `Client` over HTTPS, plus the raw requests that `ctl` needs for Tables and upgrades.
//!
//! Connection pooling, server selection and failover are in `client::connections`, and what only a node's
//! client does is in `node`.

mod node;

use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use bytes::{Buf, Bytes, BytesMut};
use futures::StreamExt;
use futures::stream::BoxStream;
use http::{HeaderMap, HeaderValue, Method, Request, Response, header};
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use tokio_rustls::TlsConnector;

use super::connections::{Connections, Credentials, StreamSlot};
use super::credentials::{
    CredentialRefresher, CredentialSource, bearer_header, tls_config_with_roots,
};
use super::error::{empty_name_error, transport_error};
use super::kubeconfig::Access;
use super::node_feed::reader::Replicas;
use super::request_metrics::{OVER_HTTPS, method_label};
use super::servers::{Server, Servers};
use super::{
    Client, DeleteOptions, List, ListOptions, PatchKind, Propagation, Target, Watch, WatchEvent,
    WriteOptions,
};
use crate::object::status::{Result, Status};
use crate::object::well_known::annotation;
use crate::object::{Value, meta};
use crate::stdx::net::tls::TrustedCertificates;
use crate::stdx::tasks::Tasks;

/// Maximum size of a buffered response body.
const RESPONSE_BYTES_MAX: usize = 512 * 1024 * 1024;
/// Maximum size of a watch event. A larger event causes a watch error.
const EVENT_BYTES_MAX: usize = 8 * 1024 * 1024;

/// An HTTPS client for the API servers of a cluster. Clones share the connection pool.
#[derive(Clone)]
pub struct Http {
    inner: Arc<Connections>,
    on_warning: Option<fn(&str)>,
    refresher: Option<Arc<CredentialRefresher>>,
    /// Set in the client of an agent.
    feeds: Option<Replicas>,
    /// Precedes the path of every request.
    path_prefix: Option<Arc<str>>,
    /// The limit for a whole response that is not a stream.
    pub(crate) timeout: Option<Duration>,
}

impl Http {
    /// Creates a client. It connects on the first request.
    pub fn new(access: &Access, user_agent: &str, tasks: Tasks) -> anyhow::Result<Self> {
        Self::with_roots(access, trusted_roots(access)?, user_agent, tasks, None)
    }

    /// Creates the API client of a CLI command, which refreshes its credentials from `source`. As in
    /// kubectl, it trusts the system's CAs if the kubeconfig names none.
    pub(crate) fn for_command(
        access: &Access,
        source: Option<CredentialSource>,
        user_agent: &str,
        on_warning: Option<fn(&str)>,
    ) -> anyhow::Result<Self> {
        let mut roots = trusted_roots(access)?;
        if access.authority.is_empty() {
            roots = TrustedCertificates::of_system();
        } else if roots.is_empty() {
            anyhow::bail!("the kubeconfig's certificate-authority is not in PEM format");
        }

        let http = Self::with_roots(access, roots.clone(), user_agent, Tasks::new(), on_warning)?;
        let refresher = source.map(|source| Arc::new(CredentialRefresher::new(source, roots)));
        Ok(Self { refresher, ..http })
    }

    /// Creates the client of a federation member. Its requests and watches share one HTTP/2 connection,
    /// which is closed when `tasks` stop.
    pub(crate) fn for_member(
        access: &Access,
        user_agent: &str,
        tasks: &Tasks,
    ) -> anyhow::Result<Self> {
        let http = Self::new(access, user_agent, tasks.clone())?;
        http.inner.offer_http2();

        let servers = http.servers().all();
        let stop = tasks.stop_token();
        tasks.spawn_once("member connection", async move {
            stop.cancelled().await;
            servers.iter().for_each(|server| server.disconnect());
        });
        Ok(http)
    }

    fn with_roots(
        access: &Access,
        roots: TrustedCertificates,
        user_agent: &str,
        tasks: Tasks,
        on_warning: Option<fn(&str)>,
    ) -> anyhow::Result<Self> {
        let mut servers = vec![Server::parse(&access.server, access.tls_server_name.as_deref())?];
        for url in &access.others {
            servers.push(Server::parse(url, None)?);
        }

        let mut headers = HeaderMap::new();
        headers.insert(header::USER_AGENT, HeaderValue::from_str(user_agent)?);
        for (name, value) in &access.impersonate {
            headers.append(name.parse::<header::HeaderName>()?, HeaderValue::from_str(value)?);
        }

        let tls = tls_config_with_roots(roots, access.identity.as_ref())?;
        let tls = TlsConnector::from(Arc::new(tls));
        let authorization = access.token.as_deref().map(bearer_header).transpose()?;
        let credentials = Credentials { tls, authorization };
        let inner = Connections::new(Servers::new(servers), headers, credentials, tasks);

        Ok(Self {
            inner: Arc::new(inner),
            on_warning,
            refresher: None,
            feeds: None,
            path_prefix: None,
            timeout: None,
        })
    }

    /// Returns a client of the API that the same servers serve below `prefix`.
    pub(crate) fn below(&self, prefix: &str) -> Self {
        Self { path_prefix: Some(prefix.into()), ..self.clone() }
    }

    /// Returns the list of API servers, which callers update when the masters change.
    pub fn servers(&self) -> &Servers {
        &self.inner.servers
    }

    /// Uses the certificates of `access` for new connections. In-flight requests are not affected.
    pub(crate) fn set_credentials(&self, access: &Access) -> anyhow::Result<()> {
        let tls = tls_config_with_roots(trusted_roots(access)?, access.identity.as_ref())?;
        self.inner.set_credentials(Credentials {
            tls: TlsConnector::from(Arc::new(tls)),
            authorization: self.inner.credentials().authorization.clone(),
        });
        Ok(())
    }

    /// Sends a request and returns the response without reading its body. The URI is a path and query.
    pub async fn send(&self, mut request: Request<Full<Bytes>>) -> Result<Response<Incoming>> {
        if let Some(prefix) = &self.path_prefix {
            let uri = format!("{prefix}{}", request.uri());
            *request.uri_mut() = uri.parse().map_err(Status::internal)?;
        }

        let method = method_label(request.method().as_str());
        let started = Instant::now();
        let response = match &self.refresher {
            // Box the rarely used credential refresh, to keep every request's future small.
            Some(refresher) => Box::pin(self.send_with_refresh(refresher, request)).await?,
            None if self.feeds.is_some() => Box::pin(self.send_until_admitted(request)).await?,
            None => self.inner.send(request).await?,
        };
        OVER_HTTPS.record(method, response.status().as_u16(), started.elapsed());

        if let Some(on_warning) = self.on_warning {
            parse_warning_headers(response.headers()).for_each(|text| on_warning(&text));
        }
        Ok(response)
    }

    /// Sends a request, refreshing expired credentials first. After a 401, which means that the request
    /// was not executed, retries once if a refresh yields different credentials.
    async fn send_with_refresh(
        &self,
        refresher: &CredentialRefresher,
        request: Request<Full<Bytes>>,
    ) -> Result<Response<Incoming>> {
        let used = refresher.refresh(&self.inner, None).await.map_err(credentials_error)?;

        let response = self.inner.send(request.clone()).await?;
        if response.status() != http::StatusCode::UNAUTHORIZED {
            return Ok(response);
        }

        let fresh = refresher.refresh(&self.inner, Some(&used)).await.map_err(credentials_error)?;
        if fresh.is_same_as(&used) { Ok(response) } else { self.inner.send(request).await }
    }

    /// Sends a request and returns the response body. A non-2xx response becomes an error.
    pub async fn call(&self, request: Request<Full<Bytes>>) -> Result<Bytes> {
        let Some(limit) = self.timeout else { return self.read_response(request).await };

        let response = Box::pin(tokio::time::timeout(limit, self.read_response(request))).await;
        response.map_err(|_| transport_error(format!("no response within {limit:?}")))?
    }

    async fn read_response(&self, request: Request<Full<Bytes>>) -> Result<Bytes> {
        let response = self.send(request).await?;
        let code = response.status();

        let body = Limited::new(response.into_body(), RESPONSE_BYTES_MAX);
        let bytes = body.collect().await.map_err(transport_error)?.to_bytes();
        if code.is_success() { Ok(bytes) } else { Err(status_from_response(code.as_u16(), &bytes)) }
    }

    async fn request_json(
        &self,
        method: Method,
        path: &str,
        body: Option<(&str, &Value)>,
    ) -> Result<Value> {
        let mut request =
            Request::builder().method(method).uri(path).header(header::ACCEPT, "application/json");
        let bytes = match body {
            Some((content_type, value)) => {
                request = request.header(header::CONTENT_TYPE, content_type);
                Bytes::from(serde_json::to_vec(value).map_err(Status::internal)?)
            }
            None => Bytes::new(),
        };

        let request = request.body(Full::new(bytes)).map_err(Status::internal)?;
        let bytes = self.call(request).await?;
        serde_json::from_slice(&bytes).map_err(Status::internal)
    }
}

fn credentials_error(error: anyhow::Error) -> Status {
    transport_error(format!("getting credentials: {error:#}"))
}

fn trusted_roots(access: &Access) -> anyhow::Result<TrustedCertificates> {
    let listed = CertificateDer::pem_slice_iter(&access.authority);
    let listed = listed.collect::<std::result::Result<Vec<_>, _>>()?;
    let roots = TrustedCertificates::new(listed.as_slice());
    anyhow::ensure!(roots.len() == listed.len(), "invalid CA certificate");
    Ok(roots)
}

/// Extracts the text of each `Warning: 299 - "text"` header.
fn parse_warning_headers(headers: &HeaderMap) -> impl Iterator<Item = String> {
    let all = headers.get_all(header::WARNING).iter().filter_map(|value| value.to_str().ok());
    let quoted = all.filter_map(|value| value.strip_prefix("299 ")?.split_once('"'));
    quoted.map(|(_, text)| {
        let text = text.trim_end();
        let text = text.strip_suffix('"').unwrap_or(text);
        text.replace("\\\"", "\"").replace("\\\\", "\\")
    })
}

/// Parses the Status in an error response, or builds one from the HTTP code and body.
pub(crate) fn status_from_response(code: u16, body: &[u8]) -> Status {
    match serde_json::from_slice::<Status>(body) {
        Ok(status) if status.code != 0 => status,
        _ if code == 404 => Status::no_such_path(),
        _ => Status::failure(code, "", String::from_utf8_lossy(body).trim().to_owned()),
    }
}

/// Returns the URL path of an object or subresource. An empty name is an error: the path would address
/// the collection, and a DELETE would remove all of its objects.
pub(crate) fn object_path(target: &Target) -> Result<String> {
    match target.name.is_empty() {
        true => Err(empty_name_error()),
        false => Ok(request_path(target)),
    }
}

fn request_path(target: &Target) -> String {
    let gvr = &target.gvr;
    let mut path = if gvr.group.is_empty() {
        format!("/api/{}", gvr.version)
    } else {
        format!("/apis/{}/{}", gvr.group, gvr.version)
    };
    if let Some(namespace) = &target.namespace {
        path.push_str("/namespaces/");
        path.push_str(&escape(namespace));
    }
    for part in [&gvr.resource, &target.name, &target.subresource] {
        if !part.is_empty() {
            path.push('/');
            path.push_str(&escape(part));
        }
    }
    path
}

/// Percent-encodes a path segment or query value.
pub fn escape(text: &str) -> String {
    crate::stdx::encoding::percent::encode_segment(text)
}

/// Appends the non-empty `parameters` to `path` as a query string.
pub(crate) fn with_query(path: String, parameters: &[(&str, &str)]) -> String {
    let non_empty = parameters.iter().filter(|(_, value)| !value.is_empty());
    let pairs: Vec<String> =
        non_empty.map(|(name, value)| format!("{name}={}", escape(value))).collect();
    if pairs.is_empty() { path } else { format!("{path}?{}", pairs.join("&")) }
}

/// Returns the path and query of a list request or, if `watch` is set, a watch request.
pub(crate) fn list_path(target: &Target, options: &ListOptions, watch: bool) -> String {
    let number = |value: u64| if value == 0 { String::new() } else { value.to_string() };
    let flag = |value: bool| if value { "true" } else { "" };
    let parameters = [
        ("labelSelector", options.label_selector.as_str()),
        ("fieldSelector", &options.field_selector),
        ("resourceVersion", &options.resource_version),
        ("resourceVersionMatch", &options.resource_version_match),
        ("limit", &number(options.limit)),
        ("continue", &options.continue_token),
        ("timeoutSeconds", &number(options.timeout_seconds)),
        ("watch", flag(watch)),
        ("allowWatchBookmarks", flag(watch && options.allow_bookmarks)),
        ("sendInitialEvents", flag(watch && options.send_initial_events)),
    ];
    with_query(request_path(target), &parameters)
}

pub(crate) fn path_with_write_options(path: String, options: &WriteOptions) -> String {
    let parameters = [
        ("dryRun", if options.dry_run { "All" } else { "" }),
        ("fieldManager", options.field_manager.as_str()),
        ("force", if options.force { "true" } else { "" }),
        ("fieldValidation", &options.field_validation),
    ];
    with_query(path, &parameters)
}

/// Returns the `DeleteOptions` body of a delete request.
pub(crate) fn delete_body(options: &DeleteOptions) -> Value {
    let mut body = serde_json::json!({"apiVersion": "v1", "kind": "DeleteOptions"});
    if let Some(seconds) = options.grace_period_seconds {
        body["gracePeriodSeconds"] = seconds.into();
    }
    if let Some(propagation) = options.propagation {
        let name = match propagation {
            Propagation::Background => "Background",
            Propagation::Foreground => "Foreground",
            Propagation::Orphan => "Orphan",
        };
        body["propagationPolicy"] = name.into();
    }
    if let Some(uid) = &options.uid {
        meta::set(&mut body, &["preconditions", "uid"], uid.as_str());
    }
    if let Some(version) = &options.resource_version {
        meta::set(&mut body, &["preconditions", "resourceVersion"], version.as_str());
    }
    if options.dry_run {
        body["dryRun"] = serde_json::json!(["All"]);
    }
    body
}

const JSON: &str = "application/json";

#[async_trait]
impl Client for Http {
    async fn get(&self, target: &Target) -> Result<Value> {
        self.request_json(Method::GET, &object_path(target)?, None).await
    }

    async fn get_with_parameters(&self, target: &Target, query: &[(&str, &str)]) -> Result<Value> {
        self.request_json(Method::GET, &with_query(request_path(target), query), None).await
    }

    async fn list(&self, target: &Target, options: &ListOptions) -> Result<List> {
        let list = self.request_json(Method::GET, &list_path(target, options, false), None).await?;
        let revision = meta::resource_version(&list).parse().unwrap_or(0);
        let token = meta::text(&list, &["metadata", "continue"]).to_owned();

        let items = list.get("items").and_then(Value::as_array);
        let items = items.into_iter().flatten().map(serde_json::to_vec);
        let items = items.map(|item| item.map(Bytes::from)).collect::<std::result::Result<_, _>>();

        Ok(List {
            resource_version: revision,
            continue_token: token,
            items: items.map_err(Status::internal)?,
        })
    }

    async fn watch(&self, target: &Target, options: &ListOptions) -> Result<Watch> {
        let request = Request::builder()
            .uri(list_path(target, options, true))
            .header(header::ACCEPT, JSON)
            .body(Full::default())
            .map_err(Status::internal)?;

        match self.feeds.as_ref().zip(node::feed_for_watch(target, options)) {
            Some((feeds, feed)) => self.watch_feed(feeds, feed, target, options, request).await,
            None => Ok(watch_events(self.open_stream(request).await?.1)),
        }
    }

    async fn create(&self, target: &Target, body: Value, options: &WriteOptions) -> Result<Value> {
        // A create POSTs to the collection's path; a subresource create POSTs below the object's path.
        let path = match target.subresource.is_empty() {
            true => request_path(&Target { name: String::new(), ..target.clone() }),
            false => object_path(target)?,
        };

        self.request_json(
            Method::POST,
            &path_with_write_options(path, options),
            Some((JSON, &body)),
        )
        .await
    }

    async fn update(&self, target: &Target, body: Value, options: &WriteOptions) -> Result<Value> {
        let path = path_with_write_options(object_path(target)?, options);
        self.request_json(Method::PUT, &path, Some((JSON, &body))).await
    }

    async fn patch(
        &self,
        target: &Target,
        kind: PatchKind,
        body: Value,
        options: &WriteOptions,
    ) -> Result<Value> {
        let path = path_with_write_options(object_path(target)?, options);
        self.request_json(Method::PATCH, &path, Some((kind.content_type(), &body))).await
    }

    async fn delete(&self, target: &Target, options: &DeleteOptions) -> Result<Value> {
        let path = object_path(target)?;
        self.request_json(Method::DELETE, &path, Some((JSON, &delete_body(options)))).await
    }

    async fn delete_collection(
        &self,
        target: &Target,
        options: &DeleteOptions,
        list_options: &ListOptions,
    ) -> Result<()> {
        let path = list_path(target, list_options, false);
        self.request_json(Method::DELETE, &path, Some((JSON, &delete_body(options))))
            .await
            .map(drop)
    }
}

impl Http {
    /// Sends a request and streams the lines of its newline-delimited JSON response.
    pub async fn lines(
        &self,
        request: Request<Full<Bytes>>,
    ) -> Result<impl futures::Stream<Item = Result<Bytes>> + Send + 'static> {
        Ok(split_lines(self.open_stream(request).await?.1))
    }

    /// Sends a request and returns the headers and the body of a successful response.
    async fn open_stream(&self, request: Request<Full<Bytes>>) -> Result<(HeaderMap, Chunks)> {
        let (mut head, body) = self.send(request).await?.into_parts();
        if !head.status.is_success() {
            let body = Limited::new(body, RESPONSE_BYTES_MAX);
            let bytes = body.collect().await.map_err(transport_error)?.to_bytes();
            return Err(status_from_response(head.status.as_u16(), &bytes));
        }

        let slot = head.extensions.remove::<StreamSlot>();
        let chunks = body.into_data_stream().map(move |chunk| {
            let _owned_by_body = &slot;
            chunk.map_err(transport_error)
        });
        Ok((head.headers, chunks.boxed()))
    }
}

type Chunks = BoxStream<'static, Result<Bytes>>;

fn split_lines(body: Chunks) -> impl futures::Stream<Item = Result<Bytes>> + Send + 'static {
    futures::stream::unfold((body, BytesMut::new()), |(mut body, mut buffer)| async move {
        loop {
            if let Some(end) = memchr::memchr(b'\n', &buffer) {
                let line = buffer.split_to(end).freeze();
                buffer.advance(1);
                return Some((Ok(line), (body, buffer)));
            }

            if buffer.len() > EVENT_BYTES_MAX {
                let error = Err(Status::too_large("watch event exceeds the size limit"));
                buffer.clear();
                return Some((error, (body, buffer)));
            }

            match body.next().await? {
                Ok(chunk) => buffer.extend_from_slice(&chunk),
                Err(error) => return Some((Err(error), (body, buffer))),
            }
        }
    })
}

fn watch_events(body: Chunks) -> Watch {
    split_lines(body).map(|line| line.and_then(|line| parse_watch_event(&line))).boxed()
}

pub(crate) fn parse_watch_event(line: &[u8]) -> Result<WatchEvent> {
    let mut event: Value = serde_json::from_slice(line).map_err(Status::internal)?;
    let object = event["object"].take();
    let bytes = || serde_json::to_vec(&object).map(Bytes::from).map_err(Status::internal);

    match meta::text(&event, &["type"]) {
        "ADDED" => Ok(WatchEvent::Added(bytes()?)),
        "MODIFIED" => Ok(WatchEvent::Modified(bytes()?)),
        "DELETED" => Ok(WatchEvent::Deleted(bytes()?)),
        "BOOKMARK" => {
            let end = ["metadata", "annotations", annotation::INITIAL_EVENTS_END];
            Ok(WatchEvent::Bookmark {
                resource_version: meta::resource_version(&object).parse().unwrap_or(0),
                initial_events_end: meta::text(&object, &end) == "true",
            })
        }
        _ => Err(serde_json::from_value(object).unwrap_or_else(Status::internal)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::object::Gvr;

    #[test]
    fn builds_kubernetes_api_paths() {
        let pods = Gvr::new("", "v1", "pods");
        assert_eq!(request_path(&Target::all(&pods, "")), "/api/v1/pods");
        let log = Target::object(&pods, "a", "b").sub("log");
        assert_eq!(request_path(&log), "/api/v1/namespaces/a/pods/b/log");
        let options =
            ListOptions { label_selector: "a in (b,c)".into(), limit: 5, ..Default::default() };
        let deployments = Gvr::new("apps", "v1", "deployments");
        assert_eq!(
            list_path(&Target::all(&deployments, "x"), &options, true),
            "/apis/apps/v1/namespaces/x/deployments?labelSelector=a%20in%20%28b%2Cc%29&limit=5\
             &watch=true"
        );
    }

    #[tokio::test]
    async fn object_request_without_a_name_is_rejected() {
        // The requests are rejected before they are sent, so no server is needed.
        let access = Access { server: "https://127.0.0.1:1".to_owned(), ..Access::default() };
        let http = Http::new(&access, "test", Tasks::new()).unwrap();
        let unnamed = Target::object(&Gvr::new("", "v1", "pods"), "default", "");
        let (binding, options) = (unnamed.clone().sub("binding"), WriteOptions::default());
        let responses = [
            http.get(&unnamed).await,
            http.create(&binding, Value::Null, &options).await,
            http.update(&unnamed, Value::Null, &options).await,
            http.patch(&unnamed, PatchKind::Merge, Value::Null, &options).await,
            http.delete(&unnamed, &DeleteOptions::default()).await,
            http.delete(&binding, &DeleteOptions::default()).await,
        ];
        for response in responses {
            assert_eq!(response.unwrap_err(), empty_name_error());
        }
    }

    #[test]
    fn warning_headers_are_unquoted() {
        let mut headers = HeaderMap::new();
        headers.append(header::WARNING, HeaderValue::from_static(r#"299 - "a \"b\" c""#));
        headers.append(header::WARNING, HeaderValue::from_static("199 - \"other\""));
        assert_eq!(parse_warning_headers(&headers).collect::<Vec<_>>(), ["a \"b\" c"]);
    }

    #[test]
    fn an_error_event_becomes_its_status() {
        let line = br#"{"type":"ERROR","object":{"kind":"Status","code":410,"reason":"Expired"}}"#;
        assert!(parse_watch_event(line).unwrap_err().is_expired());
    }
}
