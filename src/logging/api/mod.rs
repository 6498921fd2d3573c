//! The log search API.
