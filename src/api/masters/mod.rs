//! Persistent state about the masters, shared by `membership` and `backup`.

pub(crate) mod files;
pub(crate) mod records;

/// Key prefix, in the internal keyspace, of key rotation requests and the masters' reports.
pub(crate) const ENCRYPTION_PREFIX: &str = "encryption/";
