//! Log storage and index.
