//! Tests of the peer protocol, with real stores and TLS connections on loopback.

use super::*;
use crate::api::authn::x509::Certificates;
use crate::api::masters::records;
use crate::api::pki;
use crate::api::pki::Shared;
use crate::api::server::Protocol;
use crate::stdx::clock::SystemClock;
use crate::store::{Config, Error, KeyRange, Keyspace, Op, Txn};
use std::path::Path;
use tokio::net::TcpListener;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;

const PATIENCE: Duration = Duration::from_secs(60);

/// A master's store, and its port on loopback with nothing but this protocol on it.
struct Master {
    store: Store,
    pki: Arc<Pki>,
    record: Record,
    tasks: Tasks,
}

impl Master {
    async fn start(dir: &Path, id: u64, friend: Option<(&Master, u64)>) -> Self {
        let tasks = Tasks::new();
        let socket = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("https://{}", socket.local_addr().unwrap());
        let record = Record { name: format!("m{id}"), url, removed: false };
        let book = Arc::new(Book::open(dir).unwrap());
        if let Some((friend, number)) = friend {
            let keys: Shared = friend.pki.shared().unwrap();
            keys.install(&dir.join("pki")).unwrap();
            book.learn([(number, friend.record.clone())].into());
        }
        let former = BTreeSet::from(["former".to_owned()]);
        let own = Own { id, cluster: "c".to_owned(), former, record: record.clone() };
        let peers = Peers::new(own, book, &tasks);
        let config = Config {
            node_id: id,
            cluster_id: "c".to_owned(),
            joining: friend.is_some(),
            transport: Some(peers.clone()),
            ballast_bytes: 0,
            ..Config::new(dir.join("store"))
        };
        let store = Store::open(config, &tasks).await.unwrap();
        let options = pki::Options {
            dir: dir.join("pki"),
            hostname: "host".to_owned(),
            node_name: record.name.clone(),
            addresses: Vec::new(),
            service_ip: "10.43.0.1".parse().unwrap(),
            domain: "cluster.local".to_owned(),
            sans: Vec::new(),
            member: id,
        };
        let pki = Arc::new(Pki::open(options, SystemClock::shared()).unwrap());
        peers.start(&store, &pki);
        answer(socket, peers, &pki, &tasks);
        Self { store, pki, record, tasks }
    }
}

/// What the API server's listener does.
fn answer(socket: TcpListener, peers: Arc<Peers>, pki: &Pki, tasks: &Tasks) {
    let tls = pki::server_config(pki.member(), &[pki.ca()], &[ALPN]).unwrap();
    let acceptor = TlsAcceptor::from(Arc::new(tls));
    let judge = Arc::new(Certificates::new(pki.ca(), SystemClock::shared()).unwrap());
    let connections = tasks.clone();
    let stop = tasks.stop_token();
    tasks.spawn_once("port", async move {
        while let Some(Ok((tcp, from))) = stop.run_until_cancelled(socket.accept()).await {
            let (acceptor, judge, peers) = (acceptor.clone(), judge.clone(), peers.clone());
            connections.spawn_once("connection", async move {
                let Ok(stream) = acceptor.accept(tcp).await else { return };
                let shown = stream.get_ref().1.peer_certificates().unwrap_or_default();
                let user = judge.authenticate(shown).unwrap().expect("a certificate");
                peers.serve(user, Box::new(stream), from).await;
            });
        }
    });
}

