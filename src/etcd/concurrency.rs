//! etcd's Lock and Election services.
//!
//! They use the same keys as etcd, so they interoperate with client-side locks (`etcdctl lock`, the Go
//! concurrency package). Each waiter creates a leased key under the name's prefix. The oldest key holds
//! the lock or is the leader. Every other waiter watches only its predecessor, so a release wakes one
//! waiter.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::{self, Stream};
use tokio::sync::oneshot;
use tonic::Status;

use super::kv::{self, key_value};
use super::rpc::{
    CampaignRequest, CampaignResponse, DeleteRangeRequest, LeaderKey, LeaderRequest,
    LeaderResponse, LeaseGrantRequest, LockRequest, LockResponse, ProclaimRequest,
    ProclaimResponse, ResignRequest, ResignResponse, UnlockRequest, UnlockResponse,
};
use super::{EtcdServerState, KEYSPACE, lease, status, to_i64};
use crate::store::{Compare, Entry, Event, EventKind, KeyRange, Op, OpResult, Txn, View, Watcher};

/// TTL in seconds of the lease granted to a caller that has none, as in etcd. It is never renewed.
const LEASE_TTL: i64 = 60;

const EXPIRED: &str = "mutex: session is expired";
const NOT_LEADER: &str = "election: not leader";
const NO_LEADER: &str = "election: no leader";
const NO_LEADER_KEY: &str = "\"leader\" field must be provided";

pub(super) async fn lock(
    etcd: Arc<EtcdServerState>,
    request: LockRequest,
) -> Result<LockResponse, Status> {
    let own_key = acquire(&etcd, &request.name, request.lease, Bytes::new()).await?;
    let revision = revision_if_held(&etcd, &own_key).ok_or_else(|| Status::unknown(EXPIRED))?;
    Ok(LockResponse { header: etcd.response_header(revision), key: own_key.key.clone() })
}

pub(super) async fn unlock(
    etcd: Arc<EtcdServerState>,
    request: UnlockRequest,
) -> Result<UnlockResponse, Status> {
    let delete = DeleteRangeRequest { key: request.key, ..DeleteRangeRequest::default() };
    let response = kv::delete_range(etcd, delete).await?;
    Ok(UnlockResponse { header: response.header })
}

pub(super) async fn campaign(
    etcd: Arc<EtcdServerState>,
    request: CampaignRequest,
) -> Result<CampaignResponse, Status> {
    kv::check_size(&request)?;
    let own_key = acquire(&etcd, &request.name, request.lease, request.value).await?;
    let revision = revision_if_held(&etcd, &own_key).ok_or_else(|| Status::unknown(NOT_LEADER))?;

    let key = own_key.key.clone();
    let rev = to_i64(own_key.create_revision);
    let lease = own_key.lease;
    let leader = Some(LeaderKey { name: request.name, key, rev, lease });
    Ok(CampaignResponse { header: etcd.response_header(revision), leader })
}

pub(super) async fn proclaim(
    etcd: Arc<EtcdServerState>,
    request: ProclaimRequest,
) -> Result<ProclaimResponse, Status> {
    kv::check_size(&request)?;
    let leader = request.leader.ok_or_else(|| Status::unknown(NO_LEADER_KEY))?;
    let lease = lease_or_new(&etcd, leader.lease).await?;
    let revision = update_if_create_rev_matches(
        &etcd,
        leader.key,
        leader.rev.cast_unsigned(),
        lease,
        request.value,
    )
    .await?;
    Ok(ProclaimResponse { header: etcd.response_header(revision) })
}

pub(super) async fn resign(
    etcd: Arc<EtcdServerState>,
    request: ResignRequest,
) -> Result<ResignResponse, Status> {
    let leader = request.leader.ok_or_else(|| Status::unknown(NO_LEADER_KEY))?;
    let txn = delete_if_created_at(leader.key, leader.rev.cast_unsigned());
    let reply = etcd.store.txn(txn).await.map_err(status::from_store_error)?;
    Ok(ResignResponse { header: etcd.response_header(reply.revision) })
}

pub(super) async fn leader(
    etcd: Arc<EtcdServerState>,
    request: LeaderRequest,
) -> Result<LeaderResponse, Status> {
    let view = etcd.store.linearizable_view(KEYSPACE).await.map_err(status::from_store_error)?;
    let leader = oldest_waiter(&view, &waiter_range(&request.name))
        .ok_or_else(|| Status::unknown(NO_LEADER))?;
    Ok(leader_response(&etcd, view.revision(), &leader))
}

