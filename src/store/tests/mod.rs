//! Tests that run real stores, with their threads and RocksDB, in temporary directories.

mod cluster;
mod single_member;
