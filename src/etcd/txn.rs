//! The Txn RPC: converts etcd's compares, operations and nested transactions to store transactions.
//!
//! For a range operation, the store returns a cheap view of the keyspace at that point in the
//! transaction. The response is built from it here, outside the apply loop.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use bytes::Bytes;
use tonic::Status;

use super::kv::{self, key_range};
use super::rpc::compare::{self as wire, Target, Wanted};
use super::rpc::request_op::Request;
use super::rpc::response_op::Response;
use super::rpc::{
    Compare, DeleteRangeRequest, RangeRequest, RangeResponse, RequestOp, ResponseOp, TxnRequest,
    TxnResponse,
};
use super::status::{self, invalid_argument_error};
use super::{EtcdServerState, KEYSPACE};
use crate::store::{Compare as Condition, Field, Nested, Op, OpResult, Relation, Txn, View};

/// Maximum number of compares, or of operations in a branch, including nested ones (etcd's
/// `--max-txn-ops`).
const OPS_MAX: usize = 128;

pub(super) async fn txn(
    etcd: Arc<EtcdServerState>,
    request: TxnRequest,
) -> Result<TxnResponse, Status> {
    validate_txn(&request, OPS_MAX)?;
    kv::check_size(&request)?;
    check_duplicate_keys(&request.success)?;
    check_duplicate_keys(&request.failure)?;

    let read_only = is_read_only(&request);
    let mut pinned = PinnedViews::default();
    pinned.pin_read_revisions(&etcd, &request);
    // Writes cannot be rolled back, so a writing transaction that reads a compacted revision must fail
    // before it is applied. A read-only transaction fails only if the executed branch needs the compacted
    // revision.
    if pinned.has_compacted && !read_only {
        return Err(status::compacted_revision_error());
    }

    let Nested { compares, success, failure } = to_store_txn(&request)?;
    let txn = Txn { compares, success, failure, ..Txn::new(KEYSPACE) };
    let reply = if !read_only {
        etcd.store.txn(txn).await
    } else if ops_in_both_branches(&request).all(is_serializable) {
        etcd.store.read_txn(txn)
    } else {
        etcd.store.linearizable_view(KEYSPACE).await.and_then(|_| etcd.store.read_txn(txn))
    };
    let reply = reply.map_err(status::from_store_error)?;

    let builder = ResponseBuilder { etcd: &etcd, pinned, revision: reply.revision };
    let response = builder.build_txn_response(&request, reply.succeeded, reply.results)?;
    Ok(TxnResponse { header: etcd.response_header(reply.revision), ..response })
}

fn ops_in_both_branches(request: &TxnRequest) -> impl Iterator<Item = &RequestOp> {
    request.success.iter().chain(&request.failure)
}

fn is_read_only(request: &TxnRequest) -> bool {
    ops_in_both_branches(request).all(|op| match &op.request {
        Some(Request::Range(_)) => true,
        Some(Request::Txn(nested)) => is_read_only(nested),
        _ => false,
    })
}

/// Returns whether the operation is a range that may be served from local, possibly stale state.
fn is_serializable(op: &RequestOp) -> bool {
    matches!(&op.request, Some(Request::Range(range)) if range.serializable)
}

fn validate_txn(request: &TxnRequest, max_ops: usize) -> Result<(), Status> {
    let count = request.compare.len().max(request.success.len()).max(request.failure.len());
    let Some(remaining) = max_ops.checked_sub(count) else {
        return Err(invalid_argument_error(status::TOO_MANY_OPS));
    };
    if request.compare.iter().any(|compare| compare.key.is_empty()) {
        return Err(invalid_argument_error(status::EMPTY_KEY));
    }

    ops_in_both_branches(request).try_for_each(|op| match &op.request {
        Some(Request::Range(range)) => kv::check_range(range),
        Some(Request::Put(put)) => kv::check_put(put),
        Some(Request::DeleteRange(delete)) if delete.key.is_empty() => {
            Err(invalid_argument_error(status::EMPTY_KEY))
        }
        Some(Request::DeleteRange(_)) => Ok(()),
        Some(Request::Txn(nested)) => validate_txn(nested, remaining),
        None => Err(invalid_argument_error(status::NO_KEY)),
    })
}

