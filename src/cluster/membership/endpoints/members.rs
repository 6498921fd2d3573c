//! The endpoint that lists, promotes and removes masters.
//!
//! Followers forward requests to the leader, because only the leader tracks replication progress and
//! the results of consistency checks.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use http::{Method, Request, header};
use http_body_util::Full;
use serde_json::json;

use super::EndpointState;
use crate::api::masters::records;
use crate::api::object_store::failure;
use crate::api::server::{Endpoint, EndpointRequest};
use crate::certificates::Leaf;
use crate::certificates::member::{id_text, parse_id};
use crate::client::http::Http;
use crate::client::kubeconfig::Access;
use crate::cluster::membership::addresses::{self, member_ids};
use crate::object::status::{Result, Status};
use crate::object::{Value, meta};
use crate::stdx::tasks::Tasks;

/// The path of [`MembersEndpoint`].
pub const MEMBERS: &str = "/clusterd/v1/members";

/// Timeout for a request forwarded to the leader, and for a leadership transfer.
const LEADER_TIMEOUT: Duration = Duration::from_secs(20);

/// The query parameter that marks a forwarded request, which is never forwarded again.
const FORWARDED: &str = "passed";

impl EndpointState {
    /// Returns the member list as this master sees it.
    fn list_members(&self) -> Value {
        let members = self.store.members();
        let records = records::list(&self.store);
        let leader = self.store.leadership().borrow().leader_id;
        let progress = self.store.progress();
        let consistency = self.store.consistency();

        let row = |id: &u64| {
            let record = records.get(id).cloned().unwrap_or_default();
            let is_voter = members.voters.contains(id);
            let is_leaving = !is_voter && members.outgoing.contains(id);
            let role = match (is_voter, is_leaving) {
                (true, _) => "voter",
                (false, true) => "leaving",
                (false, false) => "learner",
            };

            let mut row = json!({"id": id_text(*id), "name": record.name, "url": record.url,
                "role": role, "leader": leader == Some(*id)});
            if let Some(progress) = progress.iter().find(|one| one.id == *id) {
                row["behind"] = json!(progress.behind);
                row["active"] = json!(progress.active || leader == Some(*id));
            }
            if let Some(compared) = consistency.iter().find(|one| one.id == *id) {
                row["consistent"] = json!(compared.agrees);
            }
            row
        };

        let rows: Vec<Value> = member_ids(&members).iter().map(row).collect();
        json!({"clusterId": self.store.cluster_id(), "asked": id_text(self.store.member_id()),
            "members": rows})
    }

    /// Resolves a name or ID to a member ID.
    fn resolve_member_id(&self, text: &str) -> Result<u64> {
        if let Some(id) = parse_id(text).filter(|id| self.store.members().contains(*id)) {
            return Ok(id);
        }

        let matching = addresses::find_by_name(&self.store, text);
        match matching[..] {
            [id] => Ok(id),
            [] => {
                let reason = format!("no master has the name or ID {text:?}");
                Err(Status::failure(404, "NotFound", reason))
            }
            _ => {
                let ids: Vec<String> = matching.iter().copied().map(id_text).collect();
                Err(Status::bad_request(format!(
                    "{} masters have the name {text:?}: specify one by its ID, {}",
                    ids.len(),
                    ids.join(" or ")
                )))
            }
        }
    }

    async fn promote_or_remove_member(&self, request: &EndpointRequest) -> Result<Value> {
        let member = |field: &str| self.resolve_member_id(meta::text(&request.body, &[field]));
        if request.method == Method::DELETE {
            let id = member("member")?;
            if id == self.store.member_id() && self.store.members().voters.len() > 1 {
                // A leader that removed itself could not respond with the new member list, so transfer
                // leadership first.
                let leader = self.transfer_leadership().await?;
                return self.forward_to_leader(leader, request).await;
            }

            let with_name = |mut status: Status| {
                let name = meta::text(&request.body, &["member"]);
                status.message = status.message.replace(&id.to_string(), name);
                status
            };
            self.store.remove(id).await.map_err(failure).map_err(with_name)?;
        } else {
            self.store.promote(member("promote")?).await.map_err(failure)?;
        }
        Ok(self.list_members())
    }

