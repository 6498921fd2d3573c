//! Serves `/status`, `/why`, `/ports`, `/revisions` and `/images`, and finds the causes of alerts.
//!
//! Only a few diagnoses run at once, and tenants take turns. Alerts never wait for users. Each
//! diagnosis has an allowance of memory and time, of which a namespace can use only its share.

use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use http::{Method, Response, StatusCode};

use super::inquiry::{Context, Inquiry, compute, sees_cluster};
use super::inventory::{Item, Kind};
use super::{images, path, report, revisions, why};
use crate::client::Target;
use crate::interfaces::node::NodeBody;
use crate::interfaces::service::{Caller, HttpService, Parameters, ServiceRequest, json_response};
use crate::model::finding::{self, Diagnose, Finding, STACK_KIND, Subject};
use crate::model::revisions::{IMAGES_ROUTE, ROUTE as REVISIONS_ROUTE};
use crate::object::selector::{is_dns_label, is_dns_subdomain};
use crate::object::status::{Result, Status};
use crate::stdx::budget::{Tenant, Turns};

const TURNS: usize = 4;
/// The longest wait for a turn.
const WAIT_MAX: Duration = Duration::from_secs(10);
/// What is not checked this long after a request has arrived is left out.
const CHECKING_TIME: Duration = Duration::from_secs(16);
/// The time for a whole request. It ends before `ctl` gives up, which would suspect the quorum.
const TIMEOUT: Duration = Duration::from_secs(19);

pub(crate) struct Diagnosis {
    context: Arc<Context>,
    /// The caller on behalf of alerts.
    system: Caller,
    user_turns: Turns,
    /// The turns of callers who see only some namespaces. Each runs one diagnosis at a time, to bound its
    /// memory.
    tenant_turns: Turns,
    alert_turns: Turns,
}

impl Diagnosis {
    pub(crate) fn new(context: Context, system: Caller) -> Self {
        Self {
            context: Arc::new(context),
            system,
            user_turns: Turns::new(TURNS),
            tenant_turns: Turns::with_share(TURNS, 1),
            alert_turns: Turns::new(TURNS),
        }
    }
}

#[async_trait]
impl HttpService for Diagnosis {
    fn prefix(&self) -> &'static str {
        finding::PATH
    }

    async fn handle(&self, request: ServiceRequest) -> Result<Response<NodeBody>> {
        let ServiceRequest { method, path, parameters, caller, source, .. } = request;
        let is_rollback = method == Method::POST && path == REVISIONS_ROUTE;
        if method != Method::GET && !is_rollback {
            let text = format!("the method {method} is not allowed: use GET");
            return Err(Status::failure(405, "MethodNotAllowed", text));
        }

        let namespace = parameters.get("namespace");
        if !namespace.is_empty() && !is_dns_label(namespace) {
            return Err(Status::bad_request(format!("{namespace:?} is not a namespace's name")));
        }

        let arrival = Instant::now();
        let tenant = Tenant::caller(&caller.user.name, &caller.user.groups);
        let turns = if sees_cluster(&caller) { &self.user_turns } else { &self.tenant_turns };
        let Ok(turn) = tokio::time::timeout(WAIT_MAX, turns.acquire(&tenant)).await else {
            return Err(Status::too_many_requests("too many diagnoses are running: try again", 1));
        };

        let inquiry =
            Inquiry::new(&self.context, &caller, namespace, arrival + CHECKING_TIME, turn);
        let time_left = TIMEOUT.saturating_sub(arrival.elapsed());
        let work = async {
            if !is_rollback {
                return answer(&inquiry, &path, &parameters).await;
            }
            let outcome = revisions::roll_back(&inquiry, &parameters, source).await?;
            serde_json::to_vec(&outcome).map_err(Status::internal)
        };

        let answer = tokio::time::timeout(time_left, work).await;
        let json = answer.map_err(|_| inquiry.timeout())??;
        Ok(json_response(StatusCode::OK, json))
    }
}

#[async_trait]
impl Diagnose for Diagnosis {
    async fn cause(&self, subject: &Subject) -> Option<Finding> {
        let turn = self.alert_turns.acquire(&Tenant::namespace(&subject.namespace)).await;
        let deadline = Instant::now() + CHECKING_TIME;
        let inquiry = Inquiry::new(&self.context, &self.system, &subject.namespace, deadline, turn);

        why::cause(&inquiry, subject).await.unwrap_or_else(|error| {
            tracing::debug!(%subject, "cannot diagnose the subject of an alert: {error}");
            None
        })
    }

    async fn is_deleted(&self, subject: &Subject) -> bool {
        let Some(kind) = why::known_kind(subject) else { return false };
        // The names come from labels, and can become parts of a URL on the way to another master.
        if !is_dns_subdomain(&subject.name)
            || (kind.is_namespaced && !is_dns_label(&subject.namespace))
        {
            return false;
        }

        let target = Target::object(&kind.gvr(), &subject.namespace, &subject.name);
        self.context.client.get(&target).await.is_err_and(|error| error.is_not_found())
    }
}

async fn answer(inquiry: &Inquiry, route: &str, parameters: &Parameters) -> Result<Vec<u8>> {
    let url = parameters.get("url");
    let subject = Subject {
        api_version: parameters.get("apiVersion").to_owned(),
        kind: parameters.get("kind").to_owned(),
        namespace: inquiry.namespace.clone(),
        name: parameters.get("name").to_owned(),
    };
    let is_stack = subject.kind == STACK_KIND && subject.api_version.is_empty();

    let json = match route {
        "/status" if parameters.get("applications") == "true" => {
            serde_json::to_vec(&report::overview(inquiry).await?)
        }
        "/status" => serde_json::to_vec(&report::status(inquiry).await?),
        REVISIONS_ROUTE => serde_json::to_vec(&revisions::list(inquiry, parameters).await?),
        IMAGES_ROUTE => serde_json::to_vec(&images::in_use(inquiry).await?),
        "/ports" => return open_ports(inquiry, &subject.name).await,
        "/why" if !url.is_empty() => serde_json::to_vec(&why::url(inquiry, url).await?),
        "/why" if is_stack => serde_json::to_vec(&why::stack(inquiry, &subject.name).await?),
        "/why" => {
            let resource = parameters.get("resource");
            serde_json::to_vec(&why::object(inquiry, &subject, resource).await?)
        }
        _ => return Err(Status::no_such_path()),
    };
    json.map_err(Status::internal)
}

/// Answers with the list of TCP ports on which a pod listens, or with null if they are not known.
async fn open_ports(inquiry: &Inquiry, name: &str) -> Result<Vec<u8>> {
    let subject = Kind::POD.subject(&inquiry.namespace, name);
    let pod = why::read(inquiry, Some(Kind::POD), &subject, "").await?;
    let allowance = inquiry.allowance.clone();
    let ports = match compute(move || Item::charged(Kind::POD, pod.to_string().into(), &allowance))
        .await?
    {
        Ok(pod) => path::open_ports(inquiry, &pod).await,
        Err(_) => None,
    };
    serde_json::to_vec(&ports).map_err(Status::internal)
}
