//! Log collection.
