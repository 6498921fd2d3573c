//! Tests the endpoint on a store restored from a snapshot.
//!
//! Clients learn a revision from their first read and must be able to read and watch at it.

use clusterd::etcd::rpc;
use clusterd::etcd::rpc::request_op::Request;
use clusterd::stdx::tasks::Tasks;
use clusterd::store::{Config, Import, Store};

use super::{TestEtcd, op, put, range, watch};

/// Exports the store and starts a new endpoint on a restored copy.
async fn restore(etcd: TestEtcd) -> TestEtcd {
    let (mut export, mut import) = (etcd.store.export(), Import::default());
    while let Some(part) = export.next_chunk(1024).unwrap() {
        import.add_chunk(&part).unwrap();
    }
    etcd.stop().await;
    let (dir, storage) = (tempfile::tempdir().unwrap(), Tasks::new());
    let config = Config { ballast_bytes: 0, ..Config::new(dir.path().join("store")) };
    import.restore(&config, &[], &|_| None).unwrap();
    let store = Store::open(config, &storage).await.unwrap();
    TestEtcd::with_store(store, storage, dir).await
}

#[tokio::test]
async fn first_revision_after_a_restore_is_usable() {
    let etcd = TestEtcd::start().await;
    etcd.put("a", "1").await;
    let etcd = restore(etcd).await;

    // Like etcd's STM: do all reads at the revision of the first one, then write.
    let first = etcd.range(range("a", "")).await.unwrap();
    let known = first.header.unwrap().revision;
    let at = |key: &str| {
        let past = rpc::RangeRequest { revision: known, serializable: true, ..range(key, "") };
        rpc::TxnRequest { success: vec![op(Request::Range(past))], ..Default::default() }
    };
    assert!(etcd.txn(at("b")).await.unwrap().succeeded);
    let write = vec![op(Request::Put(put("a", "2"))), op(Request::Put(put("b", "1")))];
    let unchanged = rpc::Compare {
        result: rpc::compare::Result::Equal as i32,
        target: rpc::compare::Target::Mod as i32,
        key: first.kvs[0].key.clone(),
        wanted: Some(rpc::compare::Wanted::ModRevision(first.kvs[0].mod_revision)),
        ..Default::default()
    };
    let write = rpc::TxnRequest { compare: vec![unchanged], success: write, ..Default::default() };
    let written = etcd.txn(write).await.unwrap();
    assert_eq!((written.succeeded, written.header.unwrap().revision), (true, known + 1));

    let hash = rpc::HashKvRequest { revision: known };
    let hash: rpc::HashKvResponse = etcd.client.call("Maintenance/HashKV", hash).await.unwrap();
    assert_eq!((hash.hash_revision, hash.compact_revision), (known, known));
    let mut watches = etcd.watches().await;
    watches.create(rpc::WatchCreateRequest { start_revision: known, ..watch("a", "") }).await;
    assert_eq!(watches.events(0).await, [format!("{} Put a 2", known + 1)]);
    etcd.stop().await;
}
