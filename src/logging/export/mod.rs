//! Log export.
