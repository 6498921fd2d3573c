//! The masters' side of joining, and the list of members: two paths beside the API.
//!
//! Who has the cluster's keys *is* the cluster, so only a token that was made for masters opens the
//! first path: no node's, and no administrator's certificate either. The second is for who may do
//! everything. Whichever master is asked, the one that leads answers: it alone knows how far the
//! others are, and whether their copies of the state are the same.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use http::{Method, Request, header};
use http_body_util::Full;
use serde_json::json;

use super::book::{self, Record, all_of};
use super::join::{Admission, Application};
use crate::api::authz::{Authorizer, Decision};
use crate::api::context::Attributes;
use crate::api::data::failure;
use crate::api::objects::SharedObjects;
use crate::api::pki::member::{id_text, parse_id};
use crate::api::pki::{Leaf, Pki};
use crate::api::server::own::{Endpoint, Question};
use crate::client::http::Http;
use crate::client::kubeconfig::Access;
use crate::controllers::IDENTITY_KEY;
use crate::object::status::{Result, Status};
use crate::object::{Value, meta};
use crate::stdx::format;
use crate::stdx::tasks::Tasks;
use crate::store::{Keyspace, Store};

/// Where one becomes a master.
pub const JOIN: &str = "/clusterd/v1/join";
/// Where the masters are listed, promoted and removed.
pub const MEMBERS: &str = "/clusterd/v1/members";
/// The group of those who hold a token for masters.
pub const GROUP: &str = "system:bootstrappers:clusterd:masters";
const NO_TOKEN_FOR_MASTERS: &str =
    "this is no token for masters: make one with `clusterd token create --master`";
/// How long the leader may take to answer for another master.
const LEADER_TIMEOUT: Duration = Duration::from_secs(20);
/// The parameter of a question that another master has passed on: it goes no further.
const PASSED_ON: &str = "passed";

/// Lets holders of a token for masters knock, and nobody else.
pub struct Porter;

#[async_trait]
impl Authorizer for Porter {
    async fn authorize(&self, what: &Attributes) -> Decision {
        let is_known = what.user.groups.iter().any(|group| group == GROUP);
        match what.path == JOIN && what.verb == "post" {
            true if is_known => Decision::Allow("a token for masters".to_owned()),
            true => Decision::Deny(NO_TOKEN_FOR_MASTERS.to_owned()),
            false => Decision::NoOpinion(String::new()),
        }
    }
}

/// What both paths know.
pub struct Masters {
    /// The store, which knows who takes part.
    pub store: Store,
    /// The cluster's keys.
    pub pki: Arc<Pki>,
    /// The Nodes, among others.
    pub objects: SharedObjects,
    /// What is the same on all machines.
    pub settings: Value,
    /// This master's own record.
    pub own: Record,
}

/// Answers at [`JOIN`].
pub struct Door(pub Arc<Masters>);

#[async_trait]
impl Endpoint for Door {
    async fn answer(&self, question: Question) -> Result<Value> {
        if question.method != Method::POST {
            return Err(question.unknown_method());
        }
        if !question.user.groups.iter().any(|group| group == GROUP) {
            return Err(refused(NO_TOKEN_FOR_MASTERS));
        }
        let supports = question.body["supports"].as_u64().and_then(|n| u32::try_from(n).ok());
        let application = serde_json::from_value::<Application>(question.body);
        let application = application.map_err(|error| Status::bad_request(error.to_string()))?;
        let id = parse_id(&application.id);
        let id = id.ok_or_else(|| Status::bad_request("the id is no member's number"))?;
        let record = Record { removed: false, ..application.record };
        let masters = &*self.0;
        // What is checked must be true now, and not only as far as this master has heard.
        masters.store.linearizable_view(Keyspace::Internal).await.map_err(failure)?;
        masters.check(id, &record)?;
        masters.store.admit_version(supports.unwrap_or(format::INITIAL)).map_err(refused)?;
        masters.store.add_learner(id).await.map_err(failure)?;
        // Behind it: a record without a member would be taken for a removed one's.
        book::put(&masters.store, id, &record).await.map_err(failure)?;
        tracing::info!(master = %record.name, url = %record.url, from = ?question.source, "joins");
        let members = book::records(&masters.store).into_iter();
        let admission = Admission {
            cluster_id: masters.store.cluster_id().to_owned(),
            keys: masters.pki.shared().map_err(Status::internal)?,
            settings: masters.settings.clone(),
            members: members.map(|(id, record)| (id_text(id), record)).collect(),
        };
        serde_json::to_value(admission).map_err(Status::internal)
    }
}

