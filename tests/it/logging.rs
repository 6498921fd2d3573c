//! Log search.
