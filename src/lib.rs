//! clusterd: Kubernetes in one executable.
//!
//! The applied Raft state is the watch cache, and its bytes are the response. Components share their
//! informers, compute changes in pure `plan` functions, and leave the writing to one executor. One schema
//! table replaces upstream's generated code.
//!
//! This page is a map, and each folder's `mod.rs` leads on from here. To follow the links, run
//! `./scripts/cargo doc --no-deps --document-private-items`. For the whole picture, see
//! docs/internals/architecture.md, docs/internals/requests.md and docs/internals/design-decisions.md.
//!
//! # Folders
//!
//! Imports go down the layers only. Components never import each other, even if they share a folder: they
//! communicate through API objects and [`interfaces`]. `tests/it/tidy/layers.rs` has the exact layers and
//! their few exceptions. docs/glossary.md explains the terms.
//!
//! | layer | folder | contents |
//! |---|---|---|
//! | base | [`stdx`] | clock, tasks, budgets, metrics, sockets and TLS, files, encodings |
//! | | [`object`] | objects as plain values: metadata, selectors, schemas, patches, CEL |
//! | | [`volume_worker`] | the child process that copies a volume's files |
//! | | [`store`] | revisioned key-value store on Raft and RocksDB; knows no Kubernetes kind |
//! | | [`client`] | the `Client` trait: over HTTPS, and with a persistent watch cache |
//! | | [`interfaces`] | the traits through which components call each other |
//! | | [`delivery`] | sending to webhooks and telemetry receivers outside the cluster |
//! | | [`certificates`] | the cluster's CAs, keys and certificates; those of sites are in `ingress` |
//! | servers | [`api`] | the API server: authentication, authorization, admission, a strategy per kind |
//! | | [`etcd`] | the optional etcd v3 API, on a separate keyspace |
//! | shared | [`reconcile`] | informers, work queue, controller driver, change executor, events |
//! | | [`model`] | domain types and rules that several components share |
//! | | [`compose`] | a Compose project's model, and its conversion to objects |
//! | components | [`controllers`] | one file or folder per controller, also for manifests, Helm and queues |
//! | | [`scheduler`] | scheduling queue, plugins, preemption, devices, gangs |
//! | | [`runtime`] | the kubelet: pods on Docker, images, volumes, cgroups, eviction, exec |
//! | | [`net`] | pod network, Service proxy, network policy, DNS, floating addresses, health checks |
//! | | [`stacks`] | deploys, rolls back and removes Compose stacks |
//! | | [`federation`] | member clusters, propagation of objects, aggregated status |
//! | | [`ingress`] | Ingress and Gateway API: route table, HTTP proxy, filters, ACME |
//! | | [`ingress::ownership`] | which namespace has reserved a host name, port or address |
//! | | [`cluster::membership`] | joining, tokens, Raft transport, tunnels, finding dead hosts |
//! | | [`cluster::upgrades`] | installing a release host by host, and rolling it back |
//! | | [`cluster::ca_rotation`] | replacing the CAs of a running cluster |
//! | | [`recovery::snapshots`] | cluster snapshots: format, storage, schedule, restore |
//! | | [`recovery::volumes`] | volumes' backups, standbys, restores, moves and failovers |
//! | | [`observability::monitoring`] | scraping, sample storage, PromQL, rules and alerts, remote write |
//! | | [`observability::logging`] | log collection, index, search and export |
//! | | [`observability::diagnosis`] | the findings of `ctl status` and `ctl why` |
//! | | [`observability::dashboard`] | the web dashboard's sessions; its source is in `embedded/dashboard/` |
//! | program | [`config`] | flags, environment and `config.yaml` |
//! | | [`config::cluster_settings`] | the settings that all hosts share, such as IP families |
//! | | [`cli::ctl`] | `clusterd ctl`, with Compose stacks and the migration from k3s |
//! | | [`cli::commands`] | the other commands: `install`, `check`, `snapshot`, `member` and the rest |
//! | | [`cli::reload`] | replacing the running process without a gap |
//! | | [`cli::process`] | signals, limits, log output, exit codes |
//! | | [`roles`] | wiring all of this into a master, an agent or a test server |
//! | | [`roles::host_risks`] | what a host tells the diagnosis about its settings, disks and Docker |
//! | | [`roles::networking_warnings`] | warnings about an Ingress or NetworkPolicy that will not work |
//!
//! # Protocols and state machines
//!
//! Each overview gives the guarantees, the assumptions and the states. Read it before you change the code.
//!
//! | what | overview |
//! |---|---|
//! | A pod's life on its node | [`runtime::worker`] |
//! | The election of a floating address's owner | [`net::floating`] |
//! | Ordering a site's certificate | [`ingress::acme`] |
//! | A volume and its copies | [`recovery::volumes`] |
//! | Restoring a cluster | [`recovery::snapshots::restore`] |
//! | Replacing the running process | [`cli::reload`] |
//! | Replacing the release, or the CAs | [`cluster::upgrades`], [`cluster::ca_rotation`] |
//!
//! # Where to add things
//!
//! - **A pod field**: it is stored once `embedded/schema.txt` has it (see `scripts/schema`). Validate
//!   it in `api/resources/podspec/`, apply it in `runtime/pod/`, and then remove it from
//!   `object/pod_support.rs`, which warns about the fields that nodes do not implement.
//! - **A kind**: a strategy in `api/resources/<group>/` (often only data, see
//!   `apps/controllerrevision.rs`) and its row in `api/resources/list.rs`. A new kind or field also needs a
//!   line in `embedded/schema-decisions.txt`.
//! - **A controller**: a file in `controllers/` (see `node_taints.rs`) and its line in `all`. If its kind
//!   runs pods, implement `WorkloadController`, so that federation applies.
//! - **A scheduler plugin**: a file in `scheduler/plugins/` (see `node_name.rs`), its line in `mod.rs`,
//!   and its name in `scheduler/config/plugin_sets.rs`.
//! - **A ctl command**: a file in `cli/ctl/commands/` and its line in `commands!`.
//! - **A flag**: a field in its component's options, or in `config/server.rs` or `config/agent.rs`.
//! - **A component of a master**: its line in `roles/server/components.rs`.
//! - **A stored format**: it must wait for the cluster version (docs/internals/formats.md).

#![allow(rustdoc::private_intra_doc_links, reason = "the overviews are for contributors")]

pub mod api;
pub mod certificates;
mod cli;
pub mod client;
mod cluster;
mod compose;
pub mod config;
pub mod controllers;
mod delivery;
pub mod etcd;
mod federation;
mod ingress;
pub mod interfaces;
pub mod model;
pub mod net;
pub mod object;
mod observability;
pub mod reconcile;
mod recovery;
pub mod roles;
pub mod runtime;
pub mod scheduler;
mod stacks;
pub mod stdx;
pub mod store;
mod volume_worker;
