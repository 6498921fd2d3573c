//! Encryption at rest across the masters, and `clusterd encryption`.
//!
//! Each master has keys of its own, which never leave it. Why a rotation is an order in the store
//! and not a call to each: it reaches also the master that is off, when it comes back; and each says
//! there how far it is, so that one answer tells of all.

use async_trait::async_trait;
use http::Method;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::api::data::failure;
use crate::api::pki::member::parse_id;
use crate::api::server::own::{Endpoint, Question};
use crate::object::status::{Result, Status};
use crate::object::{Value, time};
use crate::stdx::ids;
use crate::stdx::tasks::{RESTART, Tasks};
use crate::store::{self, Encryption, KeyRange, Keyspace, Op, Store, Txn};

/// Where masters are told to rotate, and say how they stand.
pub const PATH: &str = "/clusterd/v1/encryption";
/// The last order to rotate: any text that was never there.
const ORDER: &str = "encryption/order";
/// Begins the masters' reports.
const MASTERS: &str = "encryption/masters/";

/// What a master reports.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Report {
    /// The name of its machine.
    pub name: String,
    /// The order that it has followed.
    pub order: String,
    /// The id of the key for new rows.
    pub key: String,
    /// When that was made.
    pub since: String,
    /// Whether no row needs an older one.
    pub settled: bool,
}

fn text(store: &Store, key: &str) -> String {
    let entry = store.view(Keyspace::Internal).get(key.as_bytes());
    entry.map(|entry| String::from_utf8_lossy(&entry.value).into_owned()).unwrap_or_default()
}

/// Follows orders to rotate, and reports, until `tasks` stop. `member` tells this master from the
/// others, `name` is for people.
pub fn follow(store: &Store, member: &str, name: &str, tasks: &Tasks) {
    let (store, place, name) = (store.clone(), format!("{MASTERS}{member}"), name.to_owned());
    tasks.spawn_loop("encryption", RESTART, move || {
        let (store, place, name) = (store.clone(), place.clone(), name.clone());
        async move {
            // The watch first: an order that comes now is seen twice, not never.
            let mut orders = store.watch(Keyspace::Internal, KeyRange::key(ORDER), 0)?;
            let mut state = store.encryption();
            loop {
                let now = state.wait_for(Option::is_some).await?.clone();
                let known = serde_json::from_str::<Report>(&text(&store, &place)).ok();
                let order = text(&store, ORDER);
                // One that reports for the first time has a key younger than any order.
                if known.as_ref().is_some_and(|known| known.order != order) {
                    tracing::info!("the store gets a new key");
                    store.rotate_key().await?;
                    let now = state.borrow_and_update().clone();
                    report(&store, &place, &name, order, &now).await?;
                    continue;
                }
                report(&store, &place, &name, order, &now).await?;
                tokio::select! {
                    changed = state.changed() => changed?,
                    event = orders.next() => {
                        event.ok_or(store::Error::Closed)??;
                    }
                }
            }
        }
    });
}

/// Writes a report that says something new.
async fn report(
    store: &Store,
    place: &str,
    name: &str,
    order: String,
    now: &Option<Encryption>,
) -> anyhow::Result<()> {
    let Some(now) = now else { return Ok(()) };
    let report = Report {
        name: name.to_owned(),
        order,
        key: now.key.clone(),
        since: time::seconds(now.since),
        settled: now.is_settled(),
    };
    let new = serde_json::to_string(&report)?;
    if text(store, place) != new {
        store.txn(Txn::new(Keyspace::Internal).then(Op::put(place.to_owned(), new))).await?;
    }
    Ok(())
}

/// GET: how all masters stand. POST: they shall rotate.
pub struct Door(pub Store);

#[async_trait]
impl Endpoint for Door {
    async fn answer(&self, question: Question) -> Result<Value> {
        let store = &self.0;
        match question.method {
            Method::GET => {}
            Method::POST => {
                let order = Txn::new(Keyspace::Internal).then(Op::put(ORDER, ids::uid()));
                store.txn(order).await.map_err(failure)?;
            }
            _ => return Err(question.unknown_method()),
        }
        let view = store.linearizable_view(Keyspace::Internal).await.map_err(failure)?;
        let range = KeyRange::prefix(MASTERS);
        let members = store.members();
        let is_member = |entry: &std::sync::Arc<store::Entry>| {
            let id = std::str::from_utf8(&entry.key[MASTERS.len()..]).ok().and_then(parse_id);
            id.is_some_and(|id| members.contains(id))
        };
        let reports = view.range(&range, None).filter(is_member);
        let reports = reports.map(|entry| serde_json::from_slice(&entry.value));
        let reports: Vec<Report> =
            reports.collect::<std::result::Result<_, _>>().map_err(Status::internal)?;
        Ok(json!({"order": text(store, ORDER), "masters": reports}))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::pki::member::id_text;
    use std::sync::Arc;

    fn question(method: Method) -> Question {
        Question {
            method,
            user: Arc::default(),
            source: None,
            query: crate::api::query::Query::default(),
            body: Value::Null,
        }
    }

    #[tokio::test]
    async fn an_order_gives_every_master_a_new_key_once() {
        let dir = tempfile::tempdir().unwrap();
        let tasks = Tasks::new();
        let config = store::Config { ballast_bytes: 0, ..store::Config::new(dir.path()) };
        let store = Store::open(config, &tasks).await.unwrap();
        let key = |store: &Store| store.encryption().borrow().as_ref().unwrap().key.clone();
        let first = key(&store);
        follow(&store, &id_text(1), "alpha", &tasks);
        let reported = async |wanted: &str| {
            let mut watcher =
                store.watch(Keyspace::Internal, KeyRange::prefix(MASTERS), 0).unwrap();
            loop {
                let answer = Door(store.clone()).answer(question(Method::GET)).await.unwrap();
                let mut text = answer["masters"].to_string();
                let report = &answer["masters"][0];
                if report["order"] == answer["order"] && report["settled"] == true {
                    text += " settled";
                }
                if text.contains(wanted) {
                    return text;
                }
                watcher.next().await.unwrap().unwrap();
            }
        };
        assert!(reported(" settled").await.contains(&first));
        Door(store.clone()).answer(question(Method::POST)).await.unwrap();
        let order = text(&store, ORDER);
        store.encryption().wait_for(|now| now.as_ref().unwrap().key != first).await.unwrap();
        let second = key(&store);
        let settled = reported(&second).await;
        assert!(!settled.contains(&first));
        reported(" settled").await;
        assert_eq!((key(&store), text(&store, ORDER)), (second, order));
        assert!(Door(store.clone()).answer(question(Method::DELETE)).await.is_err());
        tasks.shutdown().await;
    }
}
