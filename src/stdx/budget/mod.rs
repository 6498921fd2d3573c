//! Charges what tenants make the process allocate or compute to them, before it is spent.
//!
//! | resource | type | over the limit |
//! |---|---|---|
//! | memory or work of one object or query | [`Charge`] | [`Exceeded`] |
//! | memory or request slots that a feature shares between tenants | [`Pool`] | [`Exceeded`] |
//! | time on a feature's threads | [`Turns`] | the tenant waits for the others |
//!
//! Code that compiles, expands or multiplies a user's input takes a `&mut Charge`, and adds an estimate of
//! each step's cost before it takes the step. What it builds keeps the charge, and returns it when dropped.
//! Blocking work for a request runs in [`spawn_for_request`], and stops when the request has ended.

mod pool;
mod request;
#[cfg(test)]
mod tests;
mod turns;

use std::fmt;
use std::sync::Arc;

pub(crate) use self::pool::{Charge, Pool};
pub(crate) use self::request::{is_abandoned, spawn_for_request};
pub(crate) use self::turns::{Turn, Turns};

pub(crate) const KIB: usize = 1024;
pub(crate) const MIB: usize = 1024 * KIB;

/// Who pays for a resource.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) enum Tenant {
    /// The cluster itself and its administrators. Pools do not limit it.
    System,
    Namespace(Arc<str>),
    User(Arc<str>),
}

/// Holds the service accounts of `ctl access grant`. Each is a person or a job, with its own share.
pub(crate) const GRANTEES_NAMESPACE: &str = "clusterd-access";

impl Tenant {
    pub(crate) fn namespace(name: &str) -> Self {
        Self::Namespace(name.into())
    }

    pub(crate) fn user(name: &str) -> Self {
        Self::User(name.into())
    }

    /// Returns who pays for the requests of an authenticated user.
    pub(crate) fn caller(name: &str, groups: &[impl AsRef<str>]) -> Self {
        if groups.iter().any(|group| group.as_ref() == "system:masters") {
            return Self::System;
        }

        // A namespace can create any number of service accounts, so they have one share together.
        let account = name.strip_prefix("system:serviceaccount:");
        match account.and_then(|account| account.split_once(':')) {
            Some((GRANTEES_NAMESPACE, _)) | None => Self::user(name),
            Some((namespace, _)) => Self::namespace(namespace),
        }
    }
}

impl fmt::Display for Tenant {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::System => out.write_str("the cluster"),
            Self::Namespace(name) => write!(out, "namespace {name:?}"),
            Self::User(name) => write!(out, "user {name:?}"),
        }
    }
}

/// What a limit counts, in words for users.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Resource {
    /// Bytes, described as in "memory for routes".
    Bytes(&'static str),
    /// Things, named in the plural as in "concurrent requests".
    Count(&'static str),
}

impl Resource {
    fn describe(self, amount: usize) -> String {
        match self {
            Self::Bytes(what) if amount >= MIB => format!("{} MiB of {what}", amount / MIB),
            Self::Bytes(what) if amount >= KIB => format!("{} KiB of {what}", amount / KIB),
            Self::Bytes(what) => format!("{amount} bytes of {what}"),
            Self::Count(what) => format!("{amount} {what}"),
        }
    }
}

/// A refused charge. The caller adds the name of the object or query to the message.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Exceeded {
    /// One object or query is too large, whatever else exists.
    #[error("it needs more than {}; make it smaller or split it", resource.describe(*limit))]
    Item { resource: Resource, limit: usize },
    /// The tenant's other objects or requests hold the rest of its share.
    #[error("{tenant} would exceed its share of {}", resource.describe(*limit))]
    Share { resource: Resource, limit: usize, tenant: Tenant },
    /// All tenants together hold the rest of the pool.
    #[error("all tenants together have nearly used up the {}", resource.describe(*limit))]
    Total { resource: Resource, limit: usize },
}
