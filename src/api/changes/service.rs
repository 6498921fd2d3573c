//! Serves the merged history of all masters. One that does not answer is named in a warning.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use http::{Method, Response, StatusCode};
use jiff::Timestamp;

use super::history::{History, is_system};
use super::search::{Query, keep_newest, search};
use crate::interfaces::fan_out::{FanOut, Gathered, NodeCall, NodeService};
use crate::interfaces::node::{NodeBody, full_body};
use crate::interfaces::service::{
    HttpService, Parameters, Permission, ServiceRequest, json_response,
};
use crate::object::changes::{ChangeList, LIMIT_MAX, PATH};
use crate::object::schema::decode::decoded_size;
use crate::object::status::{Result, Status};
use crate::stdx::budget::{Charge, MIB, Resource, Tenant, Turns, spawn_for_request};

pub(crate) const NODE_SERVICE: &str = "changes";
const DEFAULT_LIMIT: usize = 100;
const OBJECTS_MAX: usize = 200;
const TIMEOUT: Duration = Duration::from_secs(15);
const RESPONSE_BYTES_MAX: usize = 32 * MIB;
/// The limit on one master's response, by the estimate for maps. Its structs take a quarter of that.
const DECODED_BYTES_MAX: usize = 96 * MIB;
const CONCURRENT_QUERIES_MAX: usize = 4;

type MasterNames = Box<dyn Fn() -> Vec<String> + Send + Sync>;

pub(crate) struct ChangeService {
    history: Arc<History>,
    fan_out: FanOut,
    masters: MasterNames,
    turns: Turns,
}

impl ChangeService {
    pub(crate) fn new(history: Arc<History>, fan_out: FanOut, masters: MasterNames) -> Self {
        Self { history, fan_out, masters, turns: Turns::with_share(CONCURRENT_QUERIES_MAX, 1) }
    }

    async fn gather(&self, query: &Query) -> Result<Gathered> {
        let call = NodeCall {
            service: NODE_SERVICE,
            path: "/search",
            body: serde_json::to_vec(query).map_err(Status::internal)?.into(),
            timeout: TIMEOUT,
            bytes_max: RESPONSE_BYTES_MAX,
        };
        self.fan_out.gather_from((self.masters)(), &call).await
    }
}

fn merge(gathered: Gathered, limit: usize) -> ChangeList {
    let mut merged = ChangeList::default();
    for failure in gathered.failures {
        merged.warnings.push(missing_master(&failure.node, &failure.status.message));
    }

    for (master, bytes) in gathered.responses {
        let mut charge = Charge::standalone(Resource::Bytes("memory"), DECODED_BYTES_MAX);
        if charge.add(decoded_size(&bytes)).is_err() {
            let reason = "its response is too large: ask for fewer changes";
            merged.warnings.push(missing_master(&master, reason));
            continue;
        }

        // The parser's error could quote a difference.
        let Ok(list) = serde_json::from_slice::<ChangeList>(&bytes) else {
            merged.warnings.push(missing_master(&master, "its response is invalid"));
            continue;
        };

        merged.items.extend(list.items);
        merged.truncated |= list.truncated;
        merged.warnings.extend(list.warnings.iter().map(|it| format!("master {master}: {it}")));
        keep_newest(&mut merged, limit);
    }
    merged
}

fn missing_master(name: &str, reason: &str) -> String {
    format!("master {name} did not answer, so the changes made through it are missing: {reason}")
}

#[async_trait]
impl HttpService for ChangeService {
    fn prefix(&self) -> &'static str {
        PATH
    }

    async fn handle(&self, request: ServiceRequest) -> Result<Response<NodeBody>> {
        if !request.path.is_empty() {
            return Err(Status::no_such_path());
        }
        if request.method != Method::GET {
            return Err(Status::failure(405, "MethodNotAllowed", "the history is read-only"));
        }
        if is_system(&request.caller.user) {
            let text = "nodes and components may not read the change history";
            return Err(Status::failure(403, "Forbidden", text));
        }

        let query = parse_query(&request)?;
        let turn = self.turns.acquire(&Tenant::caller(&query.user, &query.groups)).await;
        let gathered = self.gather(&query).await?;

        let json = spawn_for_request(move || {
            let _turn = turn;
            serde_json::to_vec(&merge(gathered, query.limit))
        });
        let json = json.await.map_err(Status::internal)?.map_err(Status::internal)?;
        Ok(json_response(StatusCode::OK, json))
    }
}

#[async_trait]
impl NodeService for ChangeService {
    async fn handle(&self, _path: &str, body: Bytes) -> Result<NodeBody> {
        let query: Query = serde_json::from_slice(&body).map_err(Status::internal)?;
        let history = self.history.clone();
        let mut files = history.files.clone().lock_owned().await;

        let found = spawn_for_request(move || -> std::io::Result<Vec<u8>> {
            // Users expect to see the change that they have just made.
            history.flush(&mut files, false);
            Ok(serde_json::to_vec(&search(&history, &files, query)?)?)
        });
        Ok(full_body(found.await.map_err(Status::internal)?.map_err(Status::internal)?))
    }
}

fn parse_query(request: &ServiceRequest) -> Result<Query> {
    let ServiceRequest { parameters, caller, .. } = request;

    let objects = Vec::from_iter(parameters.all("object").map(str::to_owned));
    if objects.len() > OBJECTS_MAX {
        return Err(Status::bad_request(format!("name at most {OBJECTS_MAX} objects")));
    }

    let limit = match parameters.get("limit") {
        "" => DEFAULT_LIMIT,
        text => text.parse().unwrap_or(0),
    };
    if !(1..=LIMIT_MAX).contains(&limit) {
        return Err(Status::bad_request(format!("limit must be between 1 and {LIMIT_MAX}")));
    }

    Ok(Query {
        user: caller.user.name.clone(),
        groups: caller.user.groups.clone(),
        gap_namespaces: caller.namespaces(Permission::LIST_PODS),
        namespace: parameters.get("namespace").to_owned(),
        objects,
        since: parse_time(parameters, "since", Timestamp::UNIX_EPOCH)?,
        until: parse_time(parameters, "until", Timestamp::MAX)?,
        limit,
    })
}

fn parse_time(parameters: &Parameters, name: &str, default: Timestamp) -> Result<Timestamp> {
    match parameters.get(name) {
        "" => Ok(default),
        text => text.parse().map_err(|_| {
            Status::bad_request(format!("{name} must be a time like 2026-01-31T12:00:00Z"))
        }),
    }
}
