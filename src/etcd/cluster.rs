//! The MemberList and MoveLeader RPCs.
//!
//! Only a member knows its own client URL, so each one publishes it in the store. Any member can then
//! list the URLs of all.

use std::sync::Arc;

use bytes::Bytes;
use serde_json::{Value, json};
use tonic::Status;

use super::rpc::{
    Member, MemberListRequest, MemberListResponse, MoveLeaderRequest, MoveLeaderResponse,
};
use super::{EtcdServerState, KEYSPACE, Options, status};
use crate::store::{Error, Keyspace, Op, Store, Txn, View};

/// Key prefix of the records that hold each member's name and client URL.
const ENDPOINTS_PREFIX: &str = "etcd/members/";
/// Key prefix of the masters' membership records.
const MASTERS_PREFIX: &str = "members/";

/// Returns the key of a member's record. The ID is 16 hex digits, as elsewhere in the cluster.
fn member_record_key(prefix: &str, id: u64) -> String {
    format!("{prefix}{id:016x}")
}

/// Publishes this member's client URL if it changed. Retries until there is a quorum, so that a master
/// that starts during an election does not exit.
pub(super) async fn publish_client_url(store: &Store, options: &Options) -> Result<(), Error> {
    loop {
        match write_member_record(store, options).await {
            // Retry without backoff: the store already waited for a quorum, and the member record write
            // is idempotent.
            Err(error @ (Error::Timeout | Error::Unknown)) => {
                tracing::info!(%error, "etcd endpoint is waiting for quorum");
            }
            result => return result,
        }
    }
}

async fn write_member_record(store: &Store, options: &Options) -> Result<(), Error> {
    let key = Bytes::from(member_record_key(ENDPOINTS_PREFIX, store.member_id()));
    let record = Bytes::from(json!({"name": options.name, "url": options.url}).to_string());

    // Skip the write if the member record is unchanged: a nearly full disk rejects writes, which must not
    // prevent a master from starting.
    let view = store.linearizable_view(Keyspace::Internal).await?;
    if view.get(&key).is_some_and(|entry| entry.value == record) {
        return Ok(());
    }
    store.txn(Txn::new(Keyspace::Internal).then(Op::put(key, record))).await.map(drop)
}

/// Reads one field of the record stored for member `id` under the key prefix `prefix`.
fn member_field(view: &View, prefix: &str, id: u64, field: &str) -> Option<String> {
    let entry = view.get(member_record_key(prefix, id).as_bytes())?;
    let record: Value = serde_json::from_slice(&entry.value).ok()?;
    record[field].as_str().map(str::to_owned)
}

pub(super) async fn list_members(
    etcd: Arc<EtcdServerState>,
    request: MemberListRequest,
) -> Result<MemberListResponse, Status> {
    if request.linearizable {
        etcd.store.linearizable_view(KEYSPACE).await.map_err(status::from_store_error)?;
    }

    let view = etcd.store.view(Keyspace::Internal);
    let members = etcd.store.members();
    let mut ids: Vec<u64> = members.ids().collect();
    ids.sort_unstable();
    ids.dedup();

    let member = |id: u64| Member {
        id,
        name: member_field(&view, ENDPOINTS_PREFIX, id, "name")
            .or_else(|| member_field(&view, MASTERS_PREFIX, id, "name"))
            .unwrap_or_default(),
        peer_urls: member_field(&view, MASTERS_PREFIX, id, "url").into_iter().collect(),
        client_urls: member_field(&view, ENDPOINTS_PREFIX, id, "url").into_iter().collect(),
        is_learner: members.learners.contains(&id),
    };
    let members = ids.into_iter().map(member).collect();
    Ok(MemberListResponse { header: etcd.current_header(), members })
}

/// Transfers leadership. Unlike in etcd, any member accepts this request, not only the leader.
pub(super) async fn move_leader(
    etcd: Arc<EtcdServerState>,
    request: MoveLeaderRequest,
) -> Result<MoveLeaderResponse, Status> {
    match etcd.store.transfer_leadership(Some(request.target_id)).await {
        Ok(()) => Ok(MoveLeaderResponse { header: etcd.current_header() }),
        Err(Error::Invalid(_)) => Err(Status::failed_precondition(status::BAD_LEADER)),
        Err(error) => Err(status::from_store_error(error)),
    }
}
