//! The endpoint at which a new master joins the cluster.
//!
//! The response contains the cluster's private keys, so it requires a master token. Neither a node
//! token nor an administrator's certificate is accepted.

use std::sync::Arc;

use async_trait::async_trait;
use http::Method;
use serde_json::json;

use super::Masters;
use crate::api::authz::{Authorizer, Decision};
use crate::api::context::Attributes;
use crate::api::data::failure;
use crate::api::masters::records::{self, Record};
use crate::api::pki::member::{id_text, parse_id};
use crate::api::server::own::{Endpoint, Question};
use crate::membership::addresses;
use crate::membership::join::{Admission, Application};
use crate::object::node_identity::IDENTITY_KEY;
use crate::object::status::{Result, Status};
use crate::object::{Value, meta};
use crate::stdx::format;
use crate::store::Keyspace;

/// Where one becomes a master.
pub const JOIN: &str = "/clusterd/v1/join";

/// The group of those who hold a token for masters.
pub const GROUP: &str = "system:bootstrappers:clusterd:masters";

const NO_TOKEN_FOR_MASTERS: &str =
    "this is no token for masters: make one with `clusterd token create --master`";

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
        records::put(&masters.store, id, &record).await.map_err(failure)?;
        tracing::info!(master = %record.name, url = %record.url, from = ?question.source, "joins");
        let members = records::list(&masters.store).into_iter();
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
        let known = records::list(&self.store);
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
        addresses::check_name(&self.store, id, &record.name).map_err(refused)?;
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
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::pki::tests::temporary;
    use crate::membership::endpoints::tests::{masters, record};
    use crate::stdx::tasks::Tasks;
    use crate::store::{Config, Store};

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
}
