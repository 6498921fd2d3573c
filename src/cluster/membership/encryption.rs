//! Coordinates the rotation of encryption-at-rest keys across masters.
//!
//! Each master has its own keys, which never leave it. A rotation request is written to the store instead
//! of being sent to each master, so it also reaches a master that is offline. Masters report their
//! progress in the store too, so any of them can return the status of all.

use async_trait::async_trait;
use http::Method;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::api::object_store::failure;
use crate::api::server::{Endpoint, EndpointRequest};
use crate::certificates::member::parse_id;
use crate::object::status::{Result, Status};
use crate::object::{Value, time};
use crate::stdx::ids;
use crate::stdx::tasks::background_job::{BackgroundJob, JobKind};
use crate::stdx::tasks::{RESTART, Tasks};
use crate::store::{self, Encryption, KeyRange, Keyspace, Op, Store, Txn};

/// The path of [`EncryptionEndpoint`].
pub const PATH: &str = "/clusterd/v1/encryption";
/// The store key of the latest key rotation request. The value is a unique request ID.
const REQUEST_KEY: &str = "encryption/order";
/// The store key prefix of each master's encryption status ([`MasterEncryptionStatus`]).
const REPORT_PREFIX: &str = "encryption/masters/";

/// The encryption status of one master.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MasterEncryptionStatus {
    /// The master's node name.
    pub name: String,
    /// The ID of the last key rotation request that the master has executed.
    #[serde(rename = "order")]
    pub request_id: String,
    /// The ID of the encryption key used for new writes.
    pub key: String,
    /// When the current encryption key was created (RFC 3339).
    pub since: String,
    /// Whether all stored data has been re-encrypted with the current key.
    pub settled: bool,
}

fn read_value(store: &Store, key: &str) -> String {
    let entry = store.view(Keyspace::Internal).get(key.as_bytes());
    entry.map(|entry| String::from_utf8_lossy(&entry.value).into_owned()).unwrap_or_default()
}

/// Executes rotation requests and reports this master's status until `tasks` stop. `member` is the
/// master's member ID; `name` is only displayed.
pub fn spawn_key_rotator(store: &Store, member: &str, name: &str, tasks: &Tasks) {
    let store = store.clone();
    let report_key = format!("{REPORT_PREFIX}{member}");
    let name = name.to_owned();
    let job = BackgroundJob::new(JobKind::KEY_ROTATION);
    tasks.spawn_loop("encryption", RESTART, move || {
        let job = job.clone();
        let store = store.clone();
        let report_key = report_key.clone();
        let name = name.clone();
        async move {
            // Watch before reading, so that a concurrent rotation request is seen twice rather than
            // missed.
            let mut requests = store.watch(Keyspace::Internal, KeyRange::key(REQUEST_KEY), 0)?;
            let mut state = store.encryption();
            loop {
                let now = state.wait_for(Option::is_some).await?.clone();
                let report = read_value(&store, &report_key);
                let previous = serde_json::from_str::<MasterEncryptionStatus>(&report).ok();
                let request_id = read_value(&store, REQUEST_KEY);

                // A master with no stored status yet skips the rotation: its key is newer than any
                // request.
                if previous.as_ref().is_some_and(|previous| previous.request_id != request_id) {
                    tracing::info!("rotating the encryption key");
                    let rotated = store.rotate_key().await;
                    job.record(&rotated);
                    rotated?;
                    let now = state.borrow_and_update().clone();
                    publish_encryption_status(&store, &report_key, &name, request_id, &now).await?;
                    continue;
                }

                publish_encryption_status(&store, &report_key, &name, request_id, &now).await?;
                tokio::select! {
                    changed = state.changed() => changed?,
                    event = requests.next() => {
                        event.ok_or(store::Error::Closed)??;
                    }
                }
            }
        }
    });
}

