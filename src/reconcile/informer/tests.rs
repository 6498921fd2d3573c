//! Tests of an informer that watches a fake API server.

use super::*;
use crate::client::fake::FakeServer;
use crate::client::{DeleteOptions, PatchKind, WriteOptions};
use crate::stdx::clock::SystemClock;
use k8s_openapi::api::core::v1::ConfigMap;
use serde_json::json;

async fn create_config_map(client: &SharedClient, namespace: &str, name: &str) -> u64 {
    let body = json!({"metadata": {"name": name, "ownerReferences": [{"uid": "u",
        "apiVersion": "v1", "kind": "Pod", "name": "p"}]}});
    let target = Target::all(&ConfigMap::gvr(), namespace);
    let created = client.create(&target, body, &WriteOptions::default()).await.unwrap();
    created["metadata"]["resourceVersion"].as_str().unwrap().parse().unwrap()
}

#[tokio::test(start_paused = true)]
async fn informer_indexes_notifies_and_survives_compaction() {
    let server = FakeServer::new(SystemClock::shared());
    let client = server.client();
    let tasks = Tasks::new();
    create_config_map(&client, "a", "one").await;
    let informers = Informers::new(client.clone(), &tasks);
    let maps = informers.of::<ConfigMap>();
    maps.synced().await;
    let events = Arc::new(Mutex::new(Vec::new()));
    let log = events.clone();
    let subscription = maps.subscribe(move |event| {
        let name = event.newest().map(|map| map.key().to_string());
        log.lock().push((name.unwrap_or_default(), event.new.is_some()));
    });
    static BY_NAMESPACE: IndexBy<ConfigMap> = IndexBy(|map| vec![map.namespace().to_owned()]);
    static BY_NAME: IndexBy<ConfigMap> = IndexBy(|map| vec![map.name().to_owned()]);
    maps.add_index(&BY_NAMESPACE);
    maps.add_index(&BY_NAME);
    let revision = create_config_map(&client, "b", "two").await;
    informers.of::<ConfigMap>().reached(revision).await;
    assert_eq!(maps.list("a").len(), 1);
    assert_eq!(maps.by_index(&BY_NAMESPACE, "b").len(), 1);
    assert_eq!((maps.by_index(&BY_NAME, "b").len(), maps.by_index(&BY_NAME, "two").len()), (0, 1));
    assert_eq!(maps.owned_by("u").len(), 2);
    server.compact();
    let one = Target::object(&ConfigMap::gvr(), "a", "one");
    let uid = maps.get("a", "one").unwrap().uid().to_owned();
    client.delete(&one, &DeleteOptions::default()).await.unwrap();
    maps.gone(&ObjectKey::new("a", "one"), &uid).await;
    let two = Target::object(&ConfigMap::gvr(), "b", "two");
    let body = json!({"metadata": {"ownerReferences": null}});
    client.patch(&two, PatchKind::Merge, body, &WriteOptions::default()).await.unwrap();
    maps.reached(server.revision()).await;
    assert!(maps.owned_by("u").is_empty());
    drop(subscription);
    create_config_map(&client, "c", "three").await;
    maps.reached(server.revision()).await;
    let events = events.lock().clone();
    let received: Vec<_> = events.iter().map(|(name, new)| (name.as_str(), *new)).collect();
    assert_eq!(received, [("a/one", true), ("b/two", true), ("a/one", false), ("b/two", true)]);
    tasks.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_restored_object_replaces_a_newer_cached_one() {
    let server = FakeServer::new(SystemClock::shared());
    let (client, tasks) = (server.client(), Tasks::new());
    let first = create_config_map(&client, "a", "one").await;
    let before = server.snapshot();
    let maps = Informers::new(client.clone(), &tasks).of::<ConfigMap>();
    maps.synced().await;
    let one = Target::object(&ConfigMap::gvr(), "a", "one");
    let body = json!({"data": {"since": "then"}});
    client.patch(&one, PatchKind::Merge, body, &WriteOptions::default()).await.unwrap();
    maps.reached(server.revision()).await;
    let changed = maps.entry(&ObjectKey::new("a", "one")).unwrap();
    assert_eq!(changed.at, server.revision());
    assert!(!changed.is_listed_after(first));
    server.restore(&before);
    maps.reached(server.revision()).await;
    let restored = maps.entry(&ObjectKey::new("a", "one")).unwrap();
    assert_eq!((restored.object.revision(), restored.at), (first, server.revision()));
    assert!(restored.is_listed_after(changed.at));
    tasks.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_long_list_is_complete_and_shrinks_again() {
    let (server, tasks) = (FakeServer::new(SystemClock::shared()), Tasks::new());
    let map = |number: usize| json!({"metadata": {"namespace": "a", "name": number.to_string()}});
    for number in 0..2100 {
        server.put(&ConfigMap::gvr(), map(number));
    }
    let maps = Informers::new(server.client(), &tasks).of::<ConfigMap>();
    maps.synced().await;
    tasks.shutdown().await;
    assert_eq!((maps.len(), maps.list("a").len()), (2100, 2100));
    maps.stage(&mut vec![map(1).to_string().into()]);
    maps.discard_staged();
    maps.stage(&mut vec![map(7).to_string().into()]);
    maps.replace(vec![map(5000).to_string().into()], server.revision());
    maps.upsert(map(3).to_string().into());
    let names: Vec<String> = maps.list("").iter().map(|map| map.name().to_owned()).collect();
    assert_eq!((maps.len(), names.join(" ").as_str()), (3, "3 5000 7"));
}

#[tokio::test(start_paused = true)]
async fn only_an_internal_error_of_a_streaming_list_leads_to_a_paged_list() {
    let (server, tasks) = (FakeServer::new(SystemClock::shared()), Tasks::new());
    let put = |name: usize| {
        let metadata = json!({"namespace": "a", "name": name.to_string()});
        server.put(&ConfigMap::gvr(), json!({"metadata": metadata}));
    };
    let wait = || tokio::time::sleep(std::time::Duration::from_secs(120));
    // Two pages.
    (0..501).for_each(put);
    server.set_streaming_list_error(Some(crate::object::Status::unavailable("starting")));
    let maps = Informers::new(server.client(), &tasks).of::<ConfigMap>();
    wait().await;
    assert_eq!(maps.len(), 0);
    server.set_streaming_list_error(Some(crate::object::Status::internal("etcd is too old")));
    wait().await;
    assert_eq!(maps.len(), 501);
    put(501);
    wait().await;
    assert_eq!(maps.len(), 502, "a watch follows the list");
    tasks.shutdown().await;
}
