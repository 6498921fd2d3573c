//! Status, hashes, alarms and snapshots.
//!
//! Why a snapshot is etcd's own database file: `etcdctl snapshot restore` and a real etcd then read it,
//! so that nobody who keeps data here is shut in.

use std::io::{self, Write};
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use futures::stream::{Stream, StreamExt};
use prost::Message;
use sha2::{Digest, Sha256};
use tokio::sync::mpsc::{Sender, channel};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::kv::{compact_revision, key_value, view_at};
use super::rpc::alarm_request::Action;
use super::rpc::health_check_response::ServingStatus;
use super::rpc::{
    AlarmMember, AlarmRequest, AlarmResponse, AlarmType, DefragmentRequest, DefragmentResponse,
    HashKvRequest, HashKvResponse, HashRequest, HashResponse, HealthCheckRequest,
    HealthCheckResponse, KeyValue, LeaseRecord, SnapshotResponse, StatusRequest, StatusResponse,
};
use super::{Etcd, SPACE, VERSION, bolt, signed, status as refusal};
use crate::store::{Alarm, Entry, KeyRange, Lease, View};

/// Bytes of one message of a snapshot.
const BLOB_BYTES: usize = 64 * 1024;
/// Messages of a snapshot that may wait for a slow client.
const BLOBS_MAX: usize = 16;

pub(super) async fn status(etcd: Arc<Etcd>, _: StatusRequest) -> Result<StatusResponse, Status> {
    let dir = etcd.options.dir.clone();
    let size = tokio::task::spawn_blocking(move || size_of(&dir)).await.unwrap_or(0);
    let stats = etcd.store.stats();
    let leadership = *etcd.leadership.borrow();
    let mut errors = Vec::new();
    if leadership.leader_id.is_none() {
        errors.push(refusal::NO_LEADER.to_owned());
    }
    for (member, alarm) in etcd.store.alarms() {
        errors.push(format!("memberID:{member} alarm:{} ", alarm.as_str()));
    }
    Ok(StatusResponse {
        header: etcd.current_header(),
        version: VERSION.to_owned(),
        db_size: signed(size),
        db_size_in_use: signed(size),
        leader: leadership.leader_id.unwrap_or(0),
        raft_index: stats.applied_index,
        raft_applied_index: stats.applied_index,
        raft_term: leadership.term,
        errors,
        is_learner: etcd.store.members().learners.contains(&etcd.store.member_id()),
    })
}

/// As etcd: who answers at all serves, also without a leader. `/health` knows more.
pub(super) async fn health(
    _: Arc<Etcd>,
    request: HealthCheckRequest,
) -> Result<HealthCheckResponse, Status> {
    match request.service.is_empty() {
        true => Ok(HealthCheckResponse { status: ServingStatus::Serving as i32 }),
        false => Err(Status::not_found("unknown service")),
    }
}

/// Bytes of the files in a directory and below it.
fn size_of(dir: &Path) -> u64 {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let size = |entry: std::fs::DirEntry| match entry.metadata() {
        Ok(about) if about.is_dir() => size_of(&entry.path()),
        Ok(about) => about.len(),
        Err(_) => 0,
    };
    entries.map(size).sum()
}

/// The store's files are merged as it goes; there is nothing to do.
pub(super) async fn defragment(
    etcd: Arc<Etcd>,
    _: DefragmentRequest,
) -> Result<DefragmentResponse, Status> {
    Ok(DefragmentResponse { header: etcd.current_header() })
}

fn shown((member_id, alarm): (u64, Alarm)) -> AlarmMember {
    let alarm = match alarm {
        Alarm::NoSpace => AlarmType::Nospace,
        Alarm::Corrupt => AlarmType::Corrupt,
    };
    AlarmMember { member_id, alarm: alarm as i32 }
}

/// Alarms begin and end by themselves, so nobody can raise or silence one.
pub(super) async fn alarm(etcd: Arc<Etcd>, request: AlarmRequest) -> Result<AlarmResponse, Status> {
    if request.action() == Action::Activate {
        return Err(Status::unimplemented("clusterd's etcd endpoint: alarms are not set by hand"));
    }
    let asked =
        |one: &AlarmMember| request.alarm() == AlarmType::None || request.alarm() == one.alarm();
    let alarms: Vec<AlarmMember> =
        etcd.store.alarms().into_iter().map(shown).filter(asked).collect();
    if request.action() == Action::Deactivate && !alarms.is_empty() {
        let why = "clusterd's etcd endpoint: an alarm ends by itself, once the disk has room or \
                   the members' states are the same";
        return Err(Status::unimplemented(why));
    }
    Ok(AlarmResponse { header: etcd.current_header(), alarms })
}

