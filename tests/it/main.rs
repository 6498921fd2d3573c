//! The one integration binary (each more would link RocksDB again).

mod api;
mod autoscaling;
mod cli;
mod cluster;
mod controllers;
mod ctl_kubectl;
mod custom;
mod etcd;
mod extensions;
mod federation;
mod hosts;
mod ingress;
mod install;
mod join;
mod masters;
mod migration;
mod net;
mod network_policy;
mod observability;
mod operations;
mod runtime;
mod scenario;
mod scripts;
mod signers;
mod snapshot;
mod store;
mod support;
mod tidy;

// The library compiles its fakes only for its unit tests, so these tests compile them again.
#[expect(dead_code, reason = "the unit tests use the rest")]
#[path = "../../src/client/fake/mod.rs"]
mod fake_api;
#[expect(dead_code, reason = "the unit tests use the rest")]
#[path = "../../src/runtime/engine/fake_network.rs"]
mod fake_network;

// The fakes import these from `crate`.
use clusterd::{client, interfaces, object, stdx};
