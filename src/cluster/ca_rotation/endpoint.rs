//! The endpoint of `clusterd certificate rotate-ca`. GET shows the latest rotation. POST starts one, or
//! changes the choices of the one that is running.

use std::collections::BTreeSet;
use std::sync::Arc;

use async_trait::async_trait;
use http::Method;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::credentials::{self, Affected};
use super::hosts::{self, Host};
use super::plan::overdue_hosts;
use crate::api::authn::MASTERS;
use crate::api::masters::ca_rotation::{self as state, Choices, Outcome, Rotation};
use crate::api::server::{Endpoint, EndpointRequest};
use crate::certificates::replacement::Stage;
use crate::cluster::membership::endpoints::EndpointState;
use crate::cluster::upgrades;
use crate::object::Value;
use crate::object::status::{Result, Status};
use crate::stdx::clock::SharedClock;
use crate::stdx::ids;

pub(crate) const PATH: &str = "/clusterd/v1/ca-rotation";
/// The query parameter that asks for [`Overview::affected`].
pub(crate) const AFFECTED: &str = "affected";
/// client-go reads a token file again after one minute.
const POD_GRACE_SECONDS: u64 = 90;
const ID_LENGTH: usize = 8;

/// The body of a POST.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct Order {
    /// The ID of the running rotation. Without it, a new one starts.
    pub(crate) resume: Option<String>,
    pub(crate) leave_behind: BTreeSet<String>,
    pub(crate) pod_grace_seconds: Option<u64>,
    pub(crate) pause_before_drop: bool,
}

impl Order {
    fn apply_to(&self, choices: &mut Choices) {
        choices.left_behind.extend(self.leave_behind.iter().cloned());
        choices.pod_grace_seconds = self.pod_grace_seconds.unwrap_or(choices.pod_grace_seconds);
        choices.pause_before_drop = self.pause_before_drop;
    }
}

/// The body of every response.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Overview {
    /// The latest rotation, without its keys.
    pub(crate) rotation: Option<Rotation>,
    pub(crate) hosts: Vec<Host>,
    pub(crate) affected: Option<Affected>,
    pub(crate) now: Timestamp,
}

/// Why an [`Order`] is not carried out.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Refusal {
    #[error("--leave-behind: no agent is called {0}")]
    UnknownAgent(String),
    #[error(
        "--leave-behind: {0} is a master; to go on without it, run `clusterd member remove {0}`"
    )]
    Master(String),
    #[error(
        "these nodes are offline: {0}. Start them, or pass --leave-behind {0}; they then need a \
         new join token"
    )]
    OfflineAgents(String),
    #[error("--pause-before-drop: the old keys are being dropped already")]
    TooLateToPause,
    #[error("an upgrade is running: wait for it, or see `clusterd upgrade status`")]
    Upgrade,
}

impl From<Refusal> for Status {
    fn from(refusal: Refusal) -> Self {
        Status::failure(409, "Conflict", refusal.to_string())
    }
}

/// `known` are names that need no Node, because the rotation has met them.
fn check_left_behind(
    names: &BTreeSet<String>,
    hosts: &[Host],
    known: &BTreeSet<String>,
) -> std::result::Result<(), Refusal> {
    for name in names.difference(known) {
        match hosts.iter().find(|host| host.name == *name) {
            None => return Err(Refusal::UnknownAgent(name.clone())),
            Some(host) if host.member.is_some() => return Err(Refusal::Master(name.clone())),
            Some(_) => {}
        }
    }
    Ok(())
}

/// Checks that a rotation can start with these hosts.
pub(crate) fn check_start(
    left_behind: &BTreeSet<String>,
    hosts: &[Host],
) -> std::result::Result<(), Refusal> {
    check_left_behind(left_behind, hosts, &BTreeSet::new())?;

    // A master's Node may be down while the master is up, so masters are left to the check.
    let offline = hosts.iter().filter(|host| host.is_offline && !left_behind.contains(&host.name));
    let agents: Vec<&str> =
        offline.filter(|host| host.member.is_none()).map(|host| host.name.as_str()).collect();
    match agents.is_empty() {
        true => Ok(()),
        false => Err(Refusal::OfflineAgents(agents.join(","))),
    }
}

