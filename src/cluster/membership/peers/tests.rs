//! Tests of the peer protocol, with real stores and TLS connections on loopback.

use super::*;
use crate::api::authn::x509::Certificates;
use crate::api::masters::records;
use crate::api::server::Protocol;
use crate::certificates;
use crate::certificates::{Shared, member};
use crate::client::User;
use crate::stdx::clock::SystemClock;
use crate::store::{Config, Error, KeyRange, Keyspace, Op, Txn};
use std::path::Path;
use tokio::net::TcpListener;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;

const TIMEOUT: Duration = Duration::from_secs(60);

/// A test master: a store and a loopback port that serves only the peer protocol.
struct Master {
    store: Store,
    pki: Arc<Pki>,
    record: MemberRecord,
    tasks: Tasks,
}

impl Master {
    async fn start(dir: &Path, id: u64, seed: Option<(&Master, u64)>) -> Self {
        let tasks = Tasks::new();
        let socket = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("https://{}", socket.local_addr().unwrap());
        let record = MemberRecord { name: format!("m{id}"), url, removed: false };
        let book = Arc::new(AddressBook::open(dir).unwrap());
        if let Some((seed, seed_id)) = seed {
            let keys: Shared = seed.pki.shared().unwrap();
            keys.install(&dir.join("pki")).unwrap();
            book.update([(seed_id, seed.record.clone())].into());
        }
        let former_clusters = BTreeSet::from(["former".to_owned()]);
        let own =
            LocalMember { id, cluster: "c".to_owned(), former_clusters, record: record.clone() };
        let peers = Peers::new(own, book, &tasks);
        let config = Config {
            node_id: id,
            cluster_id: "c".to_owned(),
            joining: seed.is_some(),
            transport: Some(peers.clone()),
            ballast_bytes: 0,
            ..Config::new(dir.join("store"))
        };
        let store = Store::open(config, &tasks).await.unwrap();
        let options = certificates::Options {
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
        accept_peers(socket, peers, &pki, &tasks);
        Self { store, pki, record, tasks }
    }
}

/// Accepts connections like the API server's listener.
fn accept_peers(socket: TcpListener, peers: Arc<Peers>, pki: &Pki, tasks: &Tasks) {
    let tls = certificates::server_config(pki.member(), &[pki.ca()], &[ALPN]).unwrap();
    let acceptor = TlsAcceptor::from(Arc::new(tls));
    let authenticator = Arc::new(Certificates::new(pki.ca(), SystemClock::shared()).unwrap());
    let connections = tasks.clone();
    let stop = tasks.stop_token();
    tasks.spawn_once("port", async move {
        while let Some(Ok((tcp, from))) = stop.run_until_cancelled(socket.accept()).await {
            let (acceptor, authenticator, peers) =
                (acceptor.clone(), authenticator.clone(), peers.clone());
            connections.spawn_once("connection", async move {
                let Ok(stream) = acceptor.accept(tcp).await else { return };
                let presented = stream.get_ref().1.peer_certificates().unwrap_or_default();
                let user = authenticator.authenticate(presented).unwrap().expect("a certificate");
                peers.serve(user, Box::new(stream), from).await;
            });
        }
    });
}

/// Starts a cluster of two voters.
async fn start_two_voter_cluster(dirs: &[tempfile::TempDir; 2]) -> (Master, Master) {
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
    timeout(TIMEOUT, joined).await.expect("the learner is promoted");
    (first, second)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_master_joins_over_tls_and_stops_when_removed() {
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let (first, second) = start_two_voter_cluster(&dirs).await;
    let put = Txn::new(Keyspace::Kubernetes).then(Op::put("k", "v"));
    second.store.txn(put).await.unwrap();
    let view = first.store.linearizable_view(Keyspace::Kubernetes).await.unwrap();
    assert_eq!(view.get(b"k").unwrap().value, "v");

    first.store.remove(2).await.unwrap();
    let stopped = second.tasks.stop_token();
    timeout(TIMEOUT, stopped.cancelled()).await.expect("the removed master stops");
    assert!(second.tasks.failure().unwrap().contains("was removed"));
    first.tasks.shutdown().await;
    second.tasks.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_join_url_of_another_cluster_is_rejected() {
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let (first, tasks) = (Master::start(dirs[0].path(), 1, None).await, Tasks::new());
    let rediscover_as = async |cluster: &str| {
        let record = first.record.clone();
        let own = LocalMember {
            id: 1,
            cluster: cluster.to_owned(),
            former_clusters: BTreeSet::new(),
            record,
        };
        let book = Arc::new(AddressBook::open(dirs[1].path()).unwrap());
        let peers = Peers::new(own, book, &tasks);
        peers.start(&first.store, &first.pki);
        peers.rediscover(&first.record.url).await
    };
    rediscover_as("c").await.unwrap();
    let rejected = rediscover_as("d").await.unwrap_err().to_string();
    assert!(rejected.contains("cluster c, this master to d"), "{rejected}");
    tasks.shutdown().await;
    first.tasks.shutdown().await;
}

/// Returns a master of an old cluster that `first`'s cluster has replaced. It shares `first`'s store and
/// keys.
fn superseded_master(
    first: &Master,
    (id, record): (u64, &MemberRecord),
    dir: &Path,
    tasks: &Tasks,
) -> Arc<Peers> {
    let (cluster, former_clusters) = ("former".to_owned(), BTreeSet::new());
    let own = LocalMember { id, cluster, former_clusters, record: record.clone() };
    let peers = Peers::new(own, Arc::new(AddressBook::open(dir).unwrap()), tasks);
    peers.start(&first.store, &first.pki);
    peers
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_superseded_master_stops_only_during_startup() {
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let first = Master::start(dirs[0].path(), 1, None).await;
    for is_serving in [true, false] {
        let tasks = Tasks::new();
        let peers = superseded_master(&first, (2, &first.record), dirs[1].path(), &tasks);
        if is_serving {
            peers.set_serving();
        }
        // After a restore, the master at that address has a new member ID.
        let mismatch = peers.connect(&first.record, Some(7)).await.err().unwrap();
        assert!(mismatch.is::<ClusterMismatch>(), "{mismatch}");
        assert_eq!(tasks.failure().is_none(), is_serving);
        tasks.shutdown().await;
    }
    first.tasks.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_copy_does_not_stop_a_member_of_a_live_cluster() {
    let dirs = [(); 3].map(|()| tempfile::tempdir().unwrap());
    let (first, tasks) = (Master::start(dirs[0].path(), 1, None).await, Tasks::new());
    let socket = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("https://{}", socket.local_addr().unwrap());
    let record = MemberRecord { url, ..first.record.clone() };
    let serving = superseded_master(&first, (3, &record), dirs[1].path(), &tasks);
    serving.set_serving();
    accept_peers(socket, serving, &first.pki, &tasks);
    let starting = superseded_master(&first, (2, &first.record), dirs[2].path(), &tasks);
    starting.connect(&record, None).await.unwrap();
    let mismatch = starting.connect(&first.record, None).await.err().unwrap();
    assert!(mismatch.is::<ClusterMismatch>(), "{mismatch}");
    assert_eq!(tasks.failure(), None);
    tasks.shutdown().await;
    first.tasks.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_peer_stores_the_address_announced_in_the_handshake() {
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let (first, second) = start_two_voter_cluster(&dirs).await;
    second.tasks.shutdown().await;
    drop(second);
    let mut changes = first.store.watch(Keyspace::Internal, KeyRange::all(), 0).unwrap();
    // The second master restarts on a new port and does not write its new URL to the store itself.
    let second = Master::start(dirs[1].path(), 2, None).await;
    let updated = async {
        while records::list(&first.store)[&2] != second.record {
            changes.next().await.expect("the watch is open").unwrap();
        }
    };
    timeout(TIMEOUT, updated).await.expect("the store has the new address");
    first.tasks.shutdown().await;
    second.tasks.shutdown().await;
}

#[tokio::test]
async fn a_peer_before_the_previous_release_is_refused_with_the_upgrade_step() {
    let dir = tempfile::tempdir().unwrap();
    let record =
        MemberRecord { name: "m1".to_owned(), url: "https://m1".to_owned(), removed: false };
    let own =
        LocalMember { id: 1, cluster: "c".to_owned(), former_clusters: BTreeSet::new(), record };
    let peers = Peers::new(own, Arc::new(AddressBook::open(dir.path()).unwrap()), &Tasks::new());

    let respond = |supports: Option<u32>| {
        let hello =
            serde_json::json!({"cluster": "c", "supports": supports, "name": "m2", "url": "u"});
        let hello = serde_json::from_value(hello).unwrap();
        serde_json::to_value(peers.respond_to_hello(2, Ok(&hello))).unwrap()
    };

    for supports in [None, Some(1), Some(2)] {
        let response = respond(supports);
        assert!(response["refused"].to_string().contains("replace the executable"), "{response}");
    }
    assert_eq!(respond(Some(3))["greeting"]["name"], "m1");
}

#[tokio::test]
async fn a_peer_that_is_too_old_causes_one_warning_for_many_attempts() {
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let first = Master::start(dirs[0].path(), 1, None).await;
    let own = LocalMember {
        id: 1,
        cluster: "c".to_owned(),
        former_clusters: BTreeSet::new(),
        record: first.record.clone(),
    };
    let peers = Peers::new(own, Arc::new(AddressBook::open(dirs[1].path()).unwrap()), &first.tasks);
    assert!(peers.started.set((first.store.clone(), first.pki.clone())).is_ok());

    let log_path = dirs[1].path().join("log");
    let subscriber = tracing_subscriber::fmt()
        .with_max_level(tracing::Level::WARN)
        .with_writer(std::fs::File::create(&log_path).unwrap());
    // With a single tracing dispatcher, a thread without one can disable call sites globally.
    let _second = tracing::Dispatch::new(tracing_subscriber::registry());
    let _default = tracing::subscriber::set_default(subscriber.finish());

    let groups = vec![member::GROUP.to_owned()];
    let user = User { name: member::user(2), groups, ..User::default() };
    let hello = br#"{"cluster": "c", "supports": 2, "name": "old-master", "url": "u"}"#;
    for _ in 0..3 {
        let (mut old_master, stream) = tokio::io::duplex(4096);
        wire::write(&mut old_master, hello).await.unwrap();
        peers.serve(user.clone(), Box::new(stream), "127.0.0.1:1".parse().unwrap()).await;
    }

    let log = std::fs::read_to_string(log_path).unwrap();
    assert_eq!(log.matches("is too old").count(), 1, "{log}");
    first.tasks.shutdown().await;
}
