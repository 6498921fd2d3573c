//! Tests of the etcd endpoint, over gRPC and with etcd's own tools.

mod client;
mod concurrency;
mod ctl;
mod restored;

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use client::Client;
use clusterd::etcd::rpc::compare::{Result as Relation, Target, Wanted};
use clusterd::etcd::rpc::health_check_response::ServingStatus;
use clusterd::etcd::rpc::range_request::{SortOrder, SortTarget};
use clusterd::etcd::rpc::request_op::Request;
use clusterd::etcd::rpc::response_op::Response;
use clusterd::etcd::rpc::{self, watch_request};
use clusterd::etcd::{Listener, Options};
use clusterd::stdx::clock::ManualClock;
use clusterd::stdx::limits::HISTORY_AGE_MAX;
use clusterd::stdx::tasks::Tasks;
use clusterd::store::{Config, Keyspace, Op, Store, Transport, Txn};
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Code, Status, Streaming};

/// A store with an etcd endpoint on an ephemeral port, and a client for it.
struct TestEtcd {
    address: SocketAddr,
    client: Client,
    store: Store,
    tasks: Tasks,
    storage: Tasks,
    _dir: tempfile::TempDir,
}

impl TestEtcd {
    async fn start() -> Self {
        Self::start_with(|_| {}).await
    }

    async fn start_with(change: impl FnOnce(&mut Config)) -> Self {
        let (dir, storage) = (tempfile::tempdir().unwrap(), Tasks::new());
        let mut config = Config { ballast_bytes: 0, ..Config::new(dir.path().join("store")) };
        change(&mut config);
        let store = Store::open(config, &storage).await.unwrap();
        Self::with_store(store, storage, dir).await
    }

    async fn with_store(store: Store, storage: Tasks, dir: tempfile::TempDir) -> Self {
        let tasks = Tasks::new();
        let socket = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = socket.local_addr().unwrap();
        let options = Options {
            name: "one".to_owned(),
            url: format!("http://{address}"),
            dir: dir.path().join("store"),
        };
        let listener = Listener { socket, tls: None };
        clusterd::etcd::serve(store.clone(), options, listener, &tasks).await.unwrap();
        let client = Client::connect(address, &tasks).await;
        Self { address, client, store, tasks, storage, _dir: dir }
    }

    async fn stop(self) {
        self.tasks.shutdown().await;
        self.storage.shutdown().await;
        assert_eq!(self.storage.failure().or_else(|| self.tasks.failure()), None);
    }

    async fn put(&self, key: &str, value: &str) -> i64 {
        self.put_with(put(key, value)).await.unwrap().header.unwrap().revision
    }

    async fn put_with(&self, request: rpc::PutRequest) -> Result<rpc::PutResponse, Status> {
        self.client.call("KV/Put", request).await
    }

    async fn range(&self, request: rpc::RangeRequest) -> Result<rpc::RangeResponse, Status> {
        self.client.call("KV/Range", request).await
    }

    async fn txn(&self, request: rpc::TxnRequest) -> Result<rpc::TxnResponse, Status> {
        self.client.call("KV/Txn", request).await
    }

    async fn delete(&self, key: &str, end: &str) -> rpc::DeleteRangeResponse {
        self.client.call("KV/DeleteRange", delete(key, end)).await.unwrap()
    }

    async fn compact(&self, revision: i64) -> Result<rpc::CompactionResponse, Status> {
        let request = rpc::CompactionRequest { revision, physical: true };
        self.client.call("KV/Compact", request).await
    }

    async fn grant(&self, id: i64, ttl: i64) -> Result<rpc::LeaseGrantResponse, Status> {
        self.client.call("Lease/LeaseGrant", rpc::LeaseGrantRequest { ttl, id }).await
    }

    async fn watches(&self) -> Watches {
        let (sender, requests) = unbounded_channel();
        let requests = UnboundedReceiverStream::new(requests);
        let responses = self.client.stream("Watch/Watch", requests).await.unwrap();
        Watches { sender, responses }
    }
}