    /// Transfers leadership and returns the ID of the new leader.
    async fn transfer_leadership(&self) -> Result<u64> {
        self.store.transfer_leadership(None).await.map_err(failure)?;

        let own = self.store.member_id();
        let other = |leader: Option<u64>| leader.filter(|id| *id != own);
        let mut leadership = self.store.leadership();
        let found = leadership.wait_for(|now| other(now.leader_id).is_some());
        let found = tokio::time::timeout(LEADER_TIMEOUT, found).await;
        let found = found.ok().and_then(|found| found.ok().and_then(|now| other(now.leader_id)));
        found.ok_or_else(|| Status::unavailable("leadership transfer timed out; try again"))
    }

    /// Forwards a request to the leader.
    async fn forward_to_leader(&self, leader: u64, request: &EndpointRequest) -> Result<Value> {
        let unreachable_leader = |reason: String| {
            let text = format!("the leader ({}) is unreachable: {reason}", id_text(leader));
            Status::unavailable(text)
        };
        let record = records::list(&self.store).remove(&leader);
        let record =
            record.ok_or_else(|| unreachable_leader("its address is unknown".to_owned()))?;

        let identity = self.pki.identity(Leaf::Admin).map_err(Status::internal)?;
        let access = Access {
            server: record.url,
            authority: self.pki.ca().pem().as_bytes().to_vec(),
            identity: Some((identity.certificate_pem.into(), identity.key_pem.into())),
            ..Access::default()
        };

        let tasks = Tasks::new();
        let agent = concat!("clusterd-master/", env!("CARGO_PKG_VERSION"));
        let http = Http::new(&access, agent, tasks.clone()).map_err(Status::internal)?;

        let body = match &request.body {
            Value::Null => Bytes::new(),
            body => crate::api::body::to_bytes(body).into(),
        };
        let request = Request::builder()
            .method(request.method.clone())
            .uri(format!("{MEMBERS}?{FORWARDED}=true"))
            .header(header::CONTENT_TYPE, "application/json")
            .body(Full::new(body))
            .map_err(Status::internal)?;

        let response = tokio::time::timeout(LEADER_TIMEOUT, http.call(request)).await;
        // Close the client's idle connection, which would otherwise delay the shutdown of its tasks.
        drop(http);
        tasks.shutdown().await;

        let response = response.map_err(|elapsed| unreachable_leader(elapsed.to_string()))??;
        serde_json::from_slice(&response).map_err(Status::internal)
    }
}

/// GET lists the members, POST promotes one, and DELETE removes one.
pub struct MembersEndpoint(pub Arc<EndpointState>);

#[async_trait]
impl Endpoint for MembersEndpoint {
    async fn answer(&self, request: EndpointRequest) -> Result<Value> {
        let masters = &*self.0;
        let is_read = request.method == Method::GET;
        if !is_read && ![Method::POST, Method::DELETE].contains(&request.method) {
            return Err(request.unknown_method());
        }

        let leader = masters.store.leadership().borrow().leader_id;
        let leader = leader.filter(|id| *id != masters.store.member_id());
        match leader.filter(|_| !request.query.flag(FORWARDED)) {
            None if is_read => Ok(masters.list_members()),
            None => masters.promote_or_remove_member(&request).await,
            Some(leader) => match masters.forward_to_leader(leader, &request).await {
                // If the leader is unreachable, return this master's own member list.
                Err(status) if is_read && status.code >= 500 => Ok(masters.list_members()),
                other => other,
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::certificates::tests::temporary_pki;
    use crate::cluster::membership::endpoints::tests::{sample_member_record, test_endpoint_state};
    use crate::store::{Config, Store};

    #[tokio::test]
    async fn an_ambiguous_name_is_rejected() {
        let ((dir, _, pki), tasks) = (temporary_pki(), Tasks::new());
        let store = Store::open(Config::new(dir.path().join("store")), &tasks).await.unwrap();
        for (id, name) in [(1, "a"), (8, "b"), (9, "b")] {
            store.add_learner(id).await.unwrap();
            records::put(&store, id, &sample_member_record(name)).await.unwrap();
        }
        let masters = test_endpoint_state(&store, pki);
        assert_eq!(masters.resolve_member_id("a").unwrap(), 1);
        assert_eq!(masters.resolve_member_id(&id_text(8)).unwrap(), 8);
        assert_eq!(masters.resolve_member_id("c").unwrap_err().code, 404);
        let rejected = masters.resolve_member_id("b").unwrap_err().message;
        assert!(rejected.contains(&id_text(8)) && rejected.contains(&id_text(9)), "{rejected}");
        tasks.shutdown().await;
    }
}
