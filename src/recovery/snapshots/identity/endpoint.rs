//! Serves the cluster's identity. GET returns it, also without a quorum. POST carries out `clusterd snapshot
//! take-over`.

use async_trait::async_trait;
use http::Method;

use super::first_start::release_cron_jobs;
use super::original::Answer;
pub(crate) use super::original::PATH;
use super::{Lookout, is_settled, read, record_in, replace};
use crate::api::object_store::failure;
use crate::api::server::{Endpoint, EndpointRequest};
use crate::model::cluster_identity::{Addresses, Sighting};
use crate::object::Value;
use crate::object::status::{Result, Status};
use crate::store::Keyspace;

#[async_trait]
impl Endpoint for Lookout {
    async fn answer(&self, request: EndpointRequest) -> Result<Value> {
        match request.method {
            Method::GET => {}
            Method::POST => take_over(self, &request).await?,
            _ => return Err(request.unknown_method()),
        }

        let has_leader = self.store.leadership().borrow().leader_id.is_some();
        let answer = Answer { cluster: read(&self.store), has_leader };
        serde_json::to_value(answer).map_err(Status::internal)
    }
}

async fn take_over(lookout: &Lookout, request: &EndpointRequest) -> Result<()> {
    let store = &lookout.store;
    let view = store.linearizable_view(Keyspace::Internal).await.map_err(failure)?;
    let mut record = record_in(&view, store.cluster_id());

    if !is_settled(&view) {
        return refuse("the leader has not recorded the cluster's identity: see its log");
    }
    if record.identity.ancestors.is_empty() {
        return refuse(
            "this cluster was not restored from a snapshot: use the restored master's kubeconfig",
        );
    }
    if record.identity.is_rehearsal {
        return refuse("a rehearsal cannot take over: restore the snapshot without --rehearsal");
    }
    if record.identity.has_taken_over {
        return Ok(());
    }
    if !request.query.flag("force") && lookout.look(&record).await == Sighting::WithLeader {
        let masters = Vec::from_iter(record.original_masters).join(", ");
        return refuse(&format!(
            "the original cluster is running and has a leader: stop its masters (they were {masters}), \
             or pass --force to compete for its addresses and expire its volume backups"
        ));
    }

    // This comes first, because a repeated take-over does nothing once the record is written.
    release_cron_jobs(store).await.map_err(|error| Status::internal(format!("{error:#}")))?;

    // From now on, the original's backups expire and its addresses are taken. An administrator has declared
    // it gone, and unless that was forced, none of its masters has reported a leader.
    record.identity.has_taken_over = true;
    record.addresses = Addresses::All;
    record.original_masters.clear();
    if !replace(store, &view, &record).await.map_err(failure)? {
        return refuse("the cluster's identity has changed meanwhile: try again");
    }
    tracing::info!(user = %request.user.name, "this cluster has taken over from its original");
    Ok(())
}

fn refuse(reason: &str) -> Result<()> {
    Err(Status::failure(409, "Conflict", reason))
}
