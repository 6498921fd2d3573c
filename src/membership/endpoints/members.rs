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

use super::Masters;
use crate::api::data::failure;
use crate::api::masters::records;
use crate::api::pki::Leaf;
use crate::api::pki::member::{id_text, parse_id};
use crate::api::server::own::{Endpoint, Question};
use crate::client::http::Http;
use crate::client::kubeconfig::Access;
use crate::membership::addresses::{self, all_of};
use crate::object::status::{Result, Status};
use crate::object::{Value, meta};
use crate::stdx::tasks::Tasks;

/// Where the masters are listed, promoted and removed.
pub const MEMBERS: &str = "/clusterd/v1/members";

/// How long the leader may take to answer for another master.
const LEADER_TIMEOUT: Duration = Duration::from_secs(20);

/// The parameter of a question that another master has passed on: it goes no further.
const PASSED_ON: &str = "passed";

impl Masters {
    /// The members as this master sees them.
    fn list(&self) -> Value {
        let (members, records) = (self.store.members(), records::list(&self.store));
        let leader = self.store.leadership().borrow().leader_id;
        let (progress, consistency) = (self.store.progress(), self.store.consistency());
        let row = |id: &u64| {
            let record = records.get(id).cloned().unwrap_or_default();
            let is_voter = members.voters.contains(id);
            let leaves = !is_voter && members.outgoing.contains(id);
            let role = match (is_voter, leaves) {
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
        let rows: Vec<Value> = all_of(&members).iter().map(row).collect();
        json!({"clusterId": self.store.cluster_id(), "asked": id_text(self.store.member_id()),
            "members": rows})
    }

    /// The member of this name or number.
    fn find(&self, text: &str) -> Result<u64> {
        if let Some(id) = parse_id(text).filter(|id| self.store.members().contains(*id)) {
            return Ok(id);
        }
        let named = addresses::named(&self.store, text);
        match named[..] {
            [id] => Ok(id),
            [] => {
                let why = format!("no master has the name or number {text:?}");
                Err(Status::failure(404, "NotFound", why))
            }
            _ => {
                let numbers: Vec<String> = named.iter().copied().map(id_text).collect();
                Err(Status::bad_request(format!(
                    "{} masters have the name {text:?}: say which one by its number, {}",
                    numbers.len(),
                    numbers.join(" or ")
                )))
            }
        }
    }

    async fn change(&self, question: &Question) -> Result<Value> {
        let member = |field: &str| self.find(meta::text(&question.body, &[field]));
        if question.method == Method::DELETE {
            let id = member("member")?;
            if id == self.store.member_id() && self.store.members().voters.len() > 1 {
                // Who is gone cannot say who is left.
                let leader = self.hand_over().await?;
                return self.ask_leader(leader, question).await;
            }
            let named = |mut status: Status| {
                let name = meta::text(&question.body, &["member"]);
                status.message = status.message.replace(&id.to_string(), name);
                status
            };
            self.store.remove(id).await.map_err(failure).map_err(named)?;
        } else {
            self.store.promote(member("promote")?).await.map_err(failure)?;
        }
        Ok(self.list())
    }

    /// Lets another master lead; gives its number.
    async fn hand_over(&self) -> Result<u64> {
        self.store.transfer_leadership(None).await.map_err(failure)?;
        let own = self.store.member_id();
        let other = |leader: Option<u64>| leader.filter(|id| *id != own);
        let mut leadership = self.store.leadership();
        let found = leadership.wait_for(|now| other(now.leader_id).is_some());
        let found = tokio::time::timeout(LEADER_TIMEOUT, found).await;
        let found = found.ok().and_then(|found| found.ok().and_then(|now| other(now.leader_id)));
        found.ok_or_else(|| Status::unavailable("no other master has taken over; try again"))
    }

    /// Passes a question on to the master that leads.
    async fn ask_leader(&self, leader: u64, question: &Question) -> Result<Value> {
        let unreached = |why: String| {
            let text =
                format!("the master that leads ({}) does not answer: {why}", id_text(leader));
            Status::unavailable(text)
        };
        let record = records::list(&self.store).remove(&leader);
        let record = record.ok_or_else(|| unreached("its address is unknown".to_owned()))?;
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
        let body = match &question.body {
            Value::Null => Bytes::new(),
            body => crate::api::body::to_bytes(body).into(),
        };
        let request = Request::builder()
            .method(question.method.clone())
            .uri(format!("{MEMBERS}?{PASSED_ON}=true"))
            .header(header::CONTENT_TYPE, "application/json")
            .body(Full::new(body))
            .map_err(Status::internal)?;
        let answer = tokio::time::timeout(LEADER_TIMEOUT, http.call(request)).await;
        // Its idle connection would be waited for.
        drop(http);
        tasks.shutdown().await;
        let answer = answer.map_err(|late| unreached(late.to_string()))??;
        serde_json::from_slice(&answer).map_err(Status::internal)
    }
}

/// Answers at [`MEMBERS`].
pub struct Members(pub Arc<Masters>);

#[async_trait]
impl Endpoint for Members {
    async fn answer(&self, question: Question) -> Result<Value> {
        let masters = &*self.0;
        let reads = question.method == Method::GET;
        if !reads && ![Method::POST, Method::DELETE].contains(&question.method) {
            return Err(question.unknown_method());
        }
        let leader = masters.store.leadership().borrow().leader_id;
        let leader = leader.filter(|id| *id != masters.store.member_id());
        match leader.filter(|_| !question.query.flag(PASSED_ON)) {
            None if reads => Ok(masters.list()),
            None => masters.change(&question).await,
            Some(leader) => match masters.ask_leader(leader, &question).await {
                // Better what this one knows than nothing.
                Err(status) if reads && status.code >= 500 => Ok(masters.list()),
                other => other,
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::pki::tests::temporary;
    use crate::membership::endpoints::tests::{masters, record};
    use crate::store::{Config, Store};

    #[tokio::test]
    async fn a_name_that_two_masters_have_means_neither() {
        let ((dir, _, pki), tasks) = (temporary(), Tasks::new());
        let store = Store::open(Config::new(dir.path().join("store")), &tasks).await.unwrap();
        for (id, name) in [(1, "a"), (8, "b"), (9, "b")] {
            store.add_learner(id).await.unwrap();
            records::put(&store, id, &record(name)).await.unwrap();
        }
        let masters = masters(&store, pki);
        assert_eq!(masters.find("a").unwrap(), 1);
        assert_eq!(masters.find(&id_text(8)).unwrap(), 8);
        assert_eq!(masters.find("c").unwrap_err().code, 404);
        let refused = masters.find("b").unwrap_err().message;
        assert!(refused.contains(&id_text(8)) && refused.contains(&id_text(9)), "{refused}");
        tasks.shutdown().await;
    }
}
