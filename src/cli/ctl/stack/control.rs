//! `stack stop`, `start` and `restart`.
