//! The endpoint at which agents follow a CA rotation.
//!
//! It is the only place where an old credential obtains a certificate from the new CA. A thief with a copy
//! of a node's key looks like that node, so each node gets a certificate for one key only, and a second
//! key stops the rotation.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use http::Method;
use serde::{Deserialize, Serialize};

use super::hosts::{is_agent, signal_for, signal_of};
use super::pods::{Expected, note_for_stale};
use crate::api::authz::{Authorizer, Decision};
use crate::api::context::Attributes;
use crate::api::masters::ca_rotation::{self as state, HostId, HostReport, Rotation};
use crate::api::masters::records;
use crate::api::server::{Endpoint, EndpointRequest};
use crate::certificates::replacement::Stage;
use crate::certificates::request::SigningRequest;
use crate::client::User;
use crate::cluster::membership::agent::identity::node_user_name;
use crate::cluster::membership::endpoints::EndpointState;
use crate::object::Value;
use crate::object::status::{Result, Status};
use crate::object::well_known::NODES_GROUP;
use crate::stdx::clock::SharedClock;

pub(crate) const PATH: &str = "/clusterd/v1/ca-rotation/node";
const CERTIFICATE_LIFETIME: Duration = Duration::from_secs(365 * 86_400);
const ERROR_CHARS_MAX: usize = 500;

#[derive(Debug, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "camelCase", rename_all_fields = "camelCase")]
pub(super) enum NodeRequest {
    /// Answered with [`Instructions`].
    Ask,
    /// Answered with the certificate, in PEM.
    Certificate {
        request: String,
    },
    Confirm {
        rotation: String,
        stage: Stage,
        stale_pods: Vec<String>,
    },
    Fail {
        error: String,
    },
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "camelCase", rename_all_fields = "camelCase")]
pub(super) enum Instructions {
    /// No rotation is running.
    Idle { expected: Expected },
    /// It is not this agent's turn.
    Wait,
    Follow {
        rotation: String,
        stage: Stage,
        expected: Expected,
        /// Whether the new CA has issued a certificate to this node. A restore can make the masters forget.
        has_certificate: bool,
    },
}

fn node_name_of(user: &User) -> Option<&str> {
    let is_node = user.groups.iter().any(|group| group == NODES_GROUP);
    user.name.strip_prefix(&node_user_name("")).filter(|_| is_node)
}

fn forbidden(reason: impl Into<String>) -> Status {
    Status::failure(403, "Forbidden", reason)
}

/// Allows nodes to call [`NodeEndpoint`].
pub(crate) struct NodeEndpointAuthorizer;

#[async_trait]
impl Authorizer for NodeEndpointAuthorizer {
    async fn authorize(&self, what: &Attributes) -> Decision {
        match what.path == PATH && node_name_of(&what.user).is_some() {
            true => Decision::Allow("a node follows the CA rotation".to_owned()),
            false => Decision::NoOpinion(String::new()),
        }
    }
}

pub(crate) struct NodeEndpoint {
    pub(crate) master: Arc<EndpointState>,
    pub(crate) clock: SharedClock,
}

/// The agent that has sent a request.
struct Caller<'a> {
    name: &'a str,
    node: Arc<Value>,
    source: Option<IpAddr>,
}

impl Caller<'_> {
    fn id(&self) -> HostId {
        HostId::Agent(self.name.to_owned())
    }

    fn address(&self) -> String {
        self.source.map_or_else(|| "an unknown address".to_owned(), |ip| ip.to_string())
    }
}

#[async_trait]
impl Endpoint for NodeEndpoint {
    async fn answer(&self, request: EndpointRequest) -> Result<Value> {
        if request.method != Method::POST {
            return Err(request.unknown_method());
        }
        let body = NodeRequest::deserialize(&request.body);
        let body = body.map_err(|error| Status::bad_request(error.to_string()))?;

        let store = &self.master.store;
        state::catch_up(store).await?;
        let caller = self.identify(&request)?;

        match (body, state::read_running(store)?) {
            (NodeRequest::Ask, rotation) => {
                serde_json::to_value(self.instructions(&caller, rotation)?)
                    .map_err(Status::internal)
            }
            (NodeRequest::Certificate { request }, Some(rotation)) => {
                self.issue(&caller, &rotation, &request).await.map(Value::from)
            }
            (NodeRequest::Certificate { .. }, None) => Err(forbidden("no CA rotation is running")),
            (NodeRequest::Confirm { rotation: id, stage, stale_pods }, Some(rotation))
                if id == rotation.id && stage == rotation.stage =>
            {
                self.confirm(&caller, &rotation, &stale_pods).await.map(|()| Value::Null)
            }
            (NodeRequest::Fail { error }, Some(_)) => {
                let error = Some(format!("{error:.ERROR_CHARS_MAX$}"));
                let record = |report: &mut HostReport| report.error.clone_from(&error);
                state::update_report(store, &caller.id(), record).await.map(|_| Value::Null)
            }
            // The stage has ended meanwhile.
            (NodeRequest::Confirm { .. } | NodeRequest::Fail { .. }, _) => Ok(Value::Null),
        }
    }
}

