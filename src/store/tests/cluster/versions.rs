//! Members of different releases, and data that a newer release wrote.

use super::*;
use crate::stdx::encoding::format::{INITIAL, MARKER, SUPPORTED};
use crate::store::disk::{Batch, Disk};
use crate::store::encoding::codec;
use crate::store::encoding::rows::{RowChange, Table};

const NEXT: u32 = SUPPORTED + 1;

/// Makes a running member act as a release that supports `version`, until it is restarted.
fn set_supported_version(cluster: &Cluster, id: u64, version: u32) {
    let store = cluster.member(id);
    store.shared.supported_version.store(version, Ordering::Relaxed);
    store.spawn_version_reporter(&cluster.tasks.lock()[&id]);
}

async fn poll_and_raise_version(store: &Store, timeout: Duration) -> u32 {
    let reports = store.poll_versions(timeout).await.unwrap();
    store.raise_cluster_version(store.common_version(&reports)).await.unwrap();
    store.cluster_version()
}

fn read_files_recursively(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let paths = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let read = |path: PathBuf| match path.is_dir() {
        true => read_files_recursively(&path),
        false => [(path.clone(), std::fs::read(path).unwrap())].into(),
    };
    paths.flat_map(read).collect()
}

async fn assert_version_unsupported(cluster: &Cluster, id: u64) {
    let config = Config {
        node_id: id,
        transport: Some(Arc::new(TestTransport { from: id, network: cluster.network.clone() })),
        ..Config::new(cluster.dir.join(id.to_string()))
    };
    let error = Store::open(config, &Tasks::new()).await.err();
    assert!(matches!(error, Some(Error::UnsupportedVersion(_))), "{error:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_version_rises_only_with_every_member_and_then_prevents_rollback() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = Cluster::start(dir.path(), |_| {}).await;
    let store = cluster.member(1);
    for (id, version) in [(1, NEXT), (2, SUPPORTED), (3, NEXT)] {
        set_supported_version(&cluster, id, version);
    }
    assert_eq!(poll_and_raise_version(&store, TIMEOUT).await, SUPPORTED);

    // Roll member 3 back to a release that never reports its supported version. Its earlier report must
    // not count.
    cluster.stop_member(3).await;
    cluster.start_member(3).await;
    cluster.member(2).shared.supported_version.store(NEXT, Ordering::Relaxed);
    assert_eq!(poll_and_raise_version(&store, Duration::from_millis(300)).await, SUPPORTED);
    assert!(store.require_version(NEXT).is_err());
    assert_eq!(store.check_member_version(SUPPORTED), Ok(()));

    set_supported_version(&cluster, 3, NEXT);
    assert_eq!(poll_and_raise_version(&store, TIMEOUT).await, NEXT);
    assert!(store.require_version(NEXT).is_ok());
    assert!(store.check_member_version(SUPPORTED).is_err());
    let backup = store.export().next_chunk(usize::MAX).unwrap().unwrap();
    assert!(matches!(Import::default().add_chunk(&backup), Err(Error::UnsupportedVersion(_))));

    let revision = store.view(Keyspace::Internal).revision();
    cluster.member(3).wait_applied(Keyspace::Internal, revision, TIMEOUT).await.unwrap();
    cluster.stop_member(3).await;
    let third = dir.path().join("3");
    let before = read_files_recursively(&third);
    assert_version_unsupported(&cluster, 3).await;
    assert!(matches!(force_new_cluster(&third), Err(Error::UnsupportedVersion(_))));
    assert!(read_files_recursively(&third) == before, "the directory was changed");
    std::fs::remove_file(third.join(MARKER)).unwrap();
    assert_version_unsupported(&cluster, 3).await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_older_member_stops_at_a_newer_log_entry_or_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = Cluster::start(dir.path(), |_| {}).await;
    let store = cluster.member(1);
    store.add_learner(4).await.unwrap();
    let by_log = cluster.start_member(4).await;
    by_log.watch_members().wait_for(|members| members.contains(4)).await.unwrap();
    (1..=3).for_each(|id| set_supported_version(&cluster, id, NEXT));
    let raise = Op::put(version::CLUSTER_KEY, NEXT.to_string());
    store.txn(Txn::new(Keyspace::Internal).then(raise)).await.unwrap();
    store.add_learner(5).await.unwrap();
    let by_snapshot = cluster.start_member(5).await;

    // The second member refuses its first snapshot, so it never learns any version.
    for (member, version) in [(by_log, SUPPORTED), (by_snapshot, INITIAL)] {
        let tasks = cluster.tasks.lock().remove(&member.member_id()).unwrap();
        tokio::time::timeout(TIMEOUT, tasks.stop_token().cancelled()).await.unwrap();
        tasks.shutdown().await;
        assert!(tasks.failure().unwrap().contains("written by a newer release"));
        assert_eq!(member.cluster_version(), version);
    }
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_row_of_an_unknown_format_does_not_make_a_member_discard_its_state() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = Cluster::start(dir.path(), |_| {}).await;
    cluster.member(3).txn(Txn::new(SPACE).then(Op::put("a", "b"))).await.unwrap();
    cluster.stop_member(3).await;
    let write = |row| {
        let (disk, mut batch) = (Disk::open(&dir.path().join("3")).unwrap(), Batch::default());
        disk.add_state_row(&mut batch, row);
        disk.write_state(batch).unwrap();
        disk.flush_state().unwrap();
    };
    let unknown_format = [&[9, 0][..], &crc32fast::hash(&[9, 0]).to_le_bytes()].concat();
    for (table, key, value) in [
        (Table::State, b"\x01new".to_vec(), unknown_format),
        (Table::State, b"\x09new".to_vec(), codec::encode_with_checksum(|_| {})),
        (Table::Meta, b"new".to_vec(), codec::encode_with_checksum(|_| {})),
        (
            Table::Meta,
            b"l12345678".to_vec(),
            codec::encode_with_checksum(|lease| lease.write_varints(&[1, 2, 3])),
        ),
    ] {
        write(RowChange::Put(table, key.clone(), value));
        assert_version_unsupported(&cluster, 3).await;
        write(RowChange::Delete(table, key));
    }
    cluster.network.isolated.lock().insert(3);
    assert_eq!(cluster.start_member(3).await.view(SPACE).get(b"a").unwrap().value, "b");
    cluster.shutdown().await;
}

#[test]
fn unknown_commands_are_distinguished_from_truncated_ones() {
    for newer in [&[2, 0, 0][..], &[1, 0, 1, 1, 0, 0, 0, 1, 99], &[1, 0, 1, 1, 0, 0, 1, 99]] {
        assert!(matches!(command::decode(newer), Err(Error::UnsupportedVersion(_))), "{newer:?}");
    }
    assert!(matches!(command::decode(&[1, 0]), Err(Error::Corrupt(_))));
}