/// Serves the Observe RPC: streams the election leader's value, starting with the current one.
pub(super) fn observe(
    etcd: Arc<EtcdServerState>,
    request: LeaderRequest,
    end: BoxFuture<'static, &'static str>,
) -> impl Stream<Item = Result<LeaderResponse, Status>> + Send + 'static {
    let queue = waiter_range(&request.name);
    let observer = ElectionObserver { etcd, queue, leader: None, ready: VecDeque::new() };
    stream::try_unfold((observer, end), |(mut observer, mut end)| async move {
        tokio::select! {
            result = observer.next() => result.map(|item| Some((item, (observer, end)))),
            reason = &mut end => Err(Status::unavailable(reason)),
        }
    })
}

/// Returns the key range of the waiters for a lock or election.
fn waiter_range(name: &Bytes) -> KeyRange {
    KeyRange::prefix([&name[..], b"/"].concat())
}

fn oldest_waiter(view: &View, queue: &KeyRange) -> Option<Arc<Entry>> {
    view.range(queue, None).min_by_key(|entry| entry.create_revision)
}

fn leader_response(etcd: &EtcdServerState, revision: u64, leader: &Entry) -> LeaderResponse {
    LeaderResponse { header: etcd.response_header(revision), kv: Some(key_value(leader)) }
}

async fn lease_or_new(etcd: &Arc<EtcdServerState>, id: i64) -> Result<i64, Status> {
    if id != 0 {
        return Ok(id);
    }
    let request = LeaseGrantRequest { ttl: LEASE_TTL, id };
    Ok(lease::grant(etcd.clone(), request).await?.id)
}

/// Acquires a lock or wins an election: creates a key under the prefix `name` and waits until that key
/// has the lowest create revision.
///
/// This runs in its own task so that the key is deleted if the caller disconnects, even during the write.
/// Otherwise later waiters would be blocked until the lease expires.
async fn acquire(
    etcd: &Arc<EtcdServerState>,
    name: &Bytes,
    lease: i64,
    value: Bytes,
) -> Result<Arc<Entry>, Status> {
    let queue = waiter_range(name);
    let lease = lease_or_new(etcd, lease).await?;

    let (mut sender, receiver) = oneshot::channel();
    let server = etcd.clone();
    etcd.tasks.spawn_once("etcd lock waiter", async move {
        let outcome = match put_waiter_key(&server, &queue, lease, value).await {
            Ok(own_key) => tokio::select! {
                biased;
                first = wait_for_turn(&server, &queue, &own_key) => first.map(|()| own_key),
                () = server.stop.cancelled() => Err(Status::unavailable(status::STOPPED)),
                () = sender.closed() => {
                    // If this delete fails, the waiter's key is still removed when its lease expires.
                    let txn = delete_if_created_at(own_key.key.clone(), own_key.create_revision);
                    let _ = server.store.txn(txn).await;
                    return;
                }
            },
            Err(error) => Err(error),
        };
        // If the caller just disconnected, it holds the lock until its lease expires, as in etcd.
        let _ = sender.send(outcome);
    });

    receiver.await.unwrap_or_else(|_| Err(Status::unavailable(status::STOPPED)))
}

/// Creates the key that queues the holder of `lease` for a lock or election, or updates the key's value
/// if it exists.
async fn put_waiter_key(
    etcd: &EtcdServerState,
    queue: &KeyRange,
    lease: i64,
    value: Bytes,
) -> Result<Arc<Entry>, Status> {
    let key = Bytes::from([&queue.start[..], format!("{lease:x}").as_bytes()].concat());
    let absent = Compare::CreateRevision { key: key.clone(), equals: 0 };
    let put = Op::PutLeased { key: key.clone(), value: Some(value.clone()), lease: Some(lease) };
    let txn = Txn::new(KEYSPACE).when(absent).then(put).otherwise(Op::Get { key });

    let reply = etcd.store.txn(txn).await.map_err(status::from_store_error)?;
    let own_key = match reply.results.into_iter().next() {
        Some(OpResult::Put { entry, .. } | OpResult::Get { entry: Some(entry) }) => entry,
        _ => return Err(Status::internal("etcdserver: unexpected operation result")),
    };

    if own_key.value != value {
        update_if_create_rev_matches(
            etcd,
            own_key.key.clone(),
            own_key.create_revision,
            lease,
            value,
        )
        .await?;
    }
    Ok(own_key)
}