/// Writes this master's encryption status to the store if it has changed.
async fn publish_encryption_status(
    store: &Store,
    report_key: &str,
    name: &str,
    request_id: String,
    now: &Option<Encryption>,
) -> anyhow::Result<()> {
    let Some(now) = now else { return Ok(()) };
    let report = MasterEncryptionStatus {
        name: name.to_owned(),
        request_id,
        key: now.key.clone(),
        since: time::seconds(now.since),
        settled: now.is_rotation_complete(),
    };

    let new = serde_json::to_string(&report)?;
    if read_value(store, report_key) != new {
        store.txn(Txn::new(Keyspace::Internal).then(Op::put(report_key.to_owned(), new))).await?;
    }
    Ok(())
}

/// The key rotation endpoint. GET returns the encryption status of all masters; POST requests a rotation
/// and then returns the same.
pub struct EncryptionEndpoint(pub Store);

#[async_trait]
impl Endpoint for EncryptionEndpoint {
    async fn answer(&self, request: EndpointRequest) -> Result<Value> {
        let store = &self.0;
        match request.method {
            Method::GET => {}
            Method::POST => {
                let txn = Txn::new(Keyspace::Internal).then(Op::put(REQUEST_KEY, ids::uid()));
                store.txn(txn).await.map_err(failure)?;
            }
            _ => return Err(request.unknown_method()),
        }

        let view = store.linearizable_view(Keyspace::Internal).await.map_err(failure)?;
        let range = KeyRange::prefix(REPORT_PREFIX);
        let members = store.members();
        let is_member = |entry: &std::sync::Arc<store::Entry>| {
            let id = std::str::from_utf8(&entry.key[REPORT_PREFIX.len()..]).ok().and_then(parse_id);
            id.is_some_and(|id| members.contains(id))
        };

        let reports = view.range(&range, None).filter(is_member);
        let reports = reports.map(|entry| serde_json::from_slice(&entry.value));
        let reports: Vec<MasterEncryptionStatus> =
            reports.collect::<std::result::Result<_, _>>().map_err(Status::internal)?;
        Ok(json!({"order": read_value(store, REQUEST_KEY), "masters": reports}))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::certificates::member::id_text;
    use std::sync::Arc;

    fn request(method: Method) -> EndpointRequest {
        EndpointRequest {
            method,
            user: Arc::default(),
            source: None,
            query: crate::api::query::Query::default(),
            body: Value::Null,
        }
    }

    #[tokio::test]
    async fn a_rotation_request_rotates_the_key_once() {
        let dir = tempfile::tempdir().unwrap();
        let tasks = Tasks::new();
        let config = store::Config { ballast_bytes: 0, ..store::Config::new(dir.path()) };
        let store = Store::open(config, &tasks).await.unwrap();
        let key = |store: &Store| store.encryption().borrow().as_ref().unwrap().key.clone();
        let first = key(&store);
        spawn_key_rotator(&store, &id_text(1), "alpha", &tasks);
        let reported = async |wanted: &str| {
            let mut watcher =
                store.watch(Keyspace::Internal, KeyRange::prefix(REPORT_PREFIX), 0).unwrap();
            loop {
                let response =
                    EncryptionEndpoint(store.clone()).answer(request(Method::GET)).await.unwrap();
                let mut text = response["masters"].to_string();
                let report = &response["masters"][0];
                if report["order"] == response["order"] && report["settled"] == true {
                    text += " settled";
                }
                if text.contains(wanted) {
                    return text;
                }
                watcher.next().await.unwrap().unwrap();
            }
        };
        assert!(reported(" settled").await.contains(&first));
        EncryptionEndpoint(store.clone()).answer(request(Method::POST)).await.unwrap();
        let request_id = read_value(&store, REQUEST_KEY);
        store.encryption().wait_for(|now| now.as_ref().unwrap().key != first).await.unwrap();
        let second = key(&store);
        let settled = reported(&second).await;
        assert!(!settled.contains(&first));
        reported(" settled").await;
        assert_eq!((key(&store), read_value(&store, REQUEST_KEY)), (second, request_id));
        assert!(EncryptionEndpoint(store.clone()).answer(request(Method::DELETE)).await.is_err());
        tasks.shutdown().await;
    }
}