impl NodeEndpoint {
    fn identify<'a>(&self, request: &'a EndpointRequest) -> Result<Caller<'a>> {
        let not_an_agent =
            || forbidden("only the agent of an existing Node may call this endpoint");
        let name = node_name_of(&request.user).ok_or_else(not_an_agent)?;

        // A master issues its own certificates, so a request in its name is made with a stolen key.
        let masters = records::list(&self.master.store);
        let is_master = masters.values().any(|master| !master.removed && master.name == name);

        let node = self.master.objects.get("nodes", "", "", name);
        let node = node.filter(|node| is_agent(node) && !is_master).ok_or_else(not_an_agent)?;
        Ok(Caller { name, node, source: request.source })
    }

    fn is_turn_of(&self, caller: &Caller<'_>, rotation: &Rotation) -> bool {
        let is_excluded =
            rotation.choices.left_behind.contains(caller.name) && rotation.stage < Stage::DropOld;
        let has_keys = self.master.pki.stage_in(&rotation.id) == rotation.stage;
        rotation.are_masters_done && has_keys && !is_excluded
    }

    fn instructions(
        &self,
        caller: &Caller<'_>,
        rotation: Option<Rotation>,
    ) -> Result<Instructions> {
        let expected = Expected::of(&self.master.pki);
        let has_certificate = state::read_report(&self.master.store, &caller.id())?.key.is_some();

        Ok(match rotation {
            None => Instructions::Idle { expected },
            Some(rotation) if self.is_turn_of(caller, &rotation) => Instructions::Follow {
                rotation: rotation.id,
                stage: rotation.stage,
                expected,
                has_certificate,
            },
            Some(_) => Instructions::Wait,
        })
    }

    async fn confirm(
        &self,
        caller: &Caller<'_>,
        rotation: &Rotation,
        stale_pods: &[String],
    ) -> Result<()> {
        let store = &self.master.store;

        // Otherwise a thief could confirm before the real agent has been asked, and strand it.
        let has_certificate = state::read_report(store, &caller.id())?.key.is_some();
        if rotation.stage == Stage::Reissue && !has_certificate {
            return Err(forbidden("this node has not requested its new certificate"));
        }

        if let Some(note) = note_for_stale(caller.name, stale_pods) {
            state::update(store, &rotation.id, |it| it.note(note.clone())).await?;
        }
        state::update_report(store, &caller.id(), |it| it.confirm(rotation.stage)).await.map(drop)
    }

    async fn issue(&self, caller: &Caller<'_>, rotation: &Rotation, pem: &str) -> Result<String> {
        if rotation.stage != Stage::Reissue || !self.is_turn_of(caller, rotation) {
            return Err(forbidden("this node gets no new certificate now"));
        }

        let request = SigningRequest::parse(pem.as_bytes()).map_err(Status::bad_request)?;
        let is_for_caller = request.common_name == node_user_name(caller.name)
            && request.organizations == [NODES_GROUP]
            && request.alternative_names.is_none();
        if !is_for_caller {
            return Err(forbidden("a node may request only its own client certificate"));
        }

        self.bind_key(caller, rotation, request.key_id()).await?;
        tracing::info!(node = caller.name, from = caller.address(), "issuing from the new CA");

        let usages = ["digital signature", "client auth"].map(str::to_owned);
        let ca = self.master.pki.ca();
        ca.sign(&request, &usages, CERTIFICATE_LIFETIME, self.clock.now()).map_err(Status::internal)
    }

    /// Makes `key` the only one for which this node gets a certificate, or records that it is a second one.
    async fn bind_key(&self, caller: &Caller<'_>, rotation: &Rotation, key: String) -> Result<()> {
        let store = &self.master.store;
        let name = caller.name;

        // The real agent has seen the signal too, so it will ask as well.
        let is_signalled = signal_of(&caller.node) == signal_for(rotation);
        let bind_first = |report: &mut HostReport| {
            if is_signalled && report.key.is_none() {
                report.key = Some(key.clone());
            }
        };
        let report = state::update_report(store, &caller.id(), bind_first).await?;

        match report.key {
            None => Err(Status::unavailable("it is not this node's turn yet")),
            Some(bound) if bound != key => {
                let contest =
                    |rotation: &mut Rotation| rotation.contested.extend([name.to_owned()]);
                state::update(store, &rotation.id, contest).await?;
                Err(forbidden(format!("another key has received the new certificate of {name}")))
            }
            Some(_) if report.was_checked => Ok(()),
            Some(_) => {
                let address = caller.address();
                let note = format!("the node {name} joined during the rotation, from {address}");
                state::update(store, &rotation.id, |it| it.note(note.clone())).await
            }
        }
    }
}