/// A set of disjoint key ranges, as a map from start to end.
#[derive(Default)]
struct DeletedRanges(BTreeMap<Bytes, Bytes>);

impl DeletedRanges {
    fn add(&mut self, mut start: Bytes, mut end: Bytes) {
        if end <= start {
            return;
        }

        // Merge all ranges that overlap or are adjacent to the new one.
        loop {
            let below = self.0.range::<Bytes, _>(..=&end).next_back();
            let Some((from, to)) = below.filter(|(_, to)| **to >= start) else { break };
            let from = from.clone();
            let to = to.clone();
            self.0.remove(&from);
            start = start.min(from);
            end = end.max(to);
        }
        self.0.insert(start, end);
    }

    /// Adds a DeleteRange request's key range. As in etcd's duplicate key check, `range_end` is taken
    /// literally: an open-ended delete (`\0`) counts as empty and conflicts with no put.
    fn add_request(&mut self, request: &DeleteRangeRequest) {
        let end: Bytes = match &request.range_end[..] {
            [] => [&request.key[..], &[0]].concat().into(),
            _ => request.range_end.clone(),
        };
        self.add(request.key.clone(), end);
    }

    fn contains(&self, key: &Bytes) -> bool {
        let below = self.0.range::<Bytes, _>(..=key).next_back();
        below.is_some_and(|(_, end)| key < end)
    }
}

/// Returns the keys that `ops` write and the ranges that they delete. Fails if a key is written twice, or
/// both written and deleted. The two branches of a transaction may write the same key.
fn check_duplicate_keys(ops: &[RequestOp]) -> Result<(HashSet<Bytes>, DeletedRanges), Status> {
    let mut deleted = DeletedRanges::default();
    for op in ops {
        if let Some(Request::DeleteRange(request)) = &op.request {
            deleted.add_request(request);
        }
    }

    let mut written: HashSet<Bytes> = HashSet::new();
    for op in ops {
        let Some(Request::Txn(nested)) = &op.request else { continue };
        let (success, success_deleted) = check_duplicate_keys(&nested.success)?;
        let (failure, failure_deleted) = check_duplicate_keys(&nested.failure)?;
        let both: HashSet<Bytes> = success.union(&failure).cloned().collect();
        if both.iter().any(|key| written.contains(key) || deleted.contains(key)) {
            return Err(invalid_argument_error(status::DUPLICATE_KEY));
        }
        written.extend(both);
        for (start, end) in success_deleted.0.into_iter().chain(failure_deleted.0) {
            deleted.add(start, end);
        }
    }

    for op in ops {
        let Some(Request::Put(put)) = &op.request else { continue };
        if deleted.contains(&put.key) || !written.insert(put.key.clone()) {
            return Err(invalid_argument_error(status::DUPLICATE_KEY));
        }
    }
    Ok((written, deleted))
}

fn to_store_txn(request: &TxnRequest) -> Result<Nested, Status> {
    Ok(Nested {
        compares: request.compare.iter().map(to_store_condition).collect::<Result<_, _>>()?,
        success: request.success.iter().map(to_store_op).collect::<Result<_, _>>()?,
        failure: request.failure.iter().map(to_store_op).collect::<Result<_, _>>()?,
    })
}

