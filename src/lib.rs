//! clusterd: Kubernetes in one executable, at the weight of Swarm.
//!
//! # Bird's eye
//!
//! A stock control plane keeps each object in etcd, in the API server's cache and in each
//! controller's informer, and encodes it again at each border. clusterd keeps it once: the applied
//! Raft state *is* the watch cache and its bytes *are* the response. One table of types drives
//! everything that upstream generates code for. And every component decides purely (`plan` of a
//! snapshot gives changes) and acts in one place.
//!
//! # Layers
//!
//! Imports go downward only; `tests/it/tidy.rs` holds this, and who may use which outside crate.
//!
//! | layer | folder | what it is |
//! |---|---|---|
//! | L0 | [`stdx`] | clock, task supervisor, back-off, limits, ids, address ranges, SPDY: cluster-blind |
//! | L1 | [`object`] | objects as pure values: meta, selectors, Status, schemas, patches, CEL |
//! | L2 | [`store`] | revisioned key-value store on Raft and RocksDB: bytes and revisions only |
//! | L2 | [`client`] | the `Client` trait through which components meet; over HTTPS; kept on disk; a fake |
//! | L3 | [`api`] | the API server: chain, router, a handler a verb, a small strategy a kind |
//! | L3 | [`etcd`] | etcd's v3 API on a keyspace of its own, for its clients and checkers; opt-in |
//! | L4 | [`reconcile`] | informers, work queue, controller driver, change executor, events |
//! | L5 | [`controllers`] | one file or folder each and one line in a list |
//! | L5 | [`scheduler`] | queue, node table, pure cycle, plug-ins, preemption |
//! | L5 | [`runtime`] | the node: pod workers over a container engine (Docker), volumes, exec, metrics |
//! | L5 | [`net`] | the node's links, the way to other nodes, Service rules in nftables, DNS |
//! | L6 | [`roles`] [`config`] | the command line and what runs where: server, agent, `clusterd ctl` |
//!
//! Siblings of L5 never import each other: they meet in API objects, or in the few traits of
//! [`client::node`] and the shared facts of [`reconcile::predicates`].
//!
//! # One request, walked: `kubectl apply -f deployment.yaml`
//!
//! 1. [`api::server`] takes the TLS connection; [`api::chain`] runs in its printed order: id,
//!    identity, impersonation, seats, authorization; [`api::router`] finds verb and resource.
//! 2. [`api::handlers`] decodes the body against [`object::schema`], patches, defaults, admits
//!    ([`api::admission`]), lets the kind's [`api::kind::Strategy`] prepare and validate, and takes
//!    along what must be written with it (a Service's address).
//! 3. [`store`]: one transaction on the expected revision; a group of them shares one fsync; apply
//!    puts the revision into the bytes that reply, watchers and disk share.
//! 4. [`reconcile`]'s informer decodes them once; `controllers::deployment` plans a ReplicaSet,
//!    `controllers::replicas` plans pods; the executor writes through [`api::local`], which passes
//!    authorization and admission like everyone.
//! 5. [`scheduler`] decides on its node table and binds beside deciding.
//! 6. On the chosen machine [`runtime`]'s worker plans the pod's next steps; [`net`] links it; status
//!    goes back.
//! 7. Endpoint slices follow; on every node [`net`] changes set elements in one netlink transaction
//!    and swaps the DNS snapshot. A curl to the ClusterIP lands in a container.
//!
//! # More than one machine
//!
//! A server is a master with a node beside it; an agent is that node alone. `roles::node` starts both,
//! and they differ in their [`client::Client`]: in process, or over HTTPS. What an agent adds:
//!
//! - **Joining** (`roles::agent`): the token names the hash of the cluster's CA, so the master proves
//!   itself first. Then a CertificateSigningRequest, which `controllers::certificates` approves and
//!   signs; a Node's name belongs to the machine that holds its key.
//! - **More masters** (`roles::masters`): one that joins gets the cluster's keys for a token of their
//!   own kind, then a vote. Each serves the API from its own applied state; `roles::components` says
//!   what runs on the one that leads, and `roles::leader` starts and stops that with the store's
//!   leadership. Its writes name their term, so that late ones change nothing.
//! - **Being reached** (`roles::tunnel`): the agent opens a connection to each master, and masters ask
//!   on it for logs, exec, port-forward and metrics. A node needs no open port for them.
//! - **Any master** (`client::connections`): who asks over HTTPS knows all masters and goes on with
//!   another when one dies. `roles::apiservers` reads from an EndpointSlice who there is.
//! - **All masters lost** (`roles::snapshot`): a copy of one moment becomes a new first master, the same
//!   cluster to its clients and another one to its former masters.
//! - **Other nodes' pods**: `controllers::node_ranges` gives each Node its addresses, and [`net::peers`]
//!   turns the Node objects into routes, over VXLAN or straight.
//! - **No master**: [`client::kept`] shows informers what they saw last, also after a restart, so
//!   nothing above them needs to know.
//! - **No node**: `controllers::node_lifecycle` marks and taints the silent one at a bounded pace,
//!   `controllers::taint_eviction` deletes its pods, and their owners make others.
//!
//! # Extensions and volumes
//!
//! - **Custom resources**: `api::custom` turns stored definitions into kinds of the same registry, on
//!   every master. `object::structural` prunes, defaults and validates them; `object::cel` runs their rules.
//! - **Admission**: built-in plug-ins, then policies, then webhooks (`api::admission`). Webhooks and
//!   aggregated APIs (`api::aggregation`) are called through `api::backend`.
//! - **Volumes**: controllers bind, provision and attach, the scheduler selects the node, and
//!   `runtime::volumes` mounts, through `runtime::csi` for CSI drivers.
//! - **Formats**: a new encoding must wait for the cluster version (`store::version`, docs/upgrades.md).
//!
//! # Adding things
//!
//! - **A kind**: a strategy in `api/resources/<group>/` (often only data, see
//!   `apps/controllerrevision.rs`) and its row in `api/resources/list.rs`.
//! - **A controller**: a file in `controllers/` (see `node_taints.rs`) and its line in `all`.
//! - **A scheduler plug-in**: a file in `scheduler/plugins/` (see `node_name.rs`) and its line.
//! - **A ctl verb**: a file in `ctl/` and its line in `verbs!`.
//!
//! # What never happens (a test holds each as far as it can)
//!
//! - An acknowledged write is lost, or a watch skips an event: it ends with 410 instead.
//! - A component holds truth in memory: kill any at any time, the next pass converges.
//! - Killing clusterd, or losing the master, touches a running pod.
//! - Two nodes get one range of pod addresses, or a token alone gets the name of a node that exists.
//! - A failed fsync is retried: the process ends, and start-up reads what is really there.
//! - A task runs unsupervised; a queue, body, loop or cache has no bound ([`stdx::limits`]).
//!
//! # Where this differs from the first design
//!
//! - The Raft log lies in files of our own (`store::disk::journal`), the state in RocksDB: rows that live
//!   for seconds need no database, and a sync that stores no file length is the faster one.
//! - The state's rows are not written with each entry, but once history has let go of them or the log is
//!   long (`store::unwritten`): many are of no use by then, and a start applies the log again.
//! - The dev profile compiles our code at opt-level 0: on two cores that is what a build costs.
//! - Bodies may nest 120 levels: what is stored must be readable by every JSON reader we use.
//! - Links and routes go through `rtnetlink`; nf_tables and conntrack messages through a small
//!   writer of our own in `net::netlink`, which knows the expressions that no crate has.

pub mod api;
mod backup;
pub mod client;
pub mod config;
pub mod controllers;
mod ctl;
pub mod etcd;
mod membership;
pub mod net;
pub mod object;
pub mod reconcile;
pub mod roles;
pub mod runtime;
pub mod scheduler;
pub mod stdx;
pub mod store;