pub(crate) struct RotationEndpoint {
    pub(crate) master: Arc<EndpointState>,
    pub(crate) clock: SharedClock,
}

#[async_trait]
impl Endpoint for RotationEndpoint {
    async fn answer(&self, request: EndpointRequest) -> Result<Value> {
        if !request.user.groups.iter().any(|group| group == MASTERS) {
            let reason = format!("only members of {MASTERS} may replace the CAs");
            return Err(Status::failure(403, "Forbidden", reason));
        }

        let store = &self.master.store;
        let objects = &*self.master.objects;
        state::catch_up(store).await?;
        let hosts = hosts::list(store, objects)?;

        match request.method {
            Method::GET => self.refuse_if_overdue(&hosts).await?,
            Method::POST => {
                let order = Order::deserialize(&request.body);
                let order = order.map_err(|error| Status::bad_request(error.to_string()))?;
                match &order.resume {
                    Some(id) => self.resume(id, &order, &hosts).await?,
                    None => self.start(&order, &hosts, &request.user.name).await?,
                }
            }
            _ => return Err(request.unknown_method()),
        }

        let overview = Overview {
            rotation: state::read(store)?.map(|rotation| Rotation { keys: None, ..rotation }),
            hosts: hosts::list(store, objects)?,
            affected: request.query.flag(AFFECTED).then(|| credentials::affected(objects)),
            now: self.clock.now(),
        };
        serde_json::to_value(overview).map_err(Status::internal)
    }
}

impl RotationEndpoint {
    async fn start(&self, order: &Order, hosts: &[Host], user: &str) -> Result<()> {
        check_start(&order.leave_behind, hosts)?;
        if upgrades::state::is_running(&self.master.store) {
            return Err(Refusal::Upgrade.into());
        }

        let mut choices = Choices { pod_grace_seconds: POD_GRACE_SECONDS, ..Choices::default() };
        order.apply_to(&mut choices);
        let rotation = Rotation {
            id: ids::suffix(ID_LENGTH),
            stage_began_at: self.clock.now(),
            choices,
            ..Rotation::default()
        };

        state::begin(&self.master.store, &rotation).await?;
        tracing::info!(user, "started a CA rotation");
        Ok(())
    }

    async fn resume(&self, id: &str, order: &Order, hosts: &[Host]) -> Result<()> {
        let store = &self.master.store;
        let Some(rotation) = state::read_running(store)? else { return Ok(()) };

        let known = &rotation.contested | &rotation.choices.left_behind;
        check_left_behind(&order.leave_behind, hosts, &known)?;
        if order.pause_before_drop && rotation.stage == Stage::DropOld {
            return Err(Refusal::TooLateToPause.into());
        }
        state::update(store, id, |rotation| order.apply_to(&mut rotation.choices)).await
    }

    /// Ends a rotation whose hosts have not all answered its check in time. The leader does this too.
    async fn refuse_if_overdue(&self, hosts: &[Host]) -> Result<()> {
        let store = &self.master.store;
        let Some(rotation) = state::read_running(store)? else { return Ok(()) };
        let Some(silent) = overdue_hosts(&rotation, hosts, self.clock.now()) else { return Ok(()) };

        let refuse = |rotation: &mut Rotation| {
            if rotation.stage == Stage::Check {
                rotation.outcome = Some(Outcome::Refused(silent.clone()));
            }
        };
        state::update(store, &rotation.id, refuse).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offline_agents_must_be_named_and_masters_cannot_be() {
        let host = |name: &str, member, is_offline| Host {
            name: name.to_owned(),
            member,
            is_offline,
            ..Host::default()
        };
        let hosts = [host("m", Some(1), false), host("a", None, true), host("b", None, true)];
        let check = |names: &[&str]| {
            check_start(&names.iter().map(|name| (*name).to_owned()).collect(), &hosts)
        };

        assert_eq!(check(&[]), Err(Refusal::OfflineAgents("a,b".to_owned())));
        assert_eq!(check(&["a", "b"]), Ok(()));
        assert_eq!(check(&["m"]), Err(Refusal::Master("m".to_owned())));
        assert_eq!(check(&["typo"]), Err(Refusal::UnknownAgent("typo".to_owned())));
    }
}
