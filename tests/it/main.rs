//! The one integration binary (each more would link RocksDB again).

mod api;
mod chaos;
mod cluster;
mod controllers;
mod custom;
mod e2e;
mod etcd;
mod extensions;
mod host;
mod hosts;
mod join;
mod masters;
mod net;
mod policies;
mod runtime;
mod scenario;
mod schema_gen;
mod schema_upstream;
mod scripts;
mod snapshot;
mod store;
mod streams;
mod support;
mod tidy;
