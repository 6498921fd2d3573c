//! The members, as etcd's clients list them, and handing leadership over.
//!
//! Why each writes its own row: only a member knows where its endpoint listens, and a client that asks
//! one of them wants to reach all.

use std::sync::Arc;

use bytes::Bytes;
use serde_json::{Value, json};
use tonic::Status;

use super::rpc::{
    Member, MemberListRequest, MemberListResponse, MoveLeaderRequest, MoveLeaderResponse,
};
use super::{Etcd, Options, SPACE, status};
use crate::store::{Error, Keyspace, Op, Store, Txn, View};

/// Rows of the endpoints.
const ENDPOINTS: &str = "etcd/members/";
/// Rows that masters keep about themselves.
const MASTERS: &str = "members/";

/// A member's row: ids are written as everywhere in the cluster.
fn row_key(prefix: &str, id: u64) -> String {
    format!("{prefix}{id:016x}")
}

/// Tells the other members where this endpoint is, if that is news. It waits for a majority: a master
/// that starts during an election must not end over it.
pub(super) async fn announce(store: &Store, options: &Options) -> Result<(), Error> {
    loop {
        match write_row(store, options).await {
            // The store has done the waiting, and the same row twice does no harm.
            Err(error @ (Error::Timeout | Error::Unknown)) => {
                tracing::info!("the etcd endpoint waits for the other masters: {error}");
            }
            done => return done,
        }
    }
}

async fn write_row(store: &Store, options: &Options) -> Result<(), Error> {
    let key = Bytes::from(row_key(ENDPOINTS, store.member_id()));
    let row = Bytes::from(json!({"name": options.name, "url": options.url}).to_string());
    // Read first: a nearly full disk refuses what could write, and must not keep a master from starting.
    let view = store.linearizable_view(Keyspace::Internal).await?;
    if view.get(&key).is_some_and(|entry| entry.value == row) {
        return Ok(());
    }
    store.txn(Txn::new(Keyspace::Internal).then(Op::put(key, row))).await.map(drop)
}

/// A field of a member's row, where there is one.
fn told(view: &View, prefix: &str, id: u64, field: &str) -> Option<String> {
    let entry = view.get(row_key(prefix, id).as_bytes())?;
    let row: Value = serde_json::from_slice(&entry.value).ok()?;
    row[field].as_str().map(str::to_owned)
}

pub(super) async fn members(
    etcd: Arc<Etcd>,
    request: MemberListRequest,
) -> Result<MemberListResponse, Status> {
    if request.linearizable {
        etcd.store.linearizable_view(SPACE).await.map_err(status::of)?;
    }
    let view = etcd.store.view(Keyspace::Internal);
    let members = etcd.store.members();
    let mut ids: Vec<u64> = members.ids().collect();
    ids.sort_unstable();
    ids.dedup();
    let member = |id: u64| Member {
        id,
        name: told(&view, ENDPOINTS, id, "name")
            .or_else(|| told(&view, MASTERS, id, "name"))
            .unwrap_or_default(),
        peer_urls: told(&view, MASTERS, id, "url").into_iter().collect(),
        client_urls: told(&view, ENDPOINTS, id, "url").into_iter().collect(),
        is_learner: members.learners.contains(&id),
    };
    let members = ids.into_iter().map(member).collect();
    Ok(MemberListResponse { header: etcd.current_header(), members })
}

/// Unlike etcd's, every member takes this, not the leader alone.
pub(super) async fn move_leader(
    etcd: Arc<Etcd>,
    request: MoveLeaderRequest,
) -> Result<MoveLeaderResponse, Status> {
    match etcd.store.transfer_leadership(Some(request.target_id)).await {
        Ok(()) => Ok(MoveLeaderResponse { header: etcd.current_header() }),
        Err(Error::Invalid(_)) => Err(Status::failed_precondition(status::BAD_LEADER)),
        Err(error) => Err(status::of(error)),
    }
}
