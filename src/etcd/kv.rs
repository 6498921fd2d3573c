//! The Range, Put, DeleteRange and Compact RPCs.
//!
//! Ranges are read from an immutable view of the applied state, so readers never block writers, even at
//! old revisions.

use std::cmp::Ordering;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use tonic::Status;

use super::rpc::range_request::{SortOrder, SortTarget};
use super::rpc::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, KeyValue,
    PutRequest, PutResponse, RangeRequest, RangeResponse,
};
use super::status::{self, invalid_argument_error};
use super::{EtcdServerState, KEYSPACE, to_i64};
use crate::stdx::limits::OBJECT_BYTES_MAX;
use crate::store::{Entry, KeyRange, Op, OpResult, Store, Txn, View};

/// Maximum total size of the keys and values in a response. Larger ranges must be paginated.
const RESPONSE_BYTES_MAX: usize = 512 * 1024 * 1024;
/// The revision of an empty store, as in etcd.
const FIRST_REVISION: u64 = 1;

/// Converts etcd's `key` and `range_end` to a key range.
pub(super) fn key_range(key: &Bytes, range_end: &Bytes) -> KeyRange {
    match &range_end[..] {
        [] => KeyRange::key(key.clone()),
        [0] if key[..] == [0] => KeyRange::all(),
        [0] => KeyRange { start: key.clone(), end: None },
        _ => KeyRange::between(key.clone(), range_end.clone()),
    }
}

/// Returns etcd's compact revision, below which reads fail, or 0 if nothing was compacted. The store also
/// retains the revision before it, so that a watch can start at the compact revision.
pub(super) fn compact_revision(store: &Store) -> u64 {
    match store.oldest_revision(KEYSPACE) {
        oldest if oldest <= FIRST_REVISION => 0,
        oldest => oldest + 1,
    }
}

/// Converts a store entry to etcd's `KeyValue`.
pub(super) fn key_value(entry: &Entry) -> KeyValue {
    KeyValue {
        key: entry.key.clone(),
        create_revision: to_i64(entry.create_revision),
        mod_revision: to_i64(entry.mod_revision),
        version: to_i64(entry.version),
        value: entry.value.clone(),
        lease: entry.lease,
    }
}

pub(super) fn check_size(request: &impl Message) -> Result<(), Status> {
    match request.encoded_len() > OBJECT_BYTES_MAX {
        true => Err(invalid_argument_error(status::TOO_LARGE)),
        false => Ok(()),
    }
}

pub(super) fn check_range(request: &RangeRequest) -> Result<(), Status> {
    if request.key.is_empty() {
        return Err(invalid_argument_error(status::EMPTY_KEY));
    }
    let known = SortOrder::from_i32(request.sort_order).is_some()
        && SortTarget::from_i32(request.sort_target).is_some();
    if known { Ok(()) } else { Err(invalid_argument_error(status::BAD_SORT)) }
}

pub(super) fn check_put(request: &PutRequest) -> Result<(), Status> {
    match request {
        _ if request.key.is_empty() => Err(invalid_argument_error(status::EMPTY_KEY)),
        _ if request.ignore_value && !request.value.is_empty() => {
            Err(invalid_argument_error(status::VALUE_PROVIDED))
        }
        _ if request.ignore_lease && request.lease != 0 => {
            Err(invalid_argument_error(status::LEASE_PROVIDED))
        }
        _ => Ok(()),
    }
}

pub(super) async fn range(
    etcd: Arc<EtcdServerState>,
    request: RangeRequest,
) -> Result<RangeResponse, Status> {
    check_range(&request)?;

    let view = match request.serializable {
        true => etcd.store.view(KEYSPACE),
        false => etcd.store.linearizable_view(KEYSPACE).await.map_err(status::from_store_error)?,
    };

    let current = view.revision();
    let view = match u64::try_from(request.revision) {
        Ok(wanted) if wanted > 0 && wanted != current => view_at(&etcd.store, wanted)?,
        _ => view,
    };
    Ok(RangeResponse { header: etcd.response_header(current), ..range_response(&view, &request)? })
}

