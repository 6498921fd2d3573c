//! Encryption at rest across the masters, and `clusterd encryption`.
//!
//! Each master has keys of its own, which never leave it. Why a rotation is an order in the store
//! and not a call to each: it reaches also the master that is off, when it comes back; and each says
//! there how far it is, so that one answer tells of all.

use std::io::Write;

use async_trait::async_trait;
use bytes::Bytes;
use clap::{Args, Subcommand};
use http::{Method, Request};
use http_body_util::Full;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::api::data::failure;
use crate::api::pki::member::parse_id;
use crate::api::server::own::{Endpoint, Question};
use crate::client::http::Http;
use crate::ctl::Global;
use crate::object::status::{Result, Status};
use crate::object::{Value, time};
use crate::stdx::ids;
use crate::stdx::tasks::{RESTART, Tasks};
use crate::store::{self, Encryption, KeyRange, Keyspace, Op, Store, Txn};

/// Where masters are told to rotate, and say how they stand.
pub const PATH: &str = "/clusterd/v1/encryption";
/// What our keys in the store begin with.
pub const PREFIX: &str = "encryption/";
/// The last order to rotate: any text that was never there.
const ORDER: &str = "encryption/order";
/// Begins the masters' reports.
const MASTERS: &str = "encryption/masters/";

/// What a master reports.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Report {
    /// The name of its machine.
    name: String,
    /// The order that it has followed.
    order: String,
    /// The id of the key for new rows.
    key: String,
    /// When that was made.
    since: String,
    /// Whether no row needs an older one.
    settled: bool,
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

/// Options of every verb.
#[derive(Args, Debug)]
pub struct Command {
    #[command(flatten)]
    global: Global,
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Subcommand)]
enum Verb {
    /// Say with which key each master encrypts its data, and whether older ones are still in use
    Status,
    /// Give each master a new key, and have everything written anew under it in the background
    Rotate,
}

/// Runs one verb.
pub async fn run(options: Command) -> anyhow::Result<i32> {
    let agent = concat!("clusterd-encryption/", env!("CARGO_PKG_VERSION"));
    let http = Http::new(&options.global.access()?, agent, Tasks::new())?;
    let method = if options.verb == Verb::Rotate { Method::POST } else { Method::GET };
    let request = Request::builder().method(method).uri(PATH).body(Full::new(Bytes::new()))?;
    let answer: Value = serde_json::from_slice(&http.call(request).await?)?;
    std::io::stdout().write_all(table(&answer)?.as_bytes())?;
    Ok(0)
}

fn table(answer: &Value) -> anyhow::Result<String> {
    let masters: Vec<Report> = serde_json::from_value(answer["masters"].clone())?;
    let mut table = tabwriter::TabWriter::new(Vec::new()).padding(3);
    writeln!(table, "MASTER\tKEY\tSINCE\tSTATE")?;
    for report in masters {
        let state = match (answer["order"] == *report.order, report.settled) {
            (false, _) => "has to rotate",
            (true, false) => "writes older rows anew",
            (true, true) => "all data under this key",
        };
        writeln!(table, "{}\t{}\t{}\t{state}", report.name, report.key, report.since)?;
    }
    Ok(String::from_utf8(table.into_inner()?)?)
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
                let text = table(&answer).unwrap();
                if text.contains(wanted) {
                    return text;
                }
                watcher.next().await.unwrap().unwrap();
            }
        };
        assert!(reported("all data under this key").await.contains(&first));
        Door(store.clone()).answer(question(Method::POST)).await.unwrap();
        let order = text(&store, ORDER);
        store.encryption().wait_for(|now| now.as_ref().unwrap().key != first).await.unwrap();
        let second = key(&store);
        let settled = reported(&second).await;
        assert!(!settled.contains(&first));
        reported("all data under this key").await;
        assert_eq!((key(&store), text(&store, ORDER)), (second, order));
        assert!(Door(store.clone()).answer(question(Method::DELETE)).await.is_err());
        tasks.shutdown().await;
    }
}