fn refused(why: impl Into<String>) -> Status {
    Status::failure(403, "Forbidden", why)
}

impl Masters {
    /// Whether this master may come as who it says.
    fn check(&self, id: u64, record: &Record) -> Result<()> {
        let port = |record: &Record| record.place().map(|(_, port)| port);
        let own_port = port(&self.own);
        if port(record).is_none() || port(record) != own_port {
            return Err(Status::bad_request(format!(
                "all masters of a cluster use the same port: start with --https-port {}",
                own_port.unwrap_or(6443)
            )));
        }
        let known = book::records(&self.store);
        if known.get(&id).is_some_and(|known| known.removed) {
            return Err(refused("this master was removed: empty its data directory first"));
        }
        let members = self.store.members();
        if members.contains(id) && !members.learners.contains(&id) {
            // One that was let in before and never got here has no vote yet.
            let id = id_text(id);
            return Err(refused(format!(
                "master {id} votes already, and has lost what it promised with its store: remove it \
                 first (clusterd member remove {id}), and empty its data directory"
            )));
        }
        book::check_name(&self.store, id, &record.name).map_err(refused)?;
        let node = self.objects.get("nodes", "", "", &record.name);
        let is_agents = node.as_ref().is_some_and(|node| {
            let conditions = meta::at(node, &["status", "conditions"]).and_then(Value::as_array);
            let ready = json!("True");
            let is_ready = |one: &Value| one["type"] == "Ready" && one["status"] == ready;
            !meta::text(node, &["metadata", "annotations", IDENTITY_KEY]).is_empty()
                && conditions.is_some_and(|all| all.iter().any(is_ready))
        });
        if is_agents {
            let name = &record.name;
            return Err(refused(format!("an agent runs as node {name}: stop it first")));
        }
        Ok(())
    }

    /// The members as this master sees them.
    fn list(&self) -> Value {
        let (members, records) = (self.store.members(), book::records(&self.store));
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
        let named = book::named(&self.store, text);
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
        let record = book::records(&self.store).remove(&leader);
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
    use crate::api::objects::StoreObjects;
    use crate::api::pki::tests::temporary;
    use crate::store::Config;

    fn masters(store: &Store, pki: Pki) -> Masters {
        Masters {
            store: store.clone(),
            pki: Arc::new(pki),
            objects: Arc::new(StoreObjects::new(store.clone())),
            settings: Value::Null,
            own: record("a"),
        }
    }

    fn record(name: &str) -> Record {
        let url = "https://192.0.2.1:6443".to_owned();
        Record { name: name.to_owned(), url, ..Record::default() }
    }

    #[tokio::test]
    async fn who_has_a_vote_is_not_let_in_again_and_who_never_arrived_is() {
        let ((dir, _, pki), tasks) = (temporary(), Tasks::new());
        let store = Store::open(Config::new(dir.path().join("store")), &tasks).await.unwrap();
        store.add_learner(8).await.unwrap();
        let masters = masters(&store, pki);
        masters.check(8, &record("b")).unwrap();
        let refused = masters.check(1, &record("a")).unwrap_err().message;
        assert!(refused.contains("member remove"), "{refused}");
        tasks.shutdown().await;
    }

    #[tokio::test]
    async fn a_name_that_two_masters_have_means_neither() {
        let ((dir, _, pki), tasks) = (temporary(), Tasks::new());
        let store = Store::open(Config::new(dir.path().join("store")), &tasks).await.unwrap();
        for (id, name) in [(1, "a"), (8, "b"), (9, "b")] {
            store.add_learner(id).await.unwrap();
            book::put(&store, id, &record(name)).await.unwrap();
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
