//! An etcd v3 API endpoint, enabled by `--etcd-listen`.
//!
//! It lets `etcdctl` and etcd's consistency checkers test the store independently, and gives tools that
//! need etcd a compatible server. It has its own keyspace and never exposes Kubernetes objects.
//!
//! | file | contents |
//! |---|---|
//! | `rpc.proto`, `codec` | messages and gRPC framing |
//! | `listen`, `route` | connections and method dispatch |
//! | `kv`, `txn` | ranges, puts, deletes, compaction and transactions |
//! | `watch`, `lease` | watch streams and leases |
//! | `concurrency` | locks and elections |
//! | `maintenance`, `bolt`, `cluster` | status, hashes, snapshots in bbolt format, members |
//! | `status` | etcd's error codes and messages |
//!
//! # Differences from etcd
//!
//! - History is compacted automatically, after five minutes or at its size limit. The latest revision is
//!   always retained.
//! - Keys are limited to 16 KiB, transactions to 16 levels of nesting, and responses to 512 MiB of keys
//!   and values. Paginate larger ranges.
//! - Access is controlled by the listen address or client certificates. There are no users or roles.
//! - Membership is changed with `clusterd member`, not through this API.

mod bolt;
mod cluster;
mod codec;
mod concurrency;
mod kv;
mod lease;
mod listen;
mod maintenance;
mod route;
mod status;
mod txn;
mod watch;

/// The messages of `rpc.proto`.
#[allow(missing_docs, clippy::all)]
pub mod rpc {
    include!(concat!(env!("OUT_DIR"), "/etcdserverpb.rs"));
}

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use sha2::{Digest, Sha256};
use tokio::sync::watch as latest;
use tokio_util::sync::CancellationToken;

pub use codec::Prost;
pub use listen::Listener;
pub(crate) use listen::{ClientVerifier, Tls};

use crate::stdx::tasks::Tasks;
use crate::store::{Keyspace, Leadership, Store};
use rpc::ResponseHeader;

/// The store keyspace that holds etcd clients' keys.
const KEYSPACE: Keyspace = Keyspace::Etcd;
/// How long a stream with the `hasleader` metadata stays open while there is no Raft leader: three
/// election timeouts, as in etcd.
const NO_LEADER_TIMEOUT: Duration = Duration::from_secs(3);
/// The etcd version reported to clients. The API's fields and semantics are those of 3.5.
const VERSION: &str = "3.5.21";

/// This member's name, client URL and data directory, as reported to etcd clients.
#[derive(Clone, Debug)]
pub struct Options {
    /// The member name.
    pub name: String,
    /// The advertised client URL.
    pub url: String,
    /// The store's directory. Its size is reported as the database size.
    pub dir: PathBuf,
}

/// State shared by all requests.
pub(crate) struct EtcdServerState {
    store: Store,
    options: Options,
    cluster_id: u64,
    leadership: latest::Receiver<Leadership>,
    stop: CancellationToken,
    /// Runs background tasks that outlive the gRPC request that started them.
    tasks: Tasks,
}

impl EtcdServerState {
    fn response_header(&self, revision: u64) -> Option<ResponseHeader> {
        Some(ResponseHeader {
            cluster_id: self.cluster_id,
            member_id: self.store.member_id(),
            revision: to_i64(revision),
            raft_term: self.leadership.borrow().term,
        })
    }

    /// Returns a future that resolves with an error message when a stream must close: on shutdown or, if
    /// `require_leader` is set, after `NO_LEADER_TIMEOUT` without a leader.
    fn wait_for_stream_close(&self, require_leader: bool) -> BoxFuture<'static, &'static str> {
        let stop = self.stop.clone();
        let mut leadership = self.leadership.clone();
        let leaderless = async move {
            while require_leader
                && leadership.wait_for(|state| state.leader_id.is_none()).await.is_ok()
            {
                let elected = leadership.wait_for(|state| state.leader_id.is_some());
                if tokio::time::timeout(NO_LEADER_TIMEOUT, elected).await.is_err() {
                    return;
                }
            }
            std::future::pending().await
        };

        Box::pin(async move {
            tokio::select! {
                () = stop.cancelled() => status::STOPPED,
                () = leaderless => status::NO_LEADER,
            }
        })
    }

    /// Returns a response header with the current revision.
    fn current_header(&self) -> Option<ResponseHeader> {
        self.response_header(self.store.view(KEYSPACE).revision())
    }
}

/// Serves etcd's API on `listener` until shutdown.
pub async fn serve(
    store: Store,
    options: Options,
    listener: Listener,
    tasks: &Tasks,
) -> anyhow::Result<()> {
    cluster::publish_client_url(&store, &options).await?;

    let digest = Sha256::digest(store.cluster_id().as_bytes());
    let cluster_id = digest.iter().take(8).fold(0, |id, byte| id << 8 | u64::from(*byte));

    let leadership = store.leadership();
    let stop = tasks.stop_token();
    let etcd =
        EtcdServerState { store, options, cluster_id, leadership, stop, tasks: tasks.clone() };
    listen::serve(Arc::new(etcd), listener, tasks);
    Ok(())
}

/// Converts to the `i64` used in etcd's messages, saturating on overflow.
fn to_i64(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}
