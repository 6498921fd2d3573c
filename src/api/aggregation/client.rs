//! An in-process client that also reaches aggregated APIs, so that garbage collection, namespace
//! deletion and quota treat their objects like any others.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures::StreamExt;
use http::{Method, Request, header};
use http_body_util::BodyExt;
use tokio_util::codec::{FramedRead, LinesCodec};
use tokio_util::io::StreamReader;

use super::{ApiService, computed, proxy};
use crate::api::authorize::authorize;
use crate::api::backend::RESPONSE_BYTES_MAX;
use crate::api::body::{self, Body};
use crate::api::context::Attributes;
use crate::api::local::LocalClient;
use crate::api::object_store;
use crate::api::state::Api;
use crate::client::http::{
    delete_body, list_path, object_path, parse_watch_event, path_with_write_options,
    status_from_response, with_query,
};
use crate::client::{
    Client, DeleteOptions, List, ListOptions, PatchKind, Target, Watch, WriteOptions,
};
use crate::object::status::{Result, Status};
use crate::object::{Value, meta};

/// The timeout of a controller's request to an extension API server.
const TIMEOUT: Duration = Duration::from_secs(15);
/// Watches are restarted at this interval, which also recovers from an extension API server that vanished
/// without closing the connection.
const WATCH_LIFETIME: Duration = Duration::from_secs(10 * 60);
const JSON: &str = "application/json";

/// Sends each request to this server or to the extension API server of its group and version.
pub(crate) struct RoutingClient {
    api: Arc<Api>,
    local: LocalClient,
}

/// A request to an aggregated API.
struct AggregatedRequest<'a> {
    api: &'a Api,
    service: Arc<ApiService>,
    attributes: Attributes,
}

/// A request body and its content type.
type Content = Option<(&'static str, Value)>;

impl RoutingClient {
    /// Creates a routing client that acts as the same user as the given in-process client.
    pub(crate) fn new(api: Arc<Api>, local: LocalClient) -> Self {
        Self { api, local }
    }

    fn aggregated_request(&self, target: &Target, verb: &str) -> Option<AggregatedRequest<'_>> {
        let service =
            super::find_remote_api_service(&self.api, &target.gvr.group, &target.gvr.version)?;
        Some(AggregatedRequest {
            api: &self.api,
            service,
            attributes: self.local.request_attributes(target, verb),
        })
    }
}

impl AggregatedRequest<'_> {
    /// Sends the request and returns the response body if it succeeded.
    async fn send_streaming(&self, method: Method, path: String, content: Content) -> Result<Body> {
        authorize(self.api, &self.attributes).await?;

        let request = Request::builder().method(method).uri(path).header(header::ACCEPT, JSON);
        let request = match content {
            Some((kind, value)) => {
                request.header(header::CONTENT_TYPE, kind).body(body::full(body::to_bytes(&value)))
            }
            None => request.body(body::full("")),
        };
        let request = request.map_err(Status::internal)?;

        let response =
            proxy::send_as_user(self.api, &self.service, &self.attributes.user, request).await?;

        let code = response.status();
        let body = response.into_body();
        if code.is_success() {
            return Ok(body);
        }
        Err(status_from_response(code.as_u16(), &body::read(body, RESPONSE_BYTES_MAX).await?))
    }

    async fn send_for_json(&self, method: Method, path: String, content: Content) -> Result<Value> {
        let exchange = Box::pin(async {
            let body = self.send_streaming(method, path, content).await?;
            object_store::decode(&body::read(body, RESPONSE_BYTES_MAX).await?)
        });
        tokio::time::timeout(TIMEOUT, exchange).await.map_err(|_| self.timeout_error())?
    }

    fn timeout_error(&self) -> Status {
        let name = self.service.name();
        Status::timeout(format!("APIService {name} did not respond within {TIMEOUT:?}"))
    }
}

#[async_trait]
impl Client for RoutingClient {
    async fn get(&self, target: &Target) -> Result<Value> {
        let Some(remote) = self.aggregated_request(target, "get") else {
            return self.local.get(target).await;
        };
        remote.send_for_json(Method::GET, object_path(target)?, None).await
    }

    async fn get_with_parameters(
        &self,
        target: &Target,
        parameters: &[(&str, &str)],
    ) -> Result<Value> {
        let verb = if target.name.is_empty() { "list" } else { "get" };
        let url = with_query(list_path(target, &ListOptions::default(), false), parameters);
        if let Some(remote) = self.aggregated_request(target, verb) {
            return remote.send_for_json(Method::GET, url, None).await;
        }

        let computed = computed::find(&self.api, &target.gvr.group, &target.gvr.version);
        let computed = computed.ok_or_else(Status::no_such_path)?;
        authorize(&self.api, &self.local.request_attributes(target, verb)).await?;
        computed::get(&*computed, &url).await
    }

