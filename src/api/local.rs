//! An in-process [`Client`] that calls the handlers without HTTP.
//!
//! Its requests pass authorization and admission as a given user, so a controller has the same
//! permissions inside and outside the process.

use std::net::IpAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Instant;

use async_trait::async_trait;
use futures::StreamExt;
use tracing::{Instrument, Span};

use super::audit::{self, AuditRecord, AuditedRequest};
use super::authorize::authorize_and_audit as authorize;
use super::context::{Attributes, RequestContext, request_span};
use super::handlers::{create, delete, deletecollection, get, list, patch, scale, update, watch};
use super::kind::Subresource;
use super::object_store;
use super::router::Route;
use super::state::{Api, Call};
use super::versions::check_and_prune;
use super::{authn, body, custom, metrics, subresources, virtual_resources};
use crate::api::pacer::{Account, Paced};
use crate::client::http::{delete_body, list_path, path_with_write_options};
use crate::client::request_metrics::{IN_PROCESS, method_label};
use crate::client::{
    Applied, Client, DeleteOptions, List, ListOptions, PatchKind, Target, User, Watch, WriteOptions,
};
use crate::object::Value;
use crate::object::status::{Result, Status};
use crate::stdx::ids;

/// A client in the server's own process.
#[derive(Clone)]
pub struct LocalClient {
    api: Arc<Api>,
    user: Arc<User>,
    agent: String,
    source: Option<IpAddr>,
    term: Option<u64>,
    allows_stale_watches: bool,
    account: Arc<Account>,
}

/// A request that is not authorized yet.
struct PendingLocalRequest {
    attributes: Attributes,
    context: RequestContext,
}

/// The tracing span and the audit record of a request.
struct RequestScope {
    /// The method in the metrics.
    method: &'static str,
    span: Span,
    record: Option<Arc<AuditRecord>>,
    /// The CPU account to charge, if there are network clients to share the server with.
    account: Option<Arc<Account>>,
}