/// Two masters with a vote each.
async fn pair(dirs: &[tempfile::TempDir; 2]) -> (Master, Master) {
    let first = Master::start(dirs[0].path(), 1, None).await;
    let second = Master::start(dirs[1].path(), 2, Some((&first, 1))).await;
    first.store.add_learner(2).await.unwrap();
    records::put(&first.store, 2, &second.record).await.unwrap();
    let joined = async {
        loop {
            match second.store.promote(2).await {
                Ok(()) => return,
                Err(Error::Behind { .. } | Error::Timeout) => tokio::task::yield_now().await,
                Err(error) => panic!("{error}"),
            }
        }
    };
    timeout(PATIENCE, joined).await.expect("it gets a vote");
    (first, second)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_master_joins_over_the_wire_and_is_told_when_it_is_removed() {
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let (first, second) = pair(&dirs).await;
    let put = Txn::new(Keyspace::Kubernetes).then(Op::put("k", "v"));
    second.store.txn(put).await.unwrap();
    let view = first.store.linearizable_view(Keyspace::Kubernetes).await.unwrap();
    assert_eq!(view.get(b"k").unwrap().value, "v");

    first.store.remove(2).await.unwrap();
    let told = second.tasks.stop_token();
    timeout(PATIENCE, told.cancelled()).await.expect("it is told");
    assert!(second.tasks.failure().unwrap().contains("was removed"));
    first.tasks.shutdown().await;
    second.tasks.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_is_started_to_join_another_cluster_than_its_own_is_refused() {
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let (first, tasks) = (Master::start(dirs[0].path(), 1, None).await, Tasks::new());
    let look = async |cluster: &str| {
        let record = first.record.clone();
        let own = Own { id: 1, cluster: cluster.to_owned(), former: BTreeSet::new(), record };
        let book = Arc::new(Book::open(dirs[1].path()).unwrap());
        let peers = Peers::new(own, book, &tasks);
        peers.start(&first.store, &first.pki);
        peers.look_at(&first.record.url).await
    };
    look("c").await.unwrap();
    let refused = look("d").await.unwrap_err().to_string();
    assert!(refused.contains("cluster c, this one to d"), "{refused}");
    tasks.shutdown().await;
    first.tasks.shutdown().await;
}

/// A master of the cluster that the first one went on from, with the first one's store and keys.
fn left_behind(
    first: &Master,
    (id, record): (u64, &Record),
    dir: &Path,
    tasks: &Tasks,
) -> Arc<Peers> {
    let (cluster, former) = ("former".to_owned(), BTreeSet::new());
    let own = Own { id, cluster, former, record: record.clone() };
    let peers = Peers::new(own, Arc::new(Book::open(dir).unwrap()), tasks);
    peers.start(&first.store, &first.pki);
    peers
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_starts_after_the_cluster_went_on_without_it_ends_and_who_serves_does_not() {
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let first = Master::start(dirs[0].path(), 1, None).await;
    for serves in [true, false] {
        let tasks = Tasks::new();
        let peers = left_behind(&first, (2, &first.record), dirs[1].path(), &tasks);
        if serves {
            peers.arrived();
        }
        // After a restore the master at that address has another number.
        let told = peers.call(&first.record, Some(7)).await.err().unwrap();
        assert!(told.is::<Foreign>(), "{told}");
        assert_eq!(tasks.failure().is_none(), serves);
        tasks.shutdown().await;
    }
    first.tasks.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_starts_where_its_cluster_lives_goes_on_beside_a_copy_of_it() {
    let dirs = [(); 3].map(|()| tempfile::tempdir().unwrap());
    let (first, tasks) = (Master::start(dirs[0].path(), 1, None).await, Tasks::new());
    let socket = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("https://{}", socket.local_addr().unwrap());
    let record = Record { url, ..first.record.clone() };
    let serving = left_behind(&first, (3, &record), dirs[1].path(), &tasks);
    serving.arrived();
    answer(socket, serving, &first.pki, &tasks);
    let starting = left_behind(&first, (2, &first.record), dirs[2].path(), &tasks);
    starting.call(&record, None).await.unwrap();
    let told = starting.call(&first.record, None).await.err().unwrap();
    assert!(told.is::<Foreign>(), "{told}");
    assert_eq!(tasks.failure(), None);
    tasks.shutdown().await;
    first.tasks.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_hears_that_a_master_has_moved_tells_the_store() {
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let (first, second) = pair(&dirs).await;
    second.tasks.shutdown().await;
    drop(second);
    let mut changes = first.store.watch(Keyspace::Internal, KeyRange::all(), 0).unwrap();
    // Its port is another one now; it writes nothing itself here.
    let second = Master::start(dirs[1].path(), 2, None).await;
    let told = async {
        while records::list(&first.store)[&2] != second.record {
            changes.next().await.expect("the store goes on").unwrap();
        }
    };
    timeout(PATIENCE, told).await.expect("the store knows where it is");
    first.tasks.shutdown().await;
    second.tasks.shutdown().await;
}
