//! Built-in log search.

pub(crate) mod api;
pub(crate) mod collect;
pub(crate) mod export;
pub(crate) mod index;
pub(crate) mod options;
pub(crate) mod query;