/// Returns a read-only view of the keyspace at `revision`, or etcd's error if that revision is compacted
/// or in the future.
pub(super) fn view_at(store: &Store, revision: u64) -> Result<View, Status> {
    if revision < compact_revision(store) {
        return Err(status::compacted_revision_error());
    }
    store.view_at(KEYSPACE, revision).map_err(status::from_store_error)
}

/// Evaluates a Range request against a snapshot of the keyspace. The caller adds the response header.
pub(super) fn range_response(view: &View, request: &RangeRequest) -> Result<RangeResponse, Status> {
    let range = key_range(&request.key, &request.range_end);
    if request.count_only {
        let count = to_i64(view.count(&range, None) as u64);
        return Ok(RangeResponse { count, ..RangeResponse::default() });
    }

    let limit = usize::try_from(request.limit).unwrap_or(0);
    let unfiltered_key_order = in_key_order(request) && !has_revision_filters(request);
    let (mut entries, count) = if request.range_end.is_empty() {
        let entries: Vec<_> = view.get(&request.key).into_iter().collect();
        let count = entries.len();
        (entries, count)
    } else if limit > 0 && unfiltered_key_order {
        // One entry beyond the limit shows that there are more.
        let entries = view.range(&range, None).take(limit.saturating_add(1)).collect();
        (entries, view.count(&range, None))
    } else {
        let entries: Vec<_> = view.range(&range, None).collect();
        let count = entries.len();
        (entries, count)
    };

    if !unfiltered_key_order {
        entries.retain(|entry| matches_revision_filters(request, entry));
        sort_range_entries(request, &mut entries);
    }

    let more = limit > 0 && entries.len() > limit;
    if more {
        entries.truncate(limit);
    }

    let size = |entry: &Arc<Entry>| {
        entry.key.len() + if request.keys_only { 0 } else { entry.value.len() }
    };
    if entries.iter().map(size).sum::<usize>() > RESPONSE_BYTES_MAX {
        return Err(Status::resource_exhausted(format!(
            "etcdserver: response exceeds {RESPONSE_BYTES_MAX} bytes; paginate with a limit"
        )));
    }

    let to_key_value = |entry: &Arc<Entry>| match request.keys_only {
        true => KeyValue { value: Bytes::new(), ..key_value(entry) },
        false => key_value(entry),
    };
    let kvs = entries.iter().map(to_key_value).collect();
    let count = to_i64(count as u64);
    Ok(RangeResponse { header: None, kvs, more, count })
}

fn in_key_order(request: &RangeRequest) -> bool {
    request.sort_target() == SortTarget::Key && request.sort_order() != SortOrder::Descend
}

fn has_revision_filters(request: &RangeRequest) -> bool {
    let modified = request.min_mod_revision | request.max_mod_revision;
    modified | request.min_create_revision | request.max_create_revision != 0
}

fn matches_revision_filters(request: &RangeRequest, entry: &Entry) -> bool {
    let within = |revision: u64, min: i64, max: i64| {
        let revision = to_i64(revision);
        revision >= min && (max == 0 || revision <= max)
    };
    within(entry.mod_revision, request.min_mod_revision, request.max_mod_revision)
        && within(entry.create_revision, request.min_create_revision, request.max_create_revision)
}

fn sort_range_entries(request: &RangeRequest, entries: &mut [Arc<Entry>]) {
    let order: fn(&Entry, &Entry) -> Ordering = match request.sort_target() {
        SortTarget::Key => |left, right| left.key.cmp(&right.key),
        SortTarget::Version => |left, right| left.version.cmp(&right.version),
        SortTarget::Create => |left, right| left.create_revision.cmp(&right.create_revision),
        SortTarget::Mod => |left, right| left.mod_revision.cmp(&right.mod_revision),
        SortTarget::Value => |left, right| left.value.cmp(&right.value),
    };
    match request.sort_order() {
        // As in etcd, a sort target without an order sorts ascending.
        SortOrder::None | SortOrder::Ascend => entries.sort_by(|left, right| order(left, right)),
        SortOrder::Descend => entries.sort_by(|left, right| order(right, left)),
    }
}