fn to_store_condition(compare: &Compare) -> Result<Condition, Status> {
    let relation = match wire::Result::from_i32(compare.result) {
        Some(wire::Result::Equal) => Relation::Equal,
        Some(wire::Result::Greater) => Relation::Greater,
        Some(wire::Result::Less) => Relation::Less,
        Some(wire::Result::NotEqual) => Relation::NotEqual,
        None => return Err(invalid_argument_error("etcdserver: unknown compare result")),
    };

    // A missing compare value defaults to zero or empty.
    let field = match (Target::from_i32(compare.target), &compare.wanted) {
        (Some(Target::Version), Some(Wanted::Version(wanted))) => Field::Version(*wanted),
        (Some(Target::Version), _) => Field::Version(0),
        (Some(Target::Create), Some(Wanted::CreateRevision(wanted))) => {
            Field::CreateRevision(*wanted)
        }
        (Some(Target::Create), _) => Field::CreateRevision(0),
        (Some(Target::Mod), Some(Wanted::ModRevision(wanted))) => Field::ModRevision(*wanted),
        (Some(Target::Mod), _) => Field::ModRevision(0),
        (Some(Target::Value), Some(Wanted::Value(wanted))) => Field::Value(wanted.clone()),
        (Some(Target::Value), _) => Field::Value(Bytes::new()),
        (Some(Target::Lease), Some(Wanted::Lease(wanted))) => Field::Lease(*wanted),
        (Some(Target::Lease), _) => Field::Lease(0),
        (None, _) => return Err(invalid_argument_error("etcdserver: unknown compare target")),
    };

    let range = key_range(&compare.key, &compare.range_end);
    Ok(Condition::Each { range, field, relation })
}

fn to_store_op(op: &RequestOp) -> Result<Op, Status> {
    Ok(match &op.request {
        Some(Request::Range(range)) => {
            let at = u64::try_from(range.revision).ok().filter(|revision| *revision > 0);
            Op::Look { at }
        }
        Some(Request::Put(put)) => kv::put_op(put),
        Some(Request::DeleteRange(delete)) => kv::delete_op(delete),
        Some(Request::Txn(nested)) => Op::Nested(Box::new(to_store_txn(nested)?)),
        None => return Err(invalid_argument_error(status::NO_KEY)),
    })
}

/// Views of the past revisions that a transaction reads. They are pinned before it runs, so that a
/// compaction cannot remove them before the response is built.
#[derive(Default)]
struct PinnedViews {
    views: HashMap<u64, View>,
    /// Whether a requested revision was already compacted.
    has_compacted: bool,
}

impl PinnedViews {
    fn pin_read_revisions(&mut self, etcd: &EtcdServerState, request: &TxnRequest) {
        for op in ops_in_both_branches(request) {
            match &op.request {
                Some(Request::Txn(nested)) => self.pin_read_revisions(etcd, nested),
                Some(Request::Range(range)) if range.revision > 0 => {
                    let revision = range.revision.unsigned_abs();
                    match kv::view_at(&etcd.store, revision) {
                        Ok(view) => drop(self.views.insert(revision, view)),
                        // Only a compacted revision is an error here. A future revision may exist by the
                        // time the transaction is applied.
                        Err(error) => self.has_compacted |= error.message() == status::COMPACTED,
                    }
                }
                _ => {}
            }
        }
    }
}

/// Builds a transaction's response from the store's results.
struct ResponseBuilder<'a> {
    etcd: &'a EtcdServerState,
    pinned: PinnedViews,
    revision: u64,
}