/// The options of a request, from which the audit log gets the query string.
#[derive(Clone, Copy)]
enum RequestQuery<'a> {
    Empty,
    List(&'a ListOptions),
    Write(&'a WriteOptions),
}

impl RequestScope {
    /// Runs a request's handler, and records its status for the metrics and the audit log.
    async fn run<T>(
        &self,
        success_code: u16,
        handler: Pin<&mut (dyn Future<Output = Result<T>> + Send + '_)>,
    ) -> Result<T> {
        let record = self.record.as_ref();
        let started = Instant::now();
        let handler = pin!(async move {
            match &self.account {
                Some(account) => account.run(Paced::FirstPoll, handler).await,
                None => handler.await,
            }
        });
        let result = audit::with_record(record, handler).instrument(self.span.clone()).await;

        let code = result.as_ref().err().map_or(success_code, |status| status.code);
        IN_PROCESS.record(self.method, code, started.elapsed());
        if let Some(record) = record {
            let success = || Status { code: success_code, ..Status::default() };
            record.record_status(result.as_ref().err().cloned().unwrap_or_else(success));
        }
        result
    }

    /// Like [`Self::run`], and records the returned object too.
    async fn run_for_object(
        &self,
        success_code: u16,
        handler: Pin<&mut (dyn Future<Output = Result<Value>> + Send + '_)>,
    ) -> Result<Value> {
        let object = self.run(success_code, handler).await?;
        if let Some(record) = &self.record {
            record.record_response_object(&object);
        }
        Ok(object)
    }
}

impl LocalClient {
    /// Creates a client that acts as `user`. `agent` is its user agent and default field manager.
    pub fn new(api: Arc<Api>, mut user: User, agent: impl Into<String>) -> Self {
        authn::add_group(&mut user, authn::AUTHENTICATED);
        let account = api.flow_control.pacer.new_internal_account();
        Self {
            api,
            user: Arc::new(user),
            agent: agent.into(),
            source: None,
            term: None,
            allows_stale_watches: false,
            account,
        }
    }

    /// Ties the client to a Raft term, for leader-only components. Its writes fail once `term` has ended,
    /// even if they were delayed.
    #[must_use]
    pub(crate) fn in_term(self, term: u64) -> Self {
        Self { term: Some(term), ..self }
    }

    /// Makes the requests on behalf of a network client. The audit log then has that client's address, and
    /// the change history, which leaves out the writes of components, has its writes.
    #[must_use]
    pub(crate) fn on_behalf_of(self, source: Option<IpAddr>) -> Self {
        Self { source, ..self }
    }

    /// Lets watches start from this master's own state, which needs no quorum. They deliver what it has
    /// missed once it catches up.
    #[must_use]
    pub(crate) fn with_stale_watches(self) -> Self {
        Self { allows_stale_watches: true, ..self }
    }

    pub(crate) fn request_attributes(&self, target: &Target, verb: &str) -> Attributes {
        let namespace = target.namespace.clone().unwrap_or_default();
        let own = target.gvr.resource == "namespaces" && target.gvr.group.is_empty();
        Attributes {
            user: self.user.clone(),
            verb: verb.to_owned(),
            gvr: Some(target.gvr.clone()),
            subresource: target.subresource.clone(),
            namespace: if own { target.name.clone() } else { namespace },
            name: target.name.clone(),
            path: String::new(),
            field_selector: String::new(),
            label_selector: String::new(),
        }
    }

    /// Creates an in-process request and the scope that it must run in.
    fn begin_request(
        &self,
        target: &Target,
        verb: &str,
        query: RequestQuery<'_>,
    ) -> (PendingLocalRequest, RequestScope) {
        let attributes = self.request_attributes(target, verb);
        let context = RequestContext {
            id: ids::uid(),
            source: self.source,
            user_agent: self.agent.clone(),
            term: self.term,
        };

        let Attributes { gvr, subresource, namespace, name, .. } = &attributes;
        let span = request_span(&context.id, verb, gvr.as_ref(), subresource, namespace, name, "");
        span.record("user", self.user.name.as_str());

        let record = self.api.audit_log.get().map(|log| {
            let request = AuditedRequest {
                audit_id: context.id.clone(),
                uri: request_uri(target, verb, query),
                route: Route {
                    verb: verb.to_owned(),
                    gvr: gvr.clone(),
                    namespace: namespace.clone(),
                    name: name.clone(),
                    subresource: subresource.clone(),
                    rest: String::new(),
                },
                source_ips: Vec::from_iter(self.source),
                user_agent: self.agent.clone(),
                long_running: verb == "watch",
            };
            let record = AuditRecord::new(log, request);
            record.record_authentication(Some(&*self.user));
            record
        });

        let account = self.api.flow_control.has_network_clients().then(|| self.account.clone());
        let scope = RequestScope { method: method_label(verb), span, record, account };
        (PendingLocalRequest { attributes, context }, scope)
    }

    /// Authorizes an in-process request for a persisted resource.
    async fn authorize_call(
        &self,
        target: &Target,
        request: PendingLocalRequest,
        options: Option<&ListOptions>,
    ) -> Result<Call> {
        let PendingLocalRequest { mut attributes, context } = request;
        if let Some(options) = options {
            attributes.field_selector.clone_from(&options.field_selector);
            attributes.label_selector.clone_from(&options.label_selector);
        }
        authorize(&self.api, &attributes).await?;

        let kind = custom::find_stored_kind(&self.api, &target.gvr).await;
        let kind = kind.ok_or_else(Status::no_such_path)?;
        let name = attributes.subresource.as_str();
        if !name.is_empty() && kind.subresource(name).is_none() {
            return Err(Status::no_such_path());
        }
        Call::new(self.api.clone(), kind, attributes, context)
    }

    fn is_scale(call: &Call) -> bool {
        let found = call.kind.subresource(&call.attributes.subresource);
        matches!(found, Some(Subresource::Scale { .. }))
    }
}

/// Returns the path and query that the request would have over HTTP.
fn request_uri(target: &Target, verb: &str, query: RequestQuery<'_>) -> String {
    let path = || list_path(target, &ListOptions::default(), false);
    match query {
        RequestQuery::Empty => path(),
        RequestQuery::List(options) => list_path(target, options, verb == "watch"),
        RequestQuery::Write(options) => path_with_write_options(path(), options),
    }
}

/// Checks an object against its schema, as for a request from the network.
fn check_against_schema(call: &Call, mut body: Value, options: &WriteOptions) -> Result<Value> {
    if body.is_null() || body.is_object() {
        body["apiVersion"] = call.kind.gvk.api_version().into();
        body["kind"] = call.kind.gvk.kind.clone().into();
    }
    let how = super::handlers::validation_of(&options.field_validation);
    Ok(check_and_prune(&call.kind, body, how).map_err(Status::bad_request)?.value)
}

#[async_trait]
impl Client for LocalClient {
    /// Applies an object, which is decoded like the body of a request from the network.
    async fn apply(
        &self,
        target: &Target,
        object: &Value,
        options: &WriteOptions,
    ) -> Result<Applied> {
        let (request, scope) = self.begin_request(target, "patch", RequestQuery::Write(options));
        let handler = pin!(async move {
            let call = self.authorize_call(target, request, None).await?;
            let body = patch::read(&call, PatchKind::Apply, &body::to_bytes(object), options)?;
            let written = patch::patch(&call, PatchKind::Apply, &body, options).await?;

            Ok(Applied { object: written.value, warnings: call.warnings.into_inner() })
        });
        scope.run(200, handler).await
    }

    async fn get(&self, target: &Target) -> Result<Value> {
        let (request, scope) = self.begin_request(target, "get", RequestQuery::Empty);
        let handler = pin!(async move {
            if target.gvr.group == metrics::GROUP {
                let PendingLocalRequest { attributes, context } = request;
                authorize(&self.api, &attributes).await?;
                return metrics::read(&self.api, &attributes, &context).await;
            }
            let call = self.authorize_call(target, request, None).await?;
            let object = object_store::decode(&get::get(&call, "").await?)?;
            if Self::is_scale(&call) { scale::of(&call, &object) } else { Ok(object) }
        });
        scope.run_for_object(200, handler).await
    }

    async fn list(&self, target: &Target, options: &ListOptions) -> Result<List> {
        let (request, scope) = self.begin_request(target, "list", RequestQuery::List(options));
        let handler = pin!(async move {
            if target.gvr.group == metrics::GROUP {
                let PendingLocalRequest { attributes, context } = request;
                authorize(&self.api, &attributes).await?;
                let found = metrics::find(&self.api, &attributes, &context, options).await?;
                let items = found.iter().map(|item| body::to_bytes(item).into()).collect();
                return Ok(List { items, ..List::default() });
            }

            let call = self.authorize_call(target, request, Some(options)).await?;
            let page = list::list(&call, options).await?;
            Ok(List {
                resource_version: page.revision,
                continue_token: page.continue_token,
                items: page.items,
            })
        });

        let list = scope.run(200, handler).await?;
        if let Some(record) = &scope.record {
            record.record_response_list(&list);
        }
        Ok(list)
    }

    async fn watch(&self, target: &Target, options: &ListOptions) -> Result<Watch> {
        let (request, scope) = self.begin_request(target, "watch", RequestQuery::List(options));
        let handler = pin!(async move {
            let call = self.authorize_call(target, request, Some(options)).await?;
            if self.allows_stale_watches && options.resource_version.is_empty() {
                let any_version = ListOptions { resource_version: "0".into(), ..options.clone() };
                return watch::watch(&call, &any_version).await;
            }
            watch::watch(&call, options).await
        });
        let events = scope.run(200, handler).await?;
        Ok(match scope.record {
            // The request is complete when the stream is dropped.
            Some(record) => events
                .inspect(move |_| {
                    let _record = &record;
                })
                .boxed(),
            None => events,
        })
    }

    async fn create(&self, target: &Target, body: Value, options: &WriteOptions) -> Result<Value> {
        let (request, scope) = self.begin_request(target, "create", RequestQuery::Write(options));
        let handler = pin!(async move {
            audit::record_request_object(&body);
            if custom::find_stored_kind(&self.api, &target.gvr).await.is_none() {
                let PendingLocalRequest { attributes, context } = request;
                authorize(&self.api, &attributes).await?;

                let dry_run = options.dry_run;
                let made =
                    virtual_resources::create(&self.api, &attributes, &context, body, dry_run)
                        .await;
                return made.map(|(_, value)| value);
            }

            let mut call = self.authorize_call(target, request, None).await?;
            if !target.subresource.is_empty() {
                return subresources::post(&call, body, options.dry_run).await;
            }

            // As over HTTP, the attributes of a create have no object name, which is only in the body.
            call.attributes.name.clear();
            let body = check_against_schema(&call, body, options)?;
            Ok(create::create(&call, body, options).await?.value)
        });
        scope.run_for_object(201, handler).await
    }

    async fn update(&self, target: &Target, body: Value, options: &WriteOptions) -> Result<Value> {
        let (request, scope) = self.begin_request(target, "update", RequestQuery::Write(options));
        let handler = pin!(async move {
            audit::record_request_object(&body);
            let call = self.authorize_call(target, request, None).await?;
            if Self::is_scale(&call) {
                return scale::write(&call, options, &|_| Ok(body.clone())).await;
            }
            let body = check_against_schema(&call, body, options)?;
            Ok(update::update(&call, body, options).await?.value)
        });
        scope.run_for_object(200, handler).await
    }

    async fn patch(
        &self,
        target: &Target,
        kind: PatchKind,
        body: Value,
        options: &WriteOptions,
    ) -> Result<Value> {
        let (request, scope) = self.begin_request(target, "patch", RequestQuery::Write(options));
        let handler = pin!(async move {
            audit::record_request_object(&body);
            let call = self.authorize_call(target, request, None).await?;
            if Self::is_scale(&call) {
                return scale::patch_scale(&call, kind, &body, options).await;
            }
            Ok(patch::patch(&call, kind, &body, options).await?.value)
        });
        scope.run_for_object(200, handler).await
    }

    async fn delete(&self, target: &Target, options: &DeleteOptions) -> Result<Value> {
        let (request, scope) = self.begin_request(target, "delete", RequestQuery::Empty);
        let handler = pin!(async move {
            audit::record_request_options(|| delete_body(options));
            let call = self.authorize_call(target, request, None).await?;
            Ok(match delete::delete(&call, options).await? {
                delete::Deleted::Ending(written) => written.value,
                delete::Deleted::Gone(last) if call.kind.strategy.returns_deleted() => *last,
                delete::Deleted::Gone(last) => delete::success_status(&call, &last),
            })
        });
        scope.run_for_object(200, handler).await
    }

    async fn delete_collection(
        &self,
        target: &Target,
        options: &DeleteOptions,
        which: &ListOptions,
    ) -> Result<()> {
        let (request, scope) =
            self.begin_request(target, "deletecollection", RequestQuery::List(which));
        let handler = pin!(async move {
            audit::record_request_options(|| delete_body(options));
            let call = self.authorize_call(target, request, Some(which)).await?;
            deletecollection::delete(&call, options, which).await.map(drop)
        });
        scope.run(200, handler).await
    }
}
