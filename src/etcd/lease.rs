//! The Lease RPCs.
//!
//! Renewals go through the Raft log, so they work on any member and survive a leader change. They are
//! batched with other writes, so many concurrent renewals share one fsync.

use std::sync::Arc;

use futures::future::BoxFuture;
use futures::stream::{self, Stream, StreamExt};
use rand::Rng;
use tonic::{Status, Streaming};

use super::rpc::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
    LeaseLeasesRequest, LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse, LeaseStatus,
    LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
};
use super::{EtcdServerState, KEYSPACE, status, to_i64};
use crate::store::{Lease, LeaseOp, Op, OpResult, Txn};

/// Minimum lease TTL in seconds: one and a half election timeouts, as in etcd.
const TTL_MIN: i64 = 2;
/// Maximum lease TTL in seconds, as in etcd.
const TTL_MAX: i64 = 9_000_000_000;
/// Maximum number of in-flight lease renewals per LeaseKeepAlive stream.
const RENEWALS_MAX: usize = 256;

/// Commits a lease grant, renewal or revocation. Returns the affected lease, if any, and the store
/// revision.
async fn apply_lease_op(
    etcd: &EtcdServerState,
    op: LeaseOp,
) -> Result<(Option<Lease>, u64), Status> {
    let renews = matches!(op, LeaseOp::Renew { .. });
    let txn = Txn::new(KEYSPACE).then(Op::Lease(op));
    // A renewal may be delayed to share an fsync with other writes.
    let txn = if renews { txn.deferrable() } else { txn };

    let reply = etcd.store.txn(txn).await.map_err(status::from_store_error)?;
    match reply.results.into_iter().next() {
        Some(OpResult::Lease(lease)) => Ok((lease, reply.revision)),
        _ => Err(Status::internal("etcdserver: unexpected operation result")),
    }
}

pub(super) async fn grant(
    etcd: Arc<EtcdServerState>,
    request: LeaseGrantRequest,
) -> Result<LeaseGrantResponse, Status> {
    if request.ttl > TTL_MAX {
        return Err(Status::out_of_range(status::TTL_TOO_LARGE));
    }

    let ttl = request.ttl.max(TTL_MIN);
    let id = match request.id {
        0 => rand::rng().random_range(1..=i64::MAX),
        id => id,
    };

    let op = LeaseOp::Grant { id, ttl: ttl.unsigned_abs() };
    let (lease, revision) = apply_lease_op(&etcd, op).await?;
    if lease.is_none() {
        return Err(Status::failed_precondition(status::LEASE_EXISTS));
    }
    Ok(LeaseGrantResponse { header: etcd.response_header(revision), id, ttl, error: String::new() })
}

pub(super) async fn revoke(
    etcd: Arc<EtcdServerState>,
    request: LeaseRevokeRequest,
) -> Result<LeaseRevokeResponse, Status> {
    let op = LeaseOp::Revoke { id: request.id, renewed: None };
    match apply_lease_op(&etcd, op).await? {
        (Some(_), revision) => Ok(LeaseRevokeResponse { header: etcd.response_header(revision) }),
        (None, _) => Err(Status::not_found(status::NO_LEASE)),
    }
}

/// Serves a LeaseKeepAlive stream. Responses are in request order. An unknown lease has a TTL of 0.
pub(super) fn keep_alive(
    etcd: Arc<EtcdServerState>,
    requests: Streaming<LeaseKeepAliveRequest>,
    end: BoxFuture<'static, &'static str>,
) -> impl Stream<Item = Result<LeaseKeepAliveResponse, Status>> + Send + 'static {
    let responses = requests.map(move |request| {
        let etcd = etcd.clone();
        async move {
            let id = request?.id;
            // Read the header's revision before renewing, so that any expiry of the lease has a later
            // revision than the response.
            let header = etcd.current_header();
            let (lease, _) = apply_lease_op(&etcd, LeaseOp::Renew { id }).await?;
            let ttl = lease.map_or(0, |lease| to_i64(lease.ttl));
            Ok(LeaseKeepAliveResponse { header, id, ttl })
        }
    });

    let responses = Box::pin(responses.buffered(RENEWALS_MAX));
    stream::try_unfold((responses, end), |(mut responses, mut end)| async move {
        tokio::select! {
            response = responses.next() => match response {
                Some(response) => response.map(|response| Some((response, (responses, end)))),
                None => Ok(None),
            },
            reason = &mut end => Err(Status::unavailable(reason)),
        }
    })
}

pub(super) async fn time_to_live(
    etcd: Arc<EtcdServerState>,
    request: LeaseTimeToLiveRequest,
) -> Result<LeaseTimeToLiveResponse, Status> {
    let view = etcd.store.linearizable_view(KEYSPACE).await.map_err(status::from_store_error)?;
    let header = etcd.response_header(view.revision());
    let id = request.id;

    let Some((lease, remaining)) = etcd.store.lease(id) else {
        return Ok(LeaseTimeToLiveResponse { header, id, ttl: -1, ..Default::default() });
    };

    let keys = if request.keys { etcd.store.lease_keys(id) } else { Vec::new() };
    let ttl = to_i64(remaining.as_secs());
    let granted_ttl = to_i64(lease.ttl);
    Ok(LeaseTimeToLiveResponse { header, id, ttl, granted_ttl, keys })
}

pub(super) async fn list_leases(
    etcd: Arc<EtcdServerState>,
    _: LeaseLeasesRequest,
) -> Result<LeaseLeasesResponse, Status> {
    let view = etcd.store.linearizable_view(KEYSPACE).await.map_err(status::from_store_error)?;
    let leases = etcd.store.leases().iter().map(|lease| LeaseStatus { id: lease.id }).collect();
    Ok(LeaseLeasesResponse { header: etcd.response_header(view.revision()), leases })
}
