//! Decides which failed API requests deserve a warning.
//!
//! Control loops work from caches and race with each other, so some failures are routine in a healthy
//! cluster. Those are retried at debug level, and become warnings only if they persist.

use crate::object::Status;

/// Logs a failed request as a warning if [`should_warn`] says so, and at debug level otherwise.
macro_rules! log_failure {
    ($status:expr, $is_persistent:expr, $($event:tt)+) => {
        if $crate::reconcile::errors::should_warn($status, $is_persistent) {
            tracing::warn!($($event)+);
        } else {
            tracing::debug!($($event)+);
        }
    };
}
pub(crate) use log_failure;

/// Whether a request was rejected because its namespace is terminating.
pub(crate) fn is_namespace_terminating(status: &Status) -> bool {
    let mut causes = status.details.iter().flat_map(|details| &details.causes);
    causes.any(|cause| cause.reason == "NamespaceTerminating")
}

/// Whether an API error is transient: a retry should succeed or become unnecessary without intervention.
pub(crate) fn is_transient(status: &Status) -> bool {
    let stale_cache = status.is_conflict() || status.is_not_found() || status.is_already_exists();
    // Lost leadership and shutdown cause 503, or 504 for a write that was already in flight.
    let unavailable = matches!(status.code, 503 | 504);
    stale_cache || unavailable || status.is_expired() || is_namespace_terminating(status)
}

/// Whether to log a failure as a warning. `is_persistent` means that the same operation keeps failing.
///
/// A terminating namespace never causes a warning: it rejects creations for as long as its pods take to
/// stop, and its conditions report if it is stuck.
pub(crate) fn should_warn(status: &Status, is_persistent: bool) -> bool {
    !is_namespace_terminating(status) && (is_persistent || !is_transient(status))
}

/// Builds a 409 Conflict for a condition that resolves by itself, such as an object that is still being
/// deleted.
pub(crate) fn transient_conflict(message: impl Into<String>) -> Status {
    Status::failure(409, "Conflict", message)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::object::Gvr;
    use crate::object::status::Cause;

    fn pods_gvr() -> Gvr {
        Gvr::new("", "v1", "pods")
    }

    #[test]
    fn transient_failures_warn_only_if_they_persist() {
        for status in [
            Status::stale(&pods_gvr(), "p"),
            Status::not_found(&pods_gvr(), "p"),
            Status::already_exists(&pods_gvr(), "p"),
            Status::expired("too old resource version"),
            Status::unavailable("leadership lost"),
            Status::timeout("the outcome is unknown"),
            transient_conflict("default/web has just been deleted"),
        ] {
            assert!(!should_warn(&status, false), "{status}");
            assert!(should_warn(&status, true), "{status}");
        }
    }

    #[test]
    fn a_terminating_namespace_never_warns() {
        let mut status = Status::forbidden(&pods_gvr(), "p", "the namespace is being terminated");
        let cause = Cause { reason: "NamespaceTerminating".to_owned(), ..Cause::default() };
        status.details.get_or_insert_default().causes.push(cause);
        assert!(!should_warn(&status, false) && !should_warn(&status, true));
    }

    #[test]
    fn other_failures_warn_at_once() {
        for status in [
            Status::forbidden(&pods_gvr(), "p", "exceeded quota"),
            Status::unauthorized(),
            Status::bad_request("malformed patch"),
            Status::internal("failed calling webhook"),
            Status::failure(507, "InsufficientStorage", "the disk is full"),
        ] {
            assert!(should_warn(&status, false), "{status}");
        }
    }
}
