//! Tests of a multi-member cluster in one process.
//!
//! Unlike the simulation, these use real threads, disks and clocks. The network is a table of store
//! handles, and a test can isolate members and delay or drop messages.

mod consistency;
mod corruption;
mod members;
mod reads;
mod snapshots;
mod versions;
mod writes;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use crate::store::encoding::rows;
use crate::store::raft::wire::PeerMessage;
use crate::store::txn::VALUE_BYTES_MAX;
use crate::store::*;

const SPACE: Keyspace = Keyspace::Kubernetes;
const TIMEOUT: Duration = Duration::from_secs(60);

/// Returns whether a message from one member to another is delivered.
type Filter = Box<dyn Fn(u64, u64, &PeerMessage) -> bool + Send>;

#[derive(Default)]
struct Network {
    members: Mutex<BTreeMap<u64, Store>>,
    isolated: Mutex<BTreeSet<u64>>,
    filter: Mutex<Option<Filter>>,
    /// The size of each message sent so far.
    lengths: Mutex<Vec<usize>>,
    /// Messages to this member are held back.
    paused: Mutex<Option<u64>>,
    held: tokio::sync::watch::Sender<Vec<(u64, Vec<u8>)>>,
}

struct TestTransport {
    from: u64,
    network: Arc<Network>,
}

impl Transport for TestTransport {
    fn send(&self, to: u64, message: Vec<u8>) -> bool {
        let (from, network) = (self.from, &self.network);
        let isolated = network.isolated.lock();
        if isolated.contains(&from) || isolated.contains(&to) {
            return false;
        }
        drop(isolated);
        let Some(target) = network.members.lock().get(&to).cloned() else { return false };
        network.lengths.lock().push(message.len());
        if let Some(arrives) = &*network.filter.lock()
            && !arrives(from, to, &decode(&target, from, &message))
        {
            return true;
        }
        if *network.paused.lock() == Some(to) {
            network.held.send_modify(|held| held.push((from, message)));
            return true;
        }
        target.deliver(from, &message).is_ok()
    }
}

fn decode(to: &Store, from: u64, message: &[u8]) -> PeerMessage {
    PeerMessage::decode(message, to.shared.cluster_tag, (from, to.member_id()))
        .expect("a valid message")
}

struct Cluster {
    network: Arc<Network>,
    dir: PathBuf,
    change: fn(&mut Config),
    tasks: Mutex<BTreeMap<u64, Tasks>>,
}

impl Cluster {
    /// Starts a cluster with voters 1, 2 and 3.
    async fn start(dir: &Path, change: fn(&mut Config)) -> Self {
        let (network, tasks) = (Arc::new(Network::default()), Mutex::default());
        let cluster = Self { network, dir: dir.to_owned(), change, tasks };
        for id in 1..=3 {
            cluster.start_member(id).await;
        }
        cluster
    }

    /// Starts or restarts a member. Members with an id above 3 join the existing cluster.
    async fn start_member(&self, id: u64) -> Store {
        let mut config = Config {
            node_id: id,
            cluster_id: "group".to_owned(),
            voters: vec![1, 2, 3],
            joining: id > 3,
            transport: Some(Arc::new(TestTransport { from: id, network: self.network.clone() })),
            ballast_bytes: 0,
            tick: Duration::from_millis(20),
            txn_timeout: TIMEOUT,
            ..Config::new(self.dir.join(id.to_string()))
        };
        (self.change)(&mut config);
        let tasks = Tasks::new();
        let store = Store::open(config, &tasks).await.unwrap();
        self.network.members.lock().insert(id, store.clone());
        self.tasks.lock().insert(id, tasks);
        store
    }

    /// Shuts a member down gracefully.
    async fn stop_member(&self, id: u64) {
        let tasks = self.tasks.lock().remove(&id).unwrap();
        tasks.shutdown().await;
        assert_eq!(tasks.failure(), None);
        self.network.members.lock().remove(&id);
    }

    fn member(&self, id: u64) -> Store {
        self.network.members.lock()[&id].clone()
    }

    /// Waits until one of `among` is the leader.
    async fn wait_for_leader(&self, among: &[u64]) -> (u64, Store) {
        let waits = among.iter().map(|id| {
            let (id, store) = (*id, self.member(*id));
            Box::pin(async move {
                store.leadership().wait_for(|known| known.is_self).await.unwrap();
                (id, store)
            })
        });
        let found = futures::future::select_all(waits);
        tokio::time::timeout(TIMEOUT, found).await.expect("a leader").0
    }

    fn set_message_filter(
        &self,
        arrives: impl Fn(u64, u64, &PeerMessage) -> bool + Send + 'static,
    ) {
        *self.network.filter.lock() = Some(Box::new(arrives));
    }

    fn clear_message_filter(&self) {
        *self.network.filter.lock() = None;
    }

    async fn shutdown(self) {
        let tasks = std::mem::take(&mut *self.tasks.lock());
        let all = tasks.values().map(Tasks::shutdown);
        futures::future::join_all(all).await;
        assert!(tasks.values().all(|tasks| tasks.failure().is_none()));
        self.network.members.lock().clear();
    }
}

fn other_member_ids(id: u64) -> Vec<u64> {
    (1..=3).filter(|other| *other != id).collect()
}

async fn put(store: &Store, key: &str, value: &str) -> u64 {
    let op = Op::put(key.to_owned(), value.to_owned());
    store.txn(Txn::new(SPACE).then(op)).await.expect("put").revision
}

fn read_string_value(view: &View, key: &str) -> String {
    String::from_utf8(view.get(key.as_bytes()).expect(key).value.to_vec()).unwrap()
}

async fn eventually(what: &str, holds: impl Fn() -> bool) {
    let wait = async {
        while !holds() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, wait).await.expect(what);
}

/// Returns the state machine's data as the key-value records that would be stored on disk.
fn dump_state_rows(state: &machine::State) -> Vec<(Vec<u8>, Vec<u8>)> {
    let mut all = Vec::new();
    rows::emit_all_rows(state, |row| {
        if let rows::RowChange::Put(_, key, value) = row {
            all.push((key, value));
        }
    });
    all
}

/// Waits until both stores have applied the same log index, then asserts that their data is identical.
async fn assert_same_state(left: &Store, right: &Store) {
    loop {
        let (one, two) = (left.shared.state.load_full(), right.shared.state.load_full());
        if one.index == two.index {
            let (one, two) = (dump_state_rows(&one), dump_state_rows(&two));
            let first = one.iter().zip(&two).find(|(one, two)| one != two);
            assert_eq!(first, None, "the first difference");
            return assert_eq!(one.len(), two.len());
        }
        let behind = if one.index < two.index { left } else { right };
        let mut applied = behind.shared.applied.subscribe();
        let reached = applied.wait_for(|applied| *applied >= one.index.max(two.index));
        tokio::time::timeout(TIMEOUT, reached).await.expect("catches up").unwrap();
    }
}