/// The same on every member that is as far.
async fn checksum(view: View) -> Result<u32, Status> {
    let work = move || {
        let mut hasher = crc32fast::Hasher::new();
        for entry in view.range(&KeyRange::all(), None) {
            hasher.update(&key_value(&entry).encode_length_delimited_to_vec());
        }
        hasher.finalize()
    };
    tokio::task::spawn_blocking(work).await.map_err(|error| Status::internal(error.to_string()))
}

pub(super) async fn hash(etcd: Arc<Etcd>, _: HashRequest) -> Result<HashResponse, Status> {
    let view = etcd.store.view(SPACE);
    let header = etcd.header(view.revision());
    Ok(HashResponse { header, hash: checksum(view).await? })
}

pub(super) async fn hash_kv(
    etcd: Arc<Etcd>,
    request: HashKvRequest,
) -> Result<HashKvResponse, Status> {
    let current = etcd.store.view(SPACE);
    let header = etcd.header(current.revision());
    let view = match u64::try_from(request.revision) {
        Ok(revision) if revision > 0 => view_at(&etcd.store, revision)?,
        _ => current,
    };
    let hash_revision = signed(view.revision());
    let compact_revision = signed(compact_revision(&etcd.store));
    Ok(HashKvResponse { header, hash: checksum(view).await?, compact_revision, hash_revision })
}

/// Everything that exists now, as a database file and its SHA-256, in pieces. History is left out, as
/// if it had been compacted at this revision.
pub(super) async fn snapshot(
    etcd: Arc<Etcd>,
) -> Result<impl Stream<Item = Result<SnapshotResponse, Status>> + Send + 'static, Status> {
    let view = etcd.store.linearizable_view(SPACE).await.map_err(refusal::of)?;
    let leases = etcd.store.leases();
    let (pieces, from_pieces) = channel(BLOBS_MAX);
    // Ends early when the client has gone: its pieces then find no taker.
    tokio::task::spawn_blocking(move || {
        let mut out = Pieces { pieces, blob: Vec::new(), digest: Sha256::new(), left: 0 };
        if let Err(error) = write_snapshot(&view, leases, &mut out) {
            tracing::warn!("etcd endpoint: snapshot: {error}");
            let _ = out.pieces.blocking_send(Err(Status::internal(error.to_string())));
        }
    });
    let stopped = etcd.stop.clone().cancelled_owned();
    Ok(ReceiverStream::new(from_pieces).take_until(stopped))
}

/// Collects what is written into messages.
struct Pieces {
    pieces: Sender<Result<SnapshotResponse, Status>>,
    blob: Vec<u8>,
    digest: Sha256,
    /// Bytes of the file that are still to come.
    left: u64,
}

impl Pieces {
    fn send(&mut self) -> io::Result<()> {
        let blob = Bytes::from(std::mem::take(&mut self.blob));
        let response = SnapshotResponse { header: None, remaining_bytes: self.left, blob };
        self.pieces.blocking_send(Ok(response)).map_err(|_| io::ErrorKind::BrokenPipe.into())
    }
}

impl Write for Pieces {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.digest.update(bytes);
        self.left = self.left.saturating_sub(bytes.len() as u64);
        self.blob.extend_from_slice(bytes);
        if self.blob.len() >= BLOB_BYTES {
            self.send()?;
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.blob.is_empty() { Ok(()) } else { self.send() }
    }
}

fn write_snapshot(view: &View, leases: Vec<Lease>, out: &mut Pieces) -> io::Result<()> {
    let buckets = buckets(view, leases);
    let file = bolt::File::new(&buckets);
    out.left = file.size();
    file.write(&buckets, out)?;
    out.flush()?;
    // Behind the file, where etcd's tools look for it.
    out.blob = out.digest.clone().finalize().to_vec();
    out.send()
}