/// Converts a put request to a store operation.
pub(super) fn put_op(request: &PutRequest) -> Op {
    let key = request.key.clone();
    let value = request.value.clone();
    if request.lease == 0 && !request.ignore_value && !request.ignore_lease {
        return Op::put(key, value);
    }

    let value = (!request.ignore_value).then_some(value);
    let lease = (!request.ignore_lease).then_some(request.lease);
    Op::PutLeased { key, value, lease }
}

/// Builds a PutResponse. The caller adds the response header.
pub(super) fn put_response(request: &PutRequest, result: Option<&OpResult>) -> PutResponse {
    let prev_kv = match result {
        Some(OpResult::Put { prev: Some(prev), .. }) if request.prev_kv => Some(key_value(prev)),
        _ => None,
    };
    PutResponse { header: None, prev_kv }
}

pub(super) async fn put(
    etcd: Arc<EtcdServerState>,
    request: PutRequest,
) -> Result<PutResponse, Status> {
    check_put(&request)?;
    check_size(&request)?;

    let txn = Txn::new(KEYSPACE).then(put_op(&request));
    let reply = etcd.store.txn(txn).await.map_err(status::from_store_error)?;
    let response = put_response(&request, reply.results.first());
    Ok(PutResponse { header: etcd.response_header(reply.revision), ..response })
}

/// Converts a delete request to a store operation.
pub(super) fn delete_op(request: &DeleteRangeRequest) -> Op {
    match request.range_end.is_empty() {
        true => Op::delete(request.key.clone()),
        false => Op::DeleteRange { range: key_range(&request.key, &request.range_end) },
    }
}

/// Builds a DeleteRangeResponse. The caller adds the response header.
pub(super) fn delete_response(
    request: &DeleteRangeRequest,
    result: Option<&OpResult>,
) -> DeleteRangeResponse {
    let deleted: &[Arc<Entry>] = match result {
        Some(OpResult::Delete { prev }) => prev.as_slice(),
        Some(OpResult::DeleteRange { prev }) => prev,
        _ => &[],
    };

    let returned = if request.prev_kv { deleted } else { &[] };
    DeleteRangeResponse {
        header: None,
        deleted: to_i64(deleted.len() as u64),
        prev_kvs: returned.iter().map(|entry| key_value(entry)).collect(),
    }
}

pub(super) async fn delete_range(
    etcd: Arc<EtcdServerState>,
    request: DeleteRangeRequest,
) -> Result<DeleteRangeResponse, Status> {
    if request.key.is_empty() {
        return Err(invalid_argument_error(status::EMPTY_KEY));
    }

    let txn = Txn::new(KEYSPACE).then(delete_op(&request));
    let reply = etcd.store.txn(txn).await.map_err(status::from_store_error)?;
    let response = delete_response(&request, reply.results.first());
    Ok(DeleteRangeResponse { header: etcd.response_header(reply.revision), ..response })
}

/// Serves the Compact RPC. Always waits until the old revisions are dropped from memory; they are removed
/// from disk later.
pub(super) async fn compact(
    etcd: Arc<EtcdServerState>,
    request: CompactionRequest,
) -> Result<CompactionResponse, Status> {
    let view = etcd.store.linearizable_view(KEYSPACE).await.map_err(status::from_store_error)?;
    let revision = u64::try_from(request.revision).unwrap_or(0);
    if revision <= compact_revision(&etcd.store) {
        return Err(status::compacted_revision_error());
    }
    if revision > view.revision() {
        return Err(status::future_revision_error());
    }

    // Compacting at one of the first two revisions would drop no history.
    if revision <= FIRST_REVISION + 1 {
        return Ok(CompactionResponse { header: etcd.response_header(view.revision()) });
    }

    let txn = Txn::new(KEYSPACE).then(Op::Compact { revision: revision - 1 });
    let reply = etcd.store.txn(txn).await.map_err(status::from_store_error)?;
    Ok(CompactionResponse { header: etcd.response_header(reply.revision) })
}
