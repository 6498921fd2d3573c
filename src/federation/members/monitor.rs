//! The task of one Cluster: connects, probes, measures, and writes the status when it differs.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use http_body_util::Full;
use k8s_openapi::api::core::v1::Secret;
use serde::Deserialize;
use serde_json::json;
use tokio::time::{Instant, sleep, timeout};

use super::{Capacity, Connection, Health, Hub, Members, capacity};
use crate::client::http::Http;
use crate::client::kubeconfig::Access;
use crate::client::{PatchKind, SharedClient, Target, WriteOptions, member};
use crate::federation::kinds::Cluster;
use crate::federation::view::{self, Condition};
use crate::object::federation::{FIELD_MANAGER, SECRET_NAMESPACE, secret_name};
use crate::object::status::Result;
use crate::object::{Gvr, Status, Value, meta, time, version};
use crate::reconcile::Object;
use crate::reconcile::errors::log_failure;
use crate::stdx::tasks::{RESTART, Tasks};

const PROBE_INTERVAL: Duration = Duration::from_secs(5);
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// A failed probe is repeated after this time, and the member is lost if that one fails too.
const CONFIRM_DELAY: Duration = Duration::from_secs(1);
const MEASURE_INTERVAL: Duration = Duration::from_secs(30);
const MEASURE_TIMEOUT: Duration = Duration::from_secs(300);
/// The pause after a measurement is at least this many times its duration, which spares large members.
const MEASURE_PAUSE_FACTOR: u32 = 20;

/// The API of a cluster.
pub(in crate::federation) struct Endpoint {
    pub client: SharedClient,
    /// Reads the cluster's Kubernetes version.
    pub version: Box<dyn Fn() -> BoxFuture<'static, Result<String>> + Send + Sync>,
}

/// Creates a member's client, which connects on its first request and disconnects when the tasks stop.
pub(in crate::federation) type Connector =
    Arc<dyn Fn(&Access, &Tasks) -> anyhow::Result<Endpoint> + Send + Sync>;