async fn wait_for_turn(
    etcd: &EtcdServerState,
    queue: &KeyRange,
    own_key: &Entry,
) -> Result<(), Status> {
    loop {
        let view = etcd.store.view(KEYSPACE);
        let older = |entry: &Arc<Entry>| entry.create_revision < own_key.create_revision;
        let older = view.range(queue, None).filter(older);
        let Some(predecessor) = older.max_by_key(|entry| entry.create_revision) else {
            return Ok(());
        };

        let key = KeyRange::key(predecessor.key.clone());
        let revision = view.revision();
        // Waiting for the lock may take long, so release the store snapshot, which pins an old revision
        // in memory.
        drop((predecessor, view));
        wait_for_change(etcd, key, revision).await?;
    }
}

/// Returns the store's current revision, or `None` if the waiter's key was deleted, for example because
/// its lease expired.
fn revision_if_held(etcd: &EtcdServerState, own_key: &Entry) -> Option<u64> {
    let view = etcd.store.view(KEYSPACE);
    let current = view.get(&own_key.key)?;
    (current.create_revision == own_key.create_revision).then(|| view.revision())
}

/// Updates a key's value if its create revision still matches.
async fn update_if_create_rev_matches(
    etcd: &EtcdServerState,
    key: Bytes,
    created: u64,
    lease: i64,
    value: Bytes,
) -> Result<u64, Status> {
    let txn = Txn::new(KEYSPACE)
        .when(Compare::CreateRevision { key: key.clone(), equals: created })
        .then(Op::PutLeased { key, value: Some(value), lease: Some(lease) });
    let reply = etcd.store.txn(txn).await.map_err(status::from_store_error)?;
    if reply.succeeded { Ok(reply.revision) } else { Err(Status::unknown(NOT_LEADER)) }
}

/// Builds a transaction that deletes a key if its create revision still matches.
fn delete_if_created_at(key: Bytes, created: u64) -> Txn {
    Txn::new(KEYSPACE)
        .when(Compare::CreateRevision { key: key.clone(), equals: created })
        .then(Op::delete(key))
}

/// Waits for a change in `range` after `revision`.
async fn wait_for_change(
    etcd: &EtcdServerState,
    range: KeyRange,
    revision: u64,
) -> Result<(), Status> {
    match etcd.store.watch(KEYSPACE, range, revision) {
        Ok(mut watcher) => next_events(&mut watcher).await.map(drop),
        // The revision was compacted, so the caller should re-read the state.
        Err(_) => Ok(()),
    }
}

/// Returns the next watch events. An empty result means that the watch's revision was compacted, so the
/// caller must read the keys again.
async fn next_events(watcher: &mut Watcher) -> Result<Vec<Event>, Status> {
    let events = watcher.next().await.ok_or_else(|| Status::unavailable(status::STOPPED))?;
    Ok(events.unwrap_or_default())
}

/// The state of an Observe stream.
struct ElectionObserver {
    etcd: Arc<EtcdServerState>,
    queue: KeyRange,
    /// A watch on the leader's key, while there is a leader.
    leader: Option<Watcher>,
    ready: VecDeque<LeaderResponse>,
}

impl ElectionObserver {
    async fn next(&mut self) -> Result<LeaderResponse, Status> {
        loop {
            if let Some(response) = self.ready.pop_front() {
                return Ok(response);
            }
            let Some(leader) = &mut self.leader else {
                self.watch_leader().await?;
                continue;
            };

            let events = next_events(leader).await?;
            let values = events.iter().take_while(|event| event.kind == EventKind::Put);
            let etcd = &self.etcd;
            self.ready
                .extend(values.map(|event| leader_response(etcd, event.revision, &event.entry)));

            let deleted = events.iter().any(|event| event.kind == EventKind::Delete);
            if deleted || events.is_empty() {
                self.leader = None;
            }
        }
    }

    /// Starts watching the election leader's key or, if there is no leader, waits for a candidate.
    async fn watch_leader(&mut self) -> Result<(), Status> {
        let view =
            self.etcd.store.linearizable_view(KEYSPACE).await.map_err(status::from_store_error)?;
        let revision = view.revision();
        let Some(leader) = oldest_waiter(&view, &self.queue) else {
            drop(view);
            return wait_for_change(&self.etcd, self.queue.clone(), revision).await;
        };

        let key = KeyRange::key(leader.key.clone());
        // If the watch's start revision was already compacted, the next call rereads the leader and
        // retries.
        if let Ok(watcher) = self.etcd.store.watch(KEYSPACE, key, revision) {
            self.leader = Some(watcher);
            self.ready.push_back(leader_response(&self.etcd, revision, &leader));
        }
        Ok(())
    }
}