fn text(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

fn put(key: &str, value: &str) -> rpc::PutRequest {
    rpc::PutRequest { key: text(key), value: text(value), ..Default::default() }
}

fn delete(key: &str, end: &str) -> rpc::DeleteRangeRequest {
    rpc::DeleteRangeRequest { key: text(key), range_end: text(end), prev_kv: true }
}

fn range(key: &str, end: &str) -> rpc::RangeRequest {
    rpc::RangeRequest { key: text(key), range_end: text(end), ..Default::default() }
}

fn keys(response: &rpc::RangeResponse) -> Vec<&str> {
    response.kvs.iter().map(|kv| std::str::from_utf8(&kv.key).unwrap()).collect()
}

fn op(request: Request) -> rpc::RequestOp {
    rpc::RequestOp { request: Some(request) }
}

#[track_caller]
fn assert_status<T: std::fmt::Debug>(result: Result<T, Status>, code: Code, message: &str) {
    let status = result.unwrap_err();
    assert_eq!((status.code(), status.message()), (code, message));
}

#[tokio::test]
async fn range_supports_sorting_filters_limits_and_past_revisions() {
    let etcd = TestEtcd::start().await;
    let (one, two, three) =
        (etcd.put("a", "3").await, etcd.put("b", "1").await, etcd.put("c", "2").await);
    assert_eq!((one, two, three), (2, 3, 4), "each write adds one revision, starting at 2");
    etcd.put("a", "4").await;
    let all = || range("\0", "\0");
    let response = etcd.range(all()).await.unwrap();
    assert_eq!((keys(&response), response.count, response.more), (vec!["a", "b", "c"], 3, false));
    let a = &response.kvs[0];
    assert_eq!((a.create_revision, a.mod_revision, a.version), (2, 5, 2));
    let page = etcd.range(rpc::RangeRequest { limit: 2, ..all() }).await.unwrap();
    assert_eq!((keys(&page), page.count, page.more), (vec!["a", "b"], 3, true));
    let sorted = |target: SortTarget, order: SortOrder| rpc::RangeRequest {
        sort_target: target as i32,
        sort_order: order as i32,
        ..all()
    };
    let by_value = etcd.range(sorted(SortTarget::Value, SortOrder::Ascend)).await.unwrap();
    assert_eq!(keys(&by_value), ["b", "c", "a"]);
    let newest = rpc::RangeRequest { limit: 1, ..sorted(SortTarget::Mod, SortOrder::Descend) };
    assert_eq!(keys(&etcd.range(newest).await.unwrap()), ["a"]);
    let since = rpc::RangeRequest { min_mod_revision: 4, max_create_revision: 3, ..all() };
    assert_eq!(keys(&etcd.range(since).await.unwrap()), ["a"]);
    let past = rpc::RangeRequest { revision: 3, serializable: true, ..all() };
    let past = etcd.range(past).await.unwrap();
    assert_eq!((keys(&past), &past.kvs[0].value[..]), (vec!["a", "b"], &b"3"[..]));
    assert_eq!(past.header.unwrap().revision, 5);
    let names =
        etcd.range(rpc::RangeRequest { keys_only: true, ..range("b", "\0") }).await.unwrap();
    assert_eq!((keys(&names), names.kvs[0].value.len()), (vec!["b", "c"], 0));
    let count =
        etcd.range(rpc::RangeRequest { count_only: true, ..range("a", "c") }).await.unwrap();
    assert_eq!((count.count, count.kvs.len()), (2, 0));
    assert_status(
        etcd.range(range("", "")).await,
        Code::InvalidArgument,
        "etcdserver: key is not provided",
    );
    let future = rpc::RangeRequest { revision: 9, ..all() };
    let message = "etcdserver: mvcc: required revision is a future revision";
    assert_status(etcd.range(future).await, Code::OutOfRange, message);
    etcd.stop().await;
}

#[tokio::test]
async fn put_and_delete_honor_ignore_and_prev_kv_options() {
    let etcd = TestEtcd::start().await;
    etcd.grant(7, 600).await.unwrap();
    etcd.put_with(rpc::PutRequest { lease: 7, ..put("a", "1") }).await.unwrap();
    let keep_lease = rpc::PutRequest { ignore_lease: true, prev_kv: true, ..put("a", "2") };
    let before = etcd.put_with(keep_lease).await.unwrap().prev_kv.unwrap();
    assert_eq!((&before.value[..], before.lease), (&b"1"[..], 7));
    let keep_value = rpc::PutRequest { ignore_value: true, ..put("a", "") };
    etcd.put_with(keep_value.clone()).await.unwrap();
    let now = &etcd.range(range("a", "")).await.unwrap().kvs[0];
    assert_eq!((&now.value[..], now.lease, now.version), (&b"2"[..], 0, 3));
    let missing = rpc::PutRequest { key: text("b"), ..keep_value };
    assert_status(etcd.put_with(missing).await, Code::InvalidArgument, "etcdserver: key not found");
    let no_lease = rpc::PutRequest { lease: 8, ..put("a", "x") };
    let message = "etcdserver: requested lease not found";
    assert_status(etcd.put_with(no_lease).await, Code::NotFound, message);
    let large = put("a", &"x".repeat(1536 * 1024));
    assert_status(
        etcd.put_with(large).await,
        Code::InvalidArgument,
        "etcdserver: request is too large",
    );
    etcd.put("b", "1").await;
    let deleted = etcd.delete("a", "\0").await;
    assert_eq!((deleted.deleted, deleted.prev_kvs.len()), (2, 2));
    let revision = deleted.header.unwrap().revision;
    assert_eq!(etcd.delete("a", "").await.header.unwrap().revision, revision, "nothing changed");
    etcd.stop().await;
}

#[tokio::test]
async fn transactions_compare_nest_and_see_their_own_writes() {
    let etcd = TestEtcd::start().await;
    etcd.put("a", "1").await;
    let compare = |key: &str, target: Target, wanted: Wanted| rpc::Compare {
        result: Relation::Equal as i32,
        target: target as i32,
        key: text(key),
        wanted: Some(wanted),
        range_end: Bytes::new(),
    };
    let inner = rpc::TxnRequest {
        compare: vec![compare("b", Target::Create, Wanted::CreateRevision(0))],
        success: vec![op(Request::Put(put("c", "inner"))), op(Request::Range(range("a", "\0")))],
        failure: vec![op(Request::DeleteRange(delete("x", "\0")))],
    };
    let outer = rpc::TxnRequest {
        compare: vec![compare("a", Target::Value, Wanted::Value(text("1")))],
        success: vec![
            op(Request::Put(rpc::PutRequest { prev_kv: true, ..put("b", "outer") })),
            op(Request::Txn(inner.clone())),
            op(Request::Range(rpc::RangeRequest { revision: 2, ..range("a", "\0") })),
        ],
        failure: vec![op(Request::Range(range("a", "")))],
    };
    let result = etcd.txn(outer.clone()).await.unwrap();
    assert_eq!((result.succeeded, result.header.as_ref().unwrap().revision), (true, 3));
    let Some(Response::Txn(nested)) = &result.responses[1].response else { panic!("{result:?}") };
    // `b` exists by now, but nested compares see the state from before the transaction.
    assert!(nested.succeeded);
    let Some(Response::Range(inner_range)) = &nested.responses[1].response else {
        panic!("{nested:?}")
    };
    assert_eq!(keys(inner_range), ["a", "b", "c"]);
    let Some(Response::Range(past)) = &result.responses[2].response else { panic!("{result:?}") };
    assert_eq!(keys(past), ["a"]);
    etcd.put("a", "2").await;
    let other = etcd.txn(outer).await.unwrap();
    assert_eq!((other.succeeded, other.header.as_ref().unwrap().revision), (false, 4), "read-only");
    let Some(Response::Range(found)) = &other.responses[0].response else { panic!("{other:?}") };
    assert_eq!(&found.kvs[0].value[..], b"2");
    let twice = vec![op(Request::Put(put("d", "1"))), op(Request::Put(put("d", "2")))];
    let twice = rpc::TxnRequest { success: twice, ..Default::default() };
    let message = "etcdserver: duplicate key given in txn request";
    assert_status(etcd.txn(twice).await, Code::InvalidArgument, message);
    etcd.stop().await;
}

/// A Watch stream.
struct Watches {
    sender: UnboundedSender<rpc::WatchRequest>,
    responses: Streaming<rpc::WatchResponse>,
}

impl Watches {
    fn send(&self, request: watch_request::Request) {
        self.sender.send(rpc::WatchRequest { request: Some(request) }).unwrap();
    }

    async fn next(&mut self) -> rpc::WatchResponse {
        self.responses.message().await.unwrap().expect("the stream ended early")
    }

    /// Creates a watch and returns the response, which has its ID.
    async fn create(&mut self, request: rpc::WatchCreateRequest) -> rpc::WatchResponse {
        self.send(watch_request::Request::Create(request));
        let response = self.next().await;
        assert!(response.created, "{response:?}");
        response
    }

    /// Returns the next events of a watch, formatted as "revision kind key value".
    async fn events(&mut self, id: i64) -> Vec<String> {
        let response = self.next().await;
        assert_eq!((response.watch_id, response.canceled), (id, false), "{response:?}");
        let show = |event: &rpc::Event| {
            let kv = event.kv.as_ref().unwrap();
            let (key, value) =
                (String::from_utf8_lossy(&kv.key), String::from_utf8_lossy(&kv.value));
            format!("{} {:?} {key} {value}", kv.mod_revision, event.r#type()).trim().to_owned()
        };
        response.events.iter().map(show).collect()
    }
}

fn watch(key: &str, end: &str) -> rpc::WatchCreateRequest {
    rpc::WatchCreateRequest { key: text(key), range_end: text(end), ..Default::default() }
}

#[tokio::test]
async fn one_stream_multiplexes_watches_in_order() {
    let etcd = TestEtcd::start().await;
    etcd.put("a", "1").await;
    let mut watches = etcd.watches().await;
    let now = watches.create(watch("a", "b")).await;
    assert_eq!((now.watch_id, now.header.unwrap().revision), (0, 2));
    etcd.put("a", "2").await;
    assert_eq!(watches.events(0).await, ["3 Put a 2"]);
    let past =
        rpc::WatchCreateRequest { start_revision: 1, prev_kv: true, watch_id: 9, ..watch("a", "") };
    assert_eq!(watches.create(past.clone()).await.watch_id, 9);
    assert_eq!(watches.events(9).await, ["2 Put a 1", "3 Put a 2"]);
    let taken = watches.create(past).await;
    assert_eq!((taken.canceled, taken.watch_id), (true, -1));
    let deletions = rpc::WatchCreateRequest {
        filters: vec![rpc::watch_create_request::Filter::Noput as i32],
        prev_kv: true,
        ..watch("c", "")
    };
    assert_eq!(watches.create(deletions).await.watch_id, 1);
    etcd.put("c", "1").await;
    etcd.delete("c", "").await;
    let deleted = watches.next().await;
    let before = deleted.events[0].prev_kv.as_ref().unwrap();
    assert_eq!((deleted.watch_id, deleted.events.len(), &before.value[..]), (1, 1, &b"1"[..]));
    // The progress response reports a revision that all watches of the stream have reached.
    watches.send(watch_request::Request::Progress(rpc::WatchProgressRequest {}));
    let progress = watches.next().await;
    assert_eq!((progress.watch_id, progress.header.unwrap().revision), (-1, 5));
    for id in [0, 9] {
        watches.send(watch_request::Request::Cancel(rpc::WatchCancelRequest { watch_id: id }));
        let end = watches.next().await;
        assert_eq!((end.watch_id, end.canceled), (id, true));
    }
    etcd.put("a", "3").await;
    etcd.put("c", "2").await;
    etcd.delete("c", "").await;
    assert_eq!(watches.events(1).await, ["8 Delete c"]);
    etcd.stop().await;
}

#[tokio::test]
async fn watch_survives_half_close_and_ends_on_reset() {
    let etcd = TestEtcd::start().await;
    let request = Some(watch_request::Request::Create(watch("a", "")));
    let once = futures::stream::iter([rpc::WatchRequest { request }]);
    let responses = etcd.client.stream("Watch/Watch", once).await.unwrap();
    let mut watches = Watches { sender: unbounded_channel().0, responses };
    assert!(watches.next().await.created);
    for revision in 2..5 {
        etcd.put("a", "1").await;
        assert_eq!(watches.events(0).await, [format!("{revision} Put a 1")]);
    }
    drop(watches);
    // These puts share the connection, so the server sees the stream reset before long.
    while etcd.store.stats().watched_ranges > 0 {
        etcd.put("b", "1").await;
    }
    etcd.stop().await;
}

#[tokio::test]
async fn auto_compaction_retains_the_latest_revision() {
    let clock = ManualClock::at(jiff::Timestamp::UNIX_EPOCH);
    let etcd = TestEtcd::start_with(|config| config.clock = clock.clone()).await;
    etcd.put("a", "1").await;
    let known = etcd.put("a", "2").await;
    // Once a later write in another keyspace is compacted, so is everything before it.
    let later = Txn::new(Keyspace::Kubernetes).then(Op::put("later", "1"));
    let later = etcd.store.txn(later).await.unwrap().revision;
    while etcd.store.oldest_revision(Keyspace::Kubernetes) < later {
        clock.advance(HISTORY_AGE_MAX);
        etcd.range(range("a", "")).await.unwrap();
    }
    let message = "etcdserver: mvcc: required revision has been compacted";
    let at = |revision: i64| rpc::RangeRequest { revision, ..range("a", "") };
    assert_status(etcd.range(at(known - 1)).await, Code::OutOfRange, message);

    let read = vec![op(Request::Range(at(known)))];
    let read = rpc::TxnRequest { success: read, ..Default::default() };
    assert!(etcd.txn(read).await.unwrap().succeeded);
    let hash = rpc::HashKvRequest { revision: known };
    let hash: rpc::HashKvResponse = etcd.client.call("Maintenance/HashKV", hash).await.unwrap();
    assert_eq!((hash.hash_revision, hash.compact_revision), (known, known));
    let mut watches = etcd.watches().await;
    watches.create(rpc::WatchCreateRequest { start_revision: known, ..watch("a", "") }).await;
    assert_eq!(watches.events(0).await, ["3 Put a 2"]);
    etcd.put("a", "3").await;
    assert_eq!(watches.events(0).await, ["4 Put a 3"]);
    assert_eq!(&etcd.range(at(known)).await.unwrap().kvs[0].value[..], b"2");
    etcd.stop().await;
}

#[tokio::test]
async fn compaction_only_affects_older_revisions() {
    let etcd = TestEtcd::start().await;
    for value in ["1", "2", "3", "4"] {
        etcd.put("a", value).await;
    }
    etcd.compact(4).await.unwrap();
    let message = "etcdserver: mvcc: required revision has been compacted";
    assert_status(etcd.compact(4).await, Code::OutOfRange, message);
    let future = "etcdserver: mvcc: required revision is a future revision";
    assert_status(etcd.compact(9).await, Code::OutOfRange, future);
    let at = |revision: i64| rpc::RangeRequest { revision, ..range("a", "") };
    assert_status(etcd.range(at(3)).await, Code::OutOfRange, message);
    assert_eq!(&etcd.range(at(4)).await.unwrap().kvs[0].value[..], b"3");
    // A read-only transaction fails only if the executed branch reads a compacted revision.
    let compacted_read = || vec![op(Request::Range(at(3)))];
    let other = rpc::TxnRequest { failure: compacted_read(), ..Default::default() };
    assert!(etcd.txn(other).await.unwrap().succeeded);
    let taken = rpc::TxnRequest { success: compacted_read(), ..Default::default() };
    assert_status(etcd.txn(taken).await, Code::OutOfRange, message);
    let mut watches = etcd.watches().await;
    let from = |start_revision: i64| rpc::WatchCreateRequest { start_revision, ..watch("a", "") };
    watches.create(from(3)).await;
    let end = watches.next().await;
    assert_eq!((end.canceled, end.compact_revision), (true, 4));
    watches.create(from(4)).await;
    assert_eq!(watches.events(1).await, ["4 Put a 3", "5 Put a 4"]);
    etcd.stop().await;
}

#[tokio::test]
async fn keys_expire_with_their_lease() {
    let etcd = TestEtcd::start().await;
    assert_eq!(etcd.grant(5, 0).await.unwrap().ttl, 2, "the minimum TTL");
    assert_status(
        etcd.grant(5, 9).await,
        Code::FailedPrecondition,
        "etcdserver: lease already exists",
    );
    let long = etcd.grant(0, 600).await.unwrap().id;
    for (key, lease) in [("short", 5), ("long", long)] {
        etcd.put_with(rpc::PutRequest { lease, ..put(key, "1") }).await.unwrap();
    }
    let mut watches = etcd.watches().await;
    watches.create(watch("\0", "\0")).await;
    let renewals = [5, long, 6].map(|id| rpc::LeaseKeepAliveRequest { id });
    let renewals = futures::stream::iter(renewals);
    let mut renewed: Streaming<rpc::LeaseKeepAliveResponse> =
        etcd.client.stream("Lease/LeaseKeepAlive", renewals).await.unwrap();
    for ttl in [2, 600, 0] {
        assert_eq!(renewed.message().await.unwrap().unwrap().ttl, ttl);
    }
    assert_eq!(watches.events(0).await, ["4 Delete short"]);
    let ttl_request = |id: i64| rpc::LeaseTimeToLiveRequest { id, keys: true };
    let time_to_live = async |id| -> rpc::LeaseTimeToLiveResponse {
        etcd.client.call("Lease/LeaseTimeToLive", ttl_request(id)).await.unwrap()
    };
    assert_eq!(time_to_live(5).await.ttl, -1);
    let known = time_to_live(long).await;
    assert_eq!((known.granted_ttl, known.keys), (600, vec![text("long")]));
    let revoke = rpc::LeaseRevokeRequest { id: long };
    let _: rpc::LeaseRevokeResponse =
        etcd.client.call("Lease/LeaseRevoke", revoke.clone()).await.unwrap();
    assert_eq!(watches.events(0).await, ["5 Delete long"]);
    let again: Result<rpc::LeaseRevokeResponse, _> =
        etcd.client.call("Lease/LeaseRevoke", revoke).await;
    assert_status(again, Code::NotFound, "etcdserver: requested lease not found");
    etcd.stop().await;
}

#[tokio::test]
async fn unsupported_methods_fail_and_shutdown_closes_streams() {
    let etcd = TestEtcd::start().await;
    let add: Result<rpc::MemberListResponse, _> =
        etcd.client.call("Cluster/MemberAdd", rpc::MemberListRequest::default()).await;
    assert_eq!(add.unwrap_err().code(), Code::Unimplemented);
    // The request type does not matter. Clients continue without credentials after this error.
    let user: Result<rpc::StatusResponse, _> =
        etcd.client.call("Auth/Authenticate", rpc::StatusRequest {}).await;
    assert_status(user, Code::FailedPrecondition, "etcdserver: authentication is not enabled");
    let health = async |service: &str| -> Result<rpc::HealthCheckResponse, Status> {
        let request = rpc::HealthCheckRequest { service: service.to_owned() };
        etcd.client.call("grpc.health.v1.Health/Check", request).await
    };
    assert_eq!(health("").await.unwrap().status(), ServingStatus::Serving);
    assert_status(health("other").await, Code::NotFound, "unknown service");
    let members: rpc::MemberListResponse =
        etcd.client.call("Cluster/MemberList", rpc::MemberListRequest::default()).await.unwrap();
    assert_eq!(members.members[0].client_urls, [format!("http://{}", etcd.address)]);
    let status: rpc::StatusResponse =
        etcd.client.call("Maintenance/Status", rpc::StatusRequest {}).await.unwrap();
    assert_eq!((status.leader, status.errors.len()), (1, 0));
    let mut watches = etcd.watches().await;
    watches.create(watch("a", "")).await;
    etcd.stop().await;
    assert_eq!(watches.responses.message().await.unwrap_err().code(), Code::Unavailable);
}

/// An in-process Raft transport between two members.
struct Pair {
    from: u64,
    members: Arc<Mutex<HashMap<u64, Store>>>,
}

impl Transport for Pair {
    fn send(&self, to: u64, message: Vec<u8>) -> bool {
        let target = self.members.lock().unwrap().get(&to).cloned();
        target.is_some_and(|target| target.deliver(self.from, &message).is_ok())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn leaderless_member_serves_only_serializable_reads() {
    let (dir, members) = (tempfile::tempdir().unwrap(), Arc::new(Mutex::new(HashMap::new())));
    let (mut storage, read_timeout) = (Vec::new(), Duration::from_millis(300));
    let mut stores = HashMap::new();
    for from in [1, 2] {
        let tasks = Tasks::new();
        let config = Config {
            node_id: from,
            cluster_id: "pair".to_owned(),
            voters: vec![1, 2],
            transport: Some(Arc::new(Pair { from, members: members.clone() })),
            ballast_bytes: 0,
            read_timeout,
            ..Config::new(dir.path().join(from.to_string()))
        };
        stores.insert(from, Store::open(config, &tasks).await.unwrap());
        storage.push(tasks);
    }
    let store = stores[&1].clone();
    let (other, own) = (storage.pop().unwrap(), storage.pop().unwrap());
    // The endpoint starts while there is no quorum for longer than the read timeout.
    let connect = async {
        tokio::time::sleep(2 * read_timeout).await;
        *members.lock().unwrap() = stores;
    };
    let (mut etcd, ()) = tokio::join!(TestEtcd::with_store(store.clone(), own, dir), connect);
    etcd.put("a", "1").await;
    let mut tolerant = etcd.watches().await;
    tolerant.create(watch("a", "")).await;
    etcd.client.require_leader = true;
    let mut watches = etcd.watches().await;
    watches.create(watch("a", "")).await;

    members.lock().unwrap().remove(&2);
    other.shutdown().await;
    store.leadership().wait_for(|known| known.leader_id.is_none()).await.unwrap();
    let no_leader = "etcdserver: no leader";
    assert_status(etcd.range(range("a", "")).await, Code::Unavailable, no_leader);
    assert_status(watches.responses.message().await, Code::Unavailable, no_leader);

    etcd.client.require_leader = false;
    assert_status(
        etcd.range(range("a", "")).await,
        Code::Unavailable,
        "etcdserver: request timed out",
    );
    let stale = rpc::RangeRequest { serializable: true, ..range("a", "") };
    assert_eq!(keys(&etcd.range(stale.clone()).await.unwrap()), ["a"]);
    let only =
        |range| rpc::TxnRequest { success: vec![op(Request::Range(range))], ..Default::default() };
    assert!(etcd.txn(only(stale)).await.unwrap().succeeded);
    let waits = etcd.txn(only(range("a", ""))).await;
    assert_status(waits, Code::Unavailable, "etcdserver: request timed out");
    assert!(futures::poll!(Box::pin(tolerant.responses.message())).is_pending());
    etcd.stop().await;
}