    async fn list(&self, target: &Target, options: &ListOptions) -> Result<List> {
        let Some(remote) = self.aggregated_request(target, "list") else {
            return self.local.list(target, options).await;
        };

        let mut list =
            remote.send_for_json(Method::GET, list_path(target, options, false), None).await?;

        let mut items = meta::remove(&mut list, &["items"]).unwrap_or_default();
        let kind = meta::text(&list, &["kind"]).strip_suffix("List").unwrap_or("");
        let items = items.as_array_mut().into_iter().flatten().map(|item| {
            // Go API servers omit `kind` and `apiVersion` from list items.
            if item["kind"].is_null() {
                meta::set(item, &["kind"], kind);
                meta::set(item, &["apiVersion"], remote.service.version.to_string());
            }
            body::to_bytes(item).into()
        });

        Ok(List {
            items: items.collect(),
            resource_version: meta::resource_version(&list).parse().unwrap_or(0),
            continue_token: meta::text(&list, &["metadata", "continue"]).to_owned(),
        })
    }

    async fn watch(&self, target: &Target, options: &ListOptions) -> Result<Watch> {
        let Some(remote) = self.aggregated_request(target, "watch") else {
            return self.local.watch(target, options).await;
        };

        if options.send_initial_events {
            // Some extension API servers ignore `sendInitialEvents` and never send the initial-events-end
            // bookmark. The caller falls back to a list.
            return Err(Status::bad_request("sendInitialEvents is not used with aggregated APIs"));
        }

        let opening =
            Box::pin(remote.send_streaming(Method::GET, list_path(target, options, true), None));
        let body =
            tokio::time::timeout(TIMEOUT, opening).await.map_err(|_| remote.timeout_error())??;

        let codec = LinesCodec::new_with_max_length(RESPONSE_BYTES_MAX);
        let lines = FramedRead::new(StreamReader::new(body.into_data_stream()), codec);
        let events = lines.map(|line| match line.map_err(Status::internal)? {
            line if line.starts_with('{') => parse_watch_event(line.as_bytes()),
            _ => Err(Status::internal("a watch event is not a JSON object")),
        });

        // Report the end of the stream as an error, so that the caller backs off if the server closes
        // every watch immediately.
        let end = futures::stream::iter([Err(Status::unavailable("the backend closed the watch"))]);
        Ok(events.chain(end).take_until(tokio::time::sleep(WATCH_LIFETIME)).boxed())
    }

    async fn create(&self, target: &Target, body: Value, options: &WriteOptions) -> Result<Value> {
        let Some(remote) = self.aggregated_request(target, "create") else {
            return self.local.create(target, body, options).await;
        };

        let path = if target.subresource.is_empty() {
            let collection = Target { name: String::new(), ..target.clone() };
            list_path(&collection, &ListOptions::default(), false)
        } else {
            object_path(target)?
        };

        remote
            .send_for_json(Method::POST, path_with_write_options(path, options), Some((JSON, body)))
            .await
    }

    async fn update(&self, target: &Target, body: Value, options: &WriteOptions) -> Result<Value> {
        let Some(remote) = self.aggregated_request(target, "update") else {
            return self.local.update(target, body, options).await;
        };
        let path = path_with_write_options(object_path(target)?, options);
        remote.send_for_json(Method::PUT, path, Some((JSON, body))).await
    }

    async fn patch(
        &self,
        target: &Target,
        kind: PatchKind,
        body: Value,
        options: &WriteOptions,
    ) -> Result<Value> {
        let Some(remote) = self.aggregated_request(target, "patch") else {
            return self.local.patch(target, kind, body, options).await;
        };
        let path = path_with_write_options(object_path(target)?, options);
        remote.send_for_json(Method::PATCH, path, Some((kind.content_type(), body))).await
    }

    async fn delete(&self, target: &Target, options: &DeleteOptions) -> Result<Value> {
        let Some(remote) = self.aggregated_request(target, "delete") else {
            return self.local.delete(target, options).await;
        };
        remote
            .send_for_json(Method::DELETE, object_path(target)?, Some((JSON, delete_body(options))))
            .await
    }

    async fn delete_collection(
        &self,
        target: &Target,
        options: &DeleteOptions,
        which: &ListOptions,
    ) -> Result<()> {
        let Some(remote) = self.aggregated_request(target, "deletecollection") else {
            return self.local.delete_collection(target, options, which).await;
        };

        let path = list_path(target, which, false);
        match remote.send_for_json(Method::DELETE, path, Some((JSON, delete_body(options)))).await {
            // The aggregated resource does not support deletecollection.
            Err(status) if matches!(status.code, 404 | 405) => {}
            other => return other.map(drop),
        }

        for item in self.list(target, which).await?.items {
            let object = object_store::decode(&item)?;
            let one = Target::object(&target.gvr, meta::namespace(&object), meta::name(&object));
            match self.delete(&one, options).await {
                Err(status) if !status.is_not_found() => return Err(status),
                _ => {}
            }
        }
        Ok(())
    }
}
