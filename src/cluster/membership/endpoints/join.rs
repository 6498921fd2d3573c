//! The endpoint at which a new master joins the cluster.
//!
//! The response contains the cluster's private keys, so it requires a master token. Neither a node
//! token nor an administrator's certificate is accepted. Each token admits one master.

use std::sync::Arc;

use async_trait::async_trait;
use http::Method;

use super::EndpointState;
use crate::api::authn::token_use::GetClient;
use crate::api::authz::{Authorizer, Decision};
use crate::api::context::Attributes;
use crate::api::masters::ca_rotation;
use crate::api::masters::records::{self, MemberRecord};
use crate::api::object_store::failure;
use crate::api::server::{Endpoint, EndpointRequest};
use crate::certificates::member::{id_text, parse_id};
use crate::cluster::membership::addresses;
pub use crate::cluster::membership::join::JOIN;
use crate::cluster::membership::join::{JoinRequest, JoinResponse};
use crate::cluster::membership::token::single_use;
use crate::model::pod_traffic;
use crate::object::node_identity::IDENTITY_KEY;
use crate::object::status::{Result, Status};
use crate::object::{Value, meta, rehearsal};
use crate::stdx::encoding::format;
use crate::store::Keyspace;

/// The group of users authenticated with a master token.
pub const GROUP: &str = crate::object::well_known::MASTER_TOKEN_GROUP;

const NOT_A_MASTER_TOKEN: &str =
    "joining as a master requires a master token: create one with `clusterd token create --master`";

/// Allows join requests that carry a master token and denies all other join requests.
pub struct JoinAuthorizer;

#[async_trait]
impl Authorizer for JoinAuthorizer {
    async fn authorize(&self, what: &Attributes) -> Decision {
        let has_master_token = what.user.groups.iter().any(|group| group == GROUP);
        match what.path == JOIN && what.verb == "post" {
            true if has_master_token => {
                Decision::Allow("authenticated with a master token".to_owned())
            }
            true => Decision::Deny(NOT_A_MASTER_TOKEN.to_owned()),
            false => Decision::NoOpinion(String::new()),
        }
    }
}

/// Adds a master as a learner and returns the cluster's keys and settings.
pub(crate) struct JoinEndpoint {
    pub(crate) masters: Arc<EndpointState>,
    /// Returns a client that may change the Secrets of join tokens.
    pub(crate) client: GetClient,
}

#[async_trait]
impl Endpoint for JoinEndpoint {
    async fn answer(&self, request: EndpointRequest) -> Result<Value> {
        if request.method != Method::POST {
            return Err(request.unknown_method());
        }
        if !request.user.groups.iter().any(|group| group == GROUP) {
            return Err(forbidden(NOT_A_MASTER_TOKEN));
        }
        let token_id = request.user.name.strip_prefix("system:bootstrap:");
        let token_id = token_id.ok_or_else(|| forbidden(NOT_A_MASTER_TOKEN))?;

        let supports = request.body["supports"].as_u64().and_then(|n| u32::try_from(n).ok());
        let join_request = serde_json::from_value::<JoinRequest>(request.body);
        let join_request = join_request.map_err(|error| Status::bad_request(error.to_string()))?;
        let id = parse_id(&join_request.id);
        let id = id.ok_or_else(|| Status::bad_request("invalid member ID"))?;
        let record = MemberRecord { removed: false, ..join_request.record };

        let masters = &*self.masters;
        // Do a linearizable read first, so that the checks below see the current membership.
        masters.store.linearizable_view(Keyspace::Internal).await.map_err(failure)?;
        masters.check_join_allowed(id, &record)?;
        masters
            .store
            .check_member_version(supports.unwrap_or(format::INITIAL))
            .map_err(|error| forbidden(error.to_string()))?;

        // A join that the checks have refused leaves the token unused.
        let client =
            (self.client)().ok_or_else(|| Status::unavailable("this master is stopping"))?;
        single_use::reserve(client.as_ref(), token_id, id).await?;

        masters.store.add_learner(id).await.map_err(failure)?;
        // Add the Raft learner before storing its member record (name and URL), because the leader marks
        // the records of non-members as removed.
        records::put(&masters.store, id, &record).await.map_err(failure)?;
        tracing::info!(master = %record.name, url = %record.url, from = ?request.source, "master joined as a learner");

        let recipient = format!("the master {}, which joined at {}", record.name, record.url);
        ca_rotation::note_keys_given_to(&masters.store, &recipient).await?;

        let members = records::list(&masters.store).into_iter();
        let join_response = JoinResponse {
            cluster_id: masters.store.cluster_id().to_owned(),
            keys: masters.pki.shared().map_err(Status::internal)?,
            settings: masters.settings.clone(),
            members: members.map(|(id, record)| (id_text(id), record)).collect(),
        };
        serde_json::to_value(join_response).map_err(Status::internal)
    }
}

