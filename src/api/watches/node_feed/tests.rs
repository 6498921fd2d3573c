//! Tests a feed from the store to a node's watch events.

use futures::TryStreamExt;
use futures::future::join_all;
use serde_json::json;

use super::*;
use crate::client::node_feed::reader::Replicas;
use crate::client::{Watch, WatchEvent};
use crate::object::status::Result;
use crate::object::{Status, Value, meta};
use crate::store::{Config, Keyspace, Op, Store, Txn};

const PREFIX: &str = "slices/";

struct Fixture {
    store: Store,
    tasks: Tasks,
    replicas: Replicas,
    _dir: tempfile::TempDir,
}

impl Fixture {
    async fn new() -> Self {
        let (dir, tasks) = (tempfile::tempdir().unwrap(), Tasks::new());
        let store = Store::open(Config::new(dir.path()), &tasks).await.unwrap();
        Self { store, tasks, replicas: Replicas::default(), _dir: dir }
    }

    fn feed(&self) -> Arc<Feed> {
        let (data, range) = (ObjectStore::new(self.store.clone()), KeyRange::prefix(PREFIX));
        Feed::start(data, range, Projection::EndpointSlice, &self.tasks)
    }

    /// Returns the revision of the write.
    async fn write(&self, operation: Op) -> u64 {
        self.store.txn(Txn::new(Keyspace::Kubernetes).then(operation)).await.unwrap();
        ObjectStore::new(self.store.clone()).fresh().await.unwrap().revision()
    }

    /// Stores an EndpointSlice whose pods' UIDs, which nodes do not read, start with `uid`.
    async fn put(&self, name: &str, endpoints: usize, uid: &str) -> u64 {
        let endpoint = |n: usize| {
            json!({"addresses": [format!("10.42.{n}.7")], "conditions": {"ready": true},
                "nodeName": format!("node-{n}"), "targetRef": {"uid": format!("{uid}{n}")}})
        };
        let endpoints: Vec<Value> = (0..endpoints).map(endpoint).collect();
        let slice = json!({"metadata": {"name": name}, "endpoints": endpoints});
        self.write(Op::put(format!("{PREFIX}{name}"), slice.to_string())).await
    }

    fn watch(&self, feed: &Arc<Feed>, start: Start) -> Result<Watch> {
        let resume = if let Start::After(revision) = start { Some(revision) } else { None };
        let body = feed.clone().subscribe(start).map_err(Status::internal).boxed();
        self.replicas.read(Projection::EndpointSlice, resume, body)
    }
}

/// Describes the events before the first bookmark at or after `revision`.
async fn events_until(watch: &mut Watch, revision: u64) -> Vec<String> {
    let mut events = Vec::new();
    loop {
        let (verb, bytes) = match watch.next().await.unwrap().unwrap() {
            WatchEvent::Added(bytes) => ("added", bytes),
            WatchEvent::Modified(bytes) => ("modified", bytes),
            WatchEvent::Deleted(bytes) => ("deleted", bytes),
            WatchEvent::Bookmark { resource_version, .. } if resource_version >= revision => {
                return events;
            }
            WatchEvent::Bookmark { .. } => continue,
        };
        let slice: Value = serde_json::from_slice(&bytes).unwrap();
        let endpoints = slice["endpoints"].as_array().unwrap().len();
        let (name, revision) = (meta::name(&slice), meta::resource_version(&slice));
        events.push(format!("{verb} {name} with {endpoints} at {revision}"));
    }
}

#[tokio::test]
async fn a_node_gets_the_objects_then_each_visible_change_and_resumes_on_another_master() {
    let fixture = Fixture::new().await;
    fixture.put("a", 1, "x").await;
    let listed = fixture.put("a", 2, "x").await;
    let feed = fixture.feed();
    let mut watch = fixture.watch(&feed, Start::Objects(listed)).unwrap();
    assert_eq!(events_until(&mut watch, listed).await, [format!("added a with 2 at {listed}")]);

    fixture.put("a", 2, "y").await;
    let grown = fixture.put("a", 3, "y").await;
    assert_eq!(events_until(&mut watch, grown).await, [format!("modified a with 3 at {grown}")]);
    drop(watch);

    let added = fixture.put("b", 1, "x").await;
    let shrunk = fixture.put("a", 1, "y").await;
    let deleted = fixture.write(Op::delete(format!("{PREFIX}a"))).await;
    // This feed's first frame also has the changes that the node has seen.
    let mut watch = fixture.watch(&fixture.feed(), Start::After(grown)).unwrap();
    let expected = [
        format!("added b with 1 at {added}"),
        format!("modified a with 1 at {shrunk}"),
        format!("deleted a with 1 at {deleted}"),
    ];
    assert_eq!(events_until(&mut watch, deleted).await, expected);
    drop(watch);

    assert!(fixture.watch(&feed, Start::After(grown)).is_err_and(|status| status.is_expired()));
    let mut watch = fixture.watch(&feed, Start::Objects(deleted)).unwrap();
    assert_eq!(events_until(&mut watch, deleted).await, [format!("added b with 1 at {added}")]);
    fixture.tasks.shutdown().await;
}

#[tokio::test]
async fn every_waiting_node_gets_its_turn() {
    let fixture = Fixture::new().await;
    fixture.put("other", 1, "x").await;
    let (listed, feed) = (fixture.put("a", 1, "x").await, fixture.feed());
    let node = |_| {
        let body = feed.clone().subscribe(Start::Objects(listed)).map_err(Status::internal);
        Replicas::default().read(Projection::EndpointSlice, None, body.boxed()).unwrap()
    };
    let mut nodes: Vec<Watch> = (0..3 * NODES_PER_TURN + 1).map(node).collect();
    join_all(nodes.iter_mut().map(|watch| events_until(watch, listed))).await;
    for endpoints in 2..5 {
        // No other write comes between, and the nodes start to wait before this one.
        let revision = listed + endpoints as u64 - 1;
        let received = join_all(nodes.iter_mut().map(|watch| events_until(watch, revision)));
        let (received, _) = tokio::join!(received, fixture.put("a", endpoints, "x"));
        let expected = [format!("modified a with {endpoints} at {revision}")];
        assert!(received.iter().all(|events| *events == expected), "{received:?}");
        drop(nodes.remove(0));
    }
    fixture.tasks.shutdown().await;
}

#[tokio::test]
async fn all_nodes_share_one_small_frame_for_a_change() {
    let fixture = Fixture::new().await;
    fixture.put("other", 1, "x").await;
    let (before, feed) = (fixture.put("a", 99, "x").await, fixture.feed());
    let mut log = feed.log.subscribe();
    drop(log.wait_for(|log| log.frames_after(before - 1, 0).is_some()).await.unwrap());
    fixture.put("a", 100, "x").await;
    let first = async |start| feed.clone().subscribe(start).next().await.unwrap().unwrap();
    for start in [Start::After(before), Start::Objects(before)] {
        let (one, another) = (first(start).await, first(start).await);
        assert_eq!(one.as_ptr(), another.as_ptr());
    }
    let size = first(Start::After(before)).await.len();
    assert!(size < 200, "{size} bytes for one more endpoint");
    fixture.tasks.shutdown().await;
}
