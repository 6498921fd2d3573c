//! etcd's gRPC error codes and messages.
//!
//! The messages must match etcd's exactly, because its clients identify errors by their text.

use tonic::{Code, Status};

use crate::store::Error;

pub(super) const EMPTY_KEY: &str = "etcdserver: key is not provided";
pub(super) const NO_KEY: &str = "etcdserver: key not found";
pub(super) const VALUE_PROVIDED: &str = "etcdserver: value is provided";
pub(super) const LEASE_PROVIDED: &str = "etcdserver: lease is provided";
pub(super) const TOO_MANY_OPS: &str = "etcdserver: too many operations in txn request";
pub(super) const DUPLICATE_KEY: &str = "etcdserver: duplicate key given in txn request";
pub(super) const BAD_SORT: &str = "etcdserver: invalid sort option";
pub(super) const TOO_LARGE: &str = "etcdserver: request is too large";
pub(super) const COMPACTED: &str = "etcdserver: mvcc: required revision has been compacted";
pub(super) const FUTURE: &str = "etcdserver: mvcc: required revision is a future revision";
pub(super) const NO_SPACE: &str = "etcdserver: mvcc: database space exceeded";
pub(super) const NO_LEASE: &str = "etcdserver: requested lease not found";
pub(super) const LEASE_EXISTS: &str = "etcdserver: lease already exists";
pub(super) const TTL_TOO_LARGE: &str = "etcdserver: too large lease TTL";
pub(super) const NO_LEADER: &str = "etcdserver: no leader";
pub(super) const BAD_LEADER: &str = "etcdserver: bad leader transferee";
pub(super) const LEADER_CHANGED: &str = "etcdserver: leader changed";
pub(super) const TIMEOUT: &str = "etcdserver: request timed out";
pub(super) const AUTH_OFF: &str = "etcdserver: authentication is not enabled";
pub(super) const STOPPED: &str = "etcdserver: server stopped";

/// Returns an `InvalidArgument` status.
pub(super) fn invalid_argument_error(text: &str) -> Status {
    Status::invalid_argument(text)
}

/// Returns the error for a compacted revision.
pub(super) fn compacted_revision_error() -> Status {
    Status::out_of_range(COMPACTED)
}

/// Returns the error for a future revision.
pub(super) fn future_revision_error() -> Status {
    Status::out_of_range(FUTURE)
}

/// Converts a store error to the matching etcd error.
pub(super) fn from_store_error(error: Error) -> Status {
    let (code, text) = match &error {
        Error::Compacted { .. } => (Code::OutOfRange, COMPACTED),
        Error::Future { .. } => (Code::OutOfRange, FUTURE),
        Error::Fenced { .. } => (Code::Unavailable, LEADER_CHANGED),
        Error::Unknown | Error::Timeout => (Code::Unavailable, TIMEOUT),
        Error::DiskFull { .. } => (Code::ResourceExhausted, NO_SPACE),
        Error::NoLease(_) => (Code::NotFound, NO_LEASE),
        Error::NoKey => (Code::InvalidArgument, NO_KEY),
        Error::Closed => (Code::Unavailable, STOPPED),
        Error::Invalid(_) => {
            return Status::invalid_argument(format!("etcdserver: {error}"));
        }
        _ => return Status::internal(format!("etcdserver: {error}")),
    };
    Status::new(code, text)
}