fn forbidden(reason: impl Into<String>) -> Status {
    Status::failure(403, "Forbidden", reason)
}

/// Returns whether a Node is ready and bound to an agent's key.
fn is_ready_agent(node: &Value) -> bool {
    let conditions = meta::at(node, &["status", "conditions"]).and_then(Value::as_array);
    let is_ready = |one: &Value| one["type"] == "Ready" && one["status"] == "True";
    !meta::text(node, &["metadata", "annotations", IDENTITY_KEY]).is_empty()
        && conditions.is_some_and(|all| all.iter().any(is_ready))
}

impl EndpointState {
    /// Checks that a master may join with this ID, name and URL.
    fn check_join_allowed(&self, id: u64, record: &MemberRecord) -> Result<()> {
        let port = |record: &MemberRecord| record.host_port().map(|(_, port)| port);
        let own_port = port(&self.own);
        if port(record).is_none() || port(record) != own_port {
            return Err(Status::bad_request(format!(
                "all masters of a cluster must use the same port: start with --https-port {}",
                own_port.unwrap_or(6443)
            )));
        }

        if let Some(address) = record.ip() {
            pod_traffic::check_join(rehearsal::pod_network(&self.settings), address)
                .map_err(|refusal| forbidden(refusal.to_string()))?;
        }

        let known = records::list(&self.store);
        if known.get(&id).is_some_and(|known| known.removed) {
            return Err(forbidden("this master was removed: empty its data directory first"));
        }

        let members = self.store.members();
        if members.contains(id) && !members.learners.contains(&id) {
            // Only voters reach this point: a master that retries an interrupted join is still a learner.
            let id = id_text(id);
            return Err(forbidden(format!(
                "master {id} is already a voter, but has lost its Raft state: remove it first \
                 (clusterd member remove {id}) and empty its data directory"
            )));
        }

        addresses::check_name(&self.store, id, &record.name)
            .map_err(|conflict| forbidden(conflict.to_string()))?;

        let node = self.objects.get("nodes", "", "", &record.name);
        if node.as_ref().is_some_and(|node| is_ready_agent(node)) {
            let name = &record.name;
            return Err(forbidden(format!("an agent is running as node {name}: stop it first")));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use crate::certificates::tests::temporary_pki;
    use crate::cluster::membership::endpoints::tests::{sample_member_record, test_endpoint_state};
    use crate::stdx::tasks::Tasks;
    use crate::store::{Config, Store};

    #[tokio::test]
    async fn a_learner_may_join_again_but_a_voter_may_not() {
        let ((dir, _, pki), tasks) = (temporary_pki(), Tasks::new());
        let store = Store::open(Config::new(dir.path().join("store")), &tasks).await.unwrap();
        store.add_learner(8).await.unwrap();
        let masters = test_endpoint_state(&store, pki);
        masters.check_join_allowed(8, &sample_member_record("b")).unwrap();
        let rejected =
            masters.check_join_allowed(1, &sample_member_record("a")).unwrap_err().message;
        assert!(rejected.contains("member remove"), "{rejected}");
        tasks.shutdown().await;
    }
}