/// The [`Connector`] of real members.
pub(in crate::federation) fn over_https(
    access: &Access,
    tasks: &Tasks,
) -> anyhow::Result<Endpoint> {
    let http = Http::for_member(access, FIELD_MANAGER, tasks)?;
    let client = Arc::new(http.clone());
    Ok(Endpoint { client, version: Box::new(move || read_version(http.clone()).boxed()) })
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct VersionInfo<'a> {
    git_version: &'a str,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ClusterStatus<'a> {
    id: Option<&'a str>,
}

fn has_id(cluster: &Cluster, id: &str) -> bool {
    view::read::<ClusterStatus>(&cluster.status).id == Some(id)
}

async fn read_version(http: Http) -> Result<String> {
    let request = http::Request::get("/version").body(Full::default()).map_err(Status::internal)?;
    let body = http.call(request).await?;
    let version: Value = serde_json::from_slice(&body).map_err(Status::internal)?;
    Ok(view::read::<VersionInfo>(&version).git_version.to_owned())
}

/// Why a cluster is not ready.
#[derive(Clone)]
struct Failure {
    reason: &'static str,
    message: String,
}

impl Failure {
    fn of_credential(message: String) -> Self {
        Self { reason: "InvalidCredential", message: format!("{message}; join the cluster again") }
    }

    fn of_request(status: Status) -> Self {
        match status.code {
            401 | 403 => {
                Self::of_credential(format!("the member refused the hub: {}", status.message))
            }
            _ => Self { reason: "Unreachable", message: status.message },
        }
    }
}

pub(super) struct Monitor {
    members: Members,
    hub: Arc<Hub>,
    name: String,
    /// `None` for the hub.
    access: Option<std::result::Result<Access, Failure>>,
    tasks: Tasks,
}

impl Monitor {
    pub(super) fn start(
        members: &Members,
        hub: &Arc<Hub>,
        cluster: &Cluster,
        secret: Option<&Secret>,
        tasks: &Tasks,
    ) {
        let name = cluster.name().to_owned();
        let access = (!cluster.spec.hub).then(|| {
            let missing = || format!("Secret {SECRET_NAMESPACE}/{} is missing", secret_name(&name));
            let secret = secret.ok_or_else(missing);
            secret.and_then(|it| member::access(&it.to_value())).map_err(Failure::of_credential)
        });

        let members = members.clone();
        let hub = hub.clone();
        let task_name = format!("cluster {name}");
        let monitor = Arc::new(Self { members, hub, name, access, tasks: tasks.clone() });
        tasks.spawn_loop(task_name, RESTART, move || monitor.clone().run());
    }

    async fn run(self: Arc<Self>) -> anyhow::Result<()> {
        // The condition outlives the leader, so that a leader change does not restart the failover delay.
        let mut condition = self.stored_status()["conditions"][0].clone();
        loop {
            let failure = self.run_connection(&mut condition).await;
            if self.set_condition(&mut condition, "False", failure.reason, &failure.message) {
                tracing::warn!(cluster = self.name, "a cluster is not ready: {}", failure.message);
            }

            let since = Condition::of(&condition).last_transition_time.and_then(time::parse);
            let since = since.unwrap_or_else(|| self.hub.clock.now());
            self.members.update(&self.name, &self.tasks, &|member| {
                member.health = Health::Lost { since };
                member.connection = None;
            });

            self.write_status(json!({"conditions": [condition]})).await;
            sleep(PROBE_INTERVAL).await;
        }
    }

    /// Connects to the cluster, and keeps it ready until it fails.
    async fn run_connection(&self, condition: &mut Value) -> Failure {
        let tasks = self.tasks.child();
        let _stop_on_drop = tasks.stop_token().drop_guard();

        let endpoint = match self.connect(&tasks) {
            Ok(endpoint) => endpoint,
            Err(failure) => return failure,
        };
        let id = match self.probe(&endpoint.client).await {
            Ok(id) => id,
            Err(failure) => return failure,
        };

        if self.set_condition(condition, "True", "Reachable", "the API server responds") {
            tracing::info!(cluster = self.name, "a cluster is ready");
        }

        let connection = Arc::new(Connection { client: endpoint.client.clone() });
        let status = json!({"conditions": [condition], "id": id});
        tokio::select! {
            failure = self.probe_until_lost(&endpoint.client) => failure,
            never = self.report(&endpoint, &connection, status) => match never {},
        }
    }

    fn connect(&self, tasks: &Tasks) -> std::result::Result<Endpoint, Failure> {
        let Some(access) = &self.access else {
            let version = || async { Ok(version::git_version()) }.boxed();
            return Ok(Endpoint { client: self.hub.client.clone(), version: Box::new(version) });
        };
        let connected = (self.hub.connect)(access.as_ref().map_err(Failure::clone)?, tasks);
        connected.map_err(|error| Failure::of_credential(format!("{error:#}")))
    }

    async fn probe_until_lost(&self, client: &SharedClient) -> Failure {
        loop {
            sleep(PROBE_INTERVAL).await;
            if let Err(failure) = self.probe(client).await {
                return failure;
            }
        }
    }

    /// Returns the cluster's ID. Reading it tests the connection, the credential and the member's store.
    async fn probe(&self, client: &SharedClient) -> std::result::Result<String, Failure> {
        let id = match &self.access {
            None => self.hub.id.clone(),
            Some(_) => match read_id(client).await {
                Ok(id) => id,
                Err(_) => {
                    sleep(CONFIRM_DELAY).await;
                    read_id(client).await.map_err(Failure::of_request)?
                }
            },
        };

        match self.other_name(&id) {
            Some(other) => {
                let message = format!("this is the same cluster as {other}; remove one of them");
                Err(Failure { reason: "Duplicate", message })
            }
            None => Ok(id),
        }
    }

    /// Returns the name under which the cluster is already known. Two Clusters for one member would delete
    /// each other's copies.
    fn other_name(&self, id: &str) -> Option<String> {
        if self.access.is_some() && id == self.hub.id {
            return Some("the hub".to_owned());
        }

        let own = self.hub.clusters.get("", &self.name)?;
        // A Cluster that has been connected keeps its place. Otherwise the older one wins.
        let rank = |it: &Cluster| {
            (!has_id(it, id), it.metadata.creation_timestamp.clone(), it.name().to_owned())
        };
        let mut clusters = self.hub.clusters.list("").into_iter();
        let other = clusters.find(|it| has_id(it, id) && rank(it) < rank(&own))?;
        Some(format!("{:?}", other.name()))
    }

    /// Publishes the connection, and keeps the version and the capacity current.
    async fn report(
        &self,
        endpoint: &Endpoint,
        connection: &Arc<Connection>,
        status: Value,
    ) -> Infallible {
        let publish = |free: Option<Capacity>| {
            self.members.update(&self.name, &self.tasks, &|member| {
                member.health = Health::Ready;
                member.connection = Some(connection.clone());
                member.free = free.unwrap_or(member.free);
            });
        };

        // A new member is measured first, or it would seem to have no room.
        if self.stored_status().get("allocatable").is_some() {
            publish(None);
            self.write_status(status.clone()).await;
        }

        loop {
            let started = Instant::now();
            let mut status = status.clone();
            let measured = timeout(MEASURE_TIMEOUT, measure(endpoint)).await;
            let measured = measured.unwrap_or_else(|_| Err(timed_out(MEASURE_TIMEOUT)));
            let pause = MEASURE_INTERVAL.max(started.elapsed() * MEASURE_PAUSE_FACTOR);
            publish(measured.as_ref().ok().map(Capacity::free_in_status));

            match measured {
                Ok(mut fields) => {
                    fields["conditions"] = status["conditions"].take();
                    fields["id"] = status["id"].take();
                    status = fields;
                }
                Err(error) => {
                    log_failure!(&error, false, cluster = self.name, %error, "failed to measure a cluster");
                }
            }

            while !self.write_status(status.clone()).await {
                sleep(PROBE_INTERVAL).await;
            }
            sleep(pause.min(MEASURE_TIMEOUT)).await;
        }
    }

    /// Updates the Ready condition, and returns whether its status or reason changed.
    fn set_condition(&self, condition: &mut Value, status: &str, reason: &str, text: &str) -> bool {
        let old = Condition::of(condition);
        let is_new = old.status != status || old.reason != reason;
        let since =
            old.since(status).map_or_else(|| time::seconds(self.hub.clock.now()), str::to_owned);

        *condition = json!({"type": "Ready", "status": status, "reason": reason, "message": text,
            "lastTransitionTime": since});
        is_new
    }

    fn stored_status(&self) -> Value {
        self.hub.clusters.get("", &self.name).map(|it| it.status.clone()).unwrap_or_default()
    }

    /// Writes these fields of the status if any differs. Returns false if the write failed.
    async fn write_status(&self, mut fields: Value) -> bool {
        if let Some(Ok(access)) = &self.access {
            fields["server"] = access.server.as_str().into();
        }

        let stored = self.stored_status();
        if fields.as_object().into_iter().flatten().all(|(key, value)| stored[key] == *value) {
            return true;
        }

        let target = Target::object(&Cluster::gvr(), "", &self.name).sub("status");
        let patch = json!({"status": fields});
        let options = WriteOptions::default();
        let written = self.hub.client.patch(&target, PatchKind::Merge, patch, &options).await;
        if let Err(error) = &written {
            log_failure!(error, false, cluster = self.name, %error, "failed to write a Cluster's status");
        }
        written.is_ok()
    }
}

async fn read_id(client: &SharedClient) -> Result<String> {
    let target = Target::object(&Gvr::new("", "v1", "namespaces"), "", SECRET_NAMESPACE);
    let read = timeout(PROBE_TIMEOUT, client.get(&target)).await;
    Ok(meta::uid(&read.map_err(|_| timed_out(PROBE_TIMEOUT))??).to_owned())
}

async fn measure(endpoint: &Endpoint) -> Result<Value> {
    let mut fields = capacity::measure(&endpoint.client).await?;
    fields["version"] = (endpoint.version)().await?.into();
    Ok(fields)
}

fn timed_out(limit: Duration) -> Status {
    Status::timeout(format!("no response within {} s", limit.as_secs()))
}