impl ResponseBuilder<'_> {
    fn build_txn_response(
        &self,
        request: &TxnRequest,
        succeeded: bool,
        results: Vec<OpResult>,
    ) -> Result<TxnResponse, Status> {
        let ops = if succeeded { &request.success } else { &request.failure };
        let responses =
            ops.iter().zip(results).map(|(op, result)| self.build_op_response(op, result));
        let responses = responses.collect::<Result<_, _>>()?;
        Ok(TxnResponse { header: None, succeeded, responses })
    }

    fn build_op_response(&self, op: &RequestOp, result: OpResult) -> Result<ResponseOp, Status> {
        let header = self.etcd.response_header(self.revision);
        let response = match (&op.request, result) {
            (Some(Request::Range(range)), OpResult::Look(view)) => Response::Range(RangeResponse {
                header,
                ..self.build_range_response(range, &view)?
            }),
            (Some(Request::Txn(nested)), OpResult::Nested { succeeded, results }) => {
                Response::Txn(TxnResponse {
                    header,
                    ..self.build_txn_response(nested, succeeded, results)?
                })
            }
            (Some(Request::Put(put)), result) => {
                let mut response = kv::put_response(put, Some(&result));
                response.header = header;
                Response::Put(response)
            }
            (Some(Request::DeleteRange(delete)), result) => {
                let mut response = kv::delete_response(delete, Some(&result));
                response.header = header;
                Response::DeleteRange(response)
            }
            _ => return Err(Status::internal("etcdserver: unexpected operation result")),
        };
        Ok(ResponseOp { response: Some(response) })
    }

    fn build_range_response(
        &self,
        request: &RangeRequest,
        current: &View,
    ) -> Result<RangeResponse, Status> {
        if request.revision <= 0 {
            return kv::range_response(current, request);
        }
        let revision = request.revision.unsigned_abs();
        match self.pinned.views.get(&revision) {
            Some(view) => kv::range_response(view, request),
            None => kv::range_response(&kv::view_at(&self.etcd.store, revision)?, request),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::etcd::rpc::PutRequest;

    fn put(key: &'static str) -> RequestOp {
        let put = PutRequest { key: Bytes::from_static(key.as_bytes()), ..PutRequest::default() };
        RequestOp { request: Some(Request::Put(put)) }
    }

    fn delete(key: &'static str, end: &'static str) -> RequestOp {
        let (key, range_end) = (Bytes::from(key), Bytes::from(end));
        let delete = DeleteRangeRequest { key, range_end, prev_kv: false };
        RequestOp { request: Some(Request::DeleteRange(delete)) }
    }

    fn nested_txn_op(success: Vec<RequestOp>, failure: Vec<RequestOp>) -> RequestOp {
        let txn = TxnRequest { compare: Vec::new(), success, failure };
        RequestOp { request: Some(Request::Txn(txn)) }
    }

    #[test]
    fn rejects_duplicate_keys_within_a_branch() {
        let valid = [
            vec![put("a"), put("b"), delete("c", ""), delete("d", "f")],
            vec![nested_txn_op(vec![put("a")], vec![put("a")]), put("b")],
            vec![delete("a", ""), delete("a", "c"), put("c")],
            vec![delete("b", "a"), put("b")],
            vec![delete("\0", "\0"), put("a")],
            vec![put("x"), delete("b", "\0")],
        ];
        for ops in valid {
            assert!(check_duplicate_keys(&ops).is_ok(), "{ops:?}");
        }
        let conflicting = [
            vec![put("a"), put("a")],
            vec![put("b"), delete("a", "c")],
            vec![nested_txn_op(vec![put("a")], vec![]), put("a")],
            vec![nested_txn_op(vec![], vec![delete("a", "")]), put("a")],
            vec![nested_txn_op(vec![put("a")], vec![]), nested_txn_op(vec![], vec![put("a")])],
            vec![delete("a", "c"), delete("e", "g"), delete("b", "f"), put("d")],
        ];
        for ops in conflicting {
            assert!(check_duplicate_keys(&ops).is_err(), "{ops:?}");
        }
    }

    #[test]
    fn nested_operations_count_towards_the_limit() {
        let many =
            |count: usize| TxnRequest { success: vec![put("a"); count], ..TxnRequest::default() };
        assert!(validate_txn(&many(OPS_MAX), OPS_MAX).is_ok());
        assert!(validate_txn(&many(OPS_MAX + 1), OPS_MAX).is_err());
        let mut outer = many(OPS_MAX / 2);
        outer.success[0] = RequestOp { request: Some(Request::Txn(many(OPS_MAX / 2 + 1))) };
        assert!(validate_txn(&outer, OPS_MAX).is_err());
    }
}