/// A revision as etcd writes it into keys: the transaction's, and the change's number within.
fn revision_key(main: u64, sub: u64) -> Vec<u8> {
    let mut key = main.to_be_bytes().to_vec();
    key.push(b'_');
    key.extend_from_slice(&sub.to_be_bytes());
    key
}

/// What an etcd of 3.4 reads at its start: keys by revision, leases, and that all before this
/// revision was compacted.
fn buckets(view: &View, mut leases: Vec<Lease>) -> [bolt::Bucket; 3] {
    let mut entries: Vec<Arc<Entry>> = view.range(&KeyRange::all(), None).collect();
    // Stable, so that changes of one transaction stay in the order of their keys.
    entries.sort_by_key(|entry| entry.mod_revision);
    let mut last = (0, 0);
    let numbered = entries.into_iter().map(|entry| {
        let sub = if entry.mod_revision == last.0 { last.1 + 1 } else { 0 };
        last = (entry.mod_revision, sub);
        (sub, entry)
    });
    let numbered: Vec<(u64, Arc<Entry>)> = numbered.collect();
    leases.sort_by_key(|lease| lease.id.cast_unsigned());
    let revision = view.revision();
    let key = bolt::Bucket {
        name: "key",
        items: numbered.len(),
        item: Box::new(move |at| {
            let (sub, entry) = &numbered[at];
            let value: KeyValue = key_value(entry);
            (revision_key(entry.mod_revision, *sub), value.encode_to_vec())
        }),
    };
    let lease = bolt::Bucket {
        name: "lease",
        items: leases.len(),
        item: Box::new(move |at| {
            let lease = leases[at];
            let record = LeaseRecord { id: lease.id, ttl: signed(lease.ttl) };
            (lease.id.to_be_bytes().to_vec(), record.encode_to_vec())
        }),
    };
    let compacted = ["finishedCompactRev", "scheduledCompactRev"];
    let meta = bolt::Bucket {
        name: "meta",
        items: compacted.len(),
        item: Box::new(move |at| (compacted[at].as_bytes().to_vec(), revision_key(revision, 0))),
    };
    [key, lease, meta]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::etcd::Options;
    use crate::stdx::tasks::Tasks;
    use crate::store::{Config, Error, Op, Store, Txn};

    #[test]
    fn alarms_have_the_names_that_etcd_gives_them() {
        for alarm in Alarm::ALL {
            assert_eq!(shown((7, alarm)).alarm().as_str_name(), alarm.as_str());
        }
    }

    #[tokio::test]
    async fn a_raised_alarm_is_listed_and_nobody_can_silence_it() {
        let (dir, tasks) = (tempfile::tempdir().unwrap(), Tasks::new());
        let full = Config { disk_free_bytes_min: u64::MAX / 2, ..Config::new(dir.path()) };
        let store = Store::open(full, &tasks).await.unwrap();
        let refused = store.txn(Txn::new(SPACE).then(Op::put("a", "1"))).await;
        assert!(matches!(refused, Err(Error::DiskFull { .. })), "{refused:?}");
        let (name, url) = (String::new(), String::new());
        let etcd = Arc::new(Etcd {
            options: Options { name, url, dir: dir.path().to_owned() },
            cluster_id: 1,
            leadership: store.leadership(),
            stop: tasks.stop_token(),
            tasks: tasks.clone(),
            store,
        });
        let ask = async |action: Action, kind: AlarmType| {
            let (action, kind) = (action as i32, kind as i32);
            alarm(etcd.clone(), AlarmRequest { action, member_id: 0, alarm: kind }).await
        };
        let raised = [shown((1, Alarm::NoSpace))];
        assert_eq!(ask(Action::Get, AlarmType::None).await.unwrap().alarms, raised);
        assert!(ask(Action::Get, AlarmType::Corrupt).await.unwrap().alarms.is_empty());
        assert!(ask(Action::Deactivate, AlarmType::Nospace).await.is_err());
        assert!(ask(Action::Activate, AlarmType::Corrupt).await.is_err());
        let about = status(etcd, StatusRequest {}).await.unwrap();
        assert_eq!(about.errors, ["memberID:1 alarm:NOSPACE "]);
        tasks.shutdown().await;
    }
}
