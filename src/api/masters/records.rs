//! The name and URL of each master, as replicated in the store's internal keyspace.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::api::pki::member::{id_text, parse_id};
use crate::store::{self, KeyRange, Keyspace, Op, Store, Txn};

/// What the records' keys begin with.
pub const PREFIX: &str = "members/";

/// What is known of a master.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// The name of its machine.
    pub name: String,
    /// Where it answers, as in `https://10.0.0.1:6443`.
    pub url: String,
    /// It was a member once. The record stays, so that it is told when it comes back.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub removed: bool,
}

impl Record {
    /// The host and port of its URL.
    pub fn place(&self) -> Option<(String, u16)> {
        let url: http::Uri = self.url.parse().ok()?;
        let host = url.host()?.trim_matches(['[', ']']).to_owned();
        Some((host, url.port_u16().unwrap_or(443)))
    }

    /// Its address, where the URL has one and no name.
    pub fn ip(&self) -> Option<IpAddr> {
        self.place()?.0.parse().ok()
    }
}

/// The masters by their numbers.
pub type Records = BTreeMap<u64, Record>;

pub fn key(id: u64) -> String {
    format!("{PREFIX}{}", id_text(id))
}

pub fn decode(entry: &store::Entry) -> Option<(u64, Record)> {
    let id = std::str::from_utf8(entry.key.strip_prefix(PREFIX.as_bytes())?).ok()?;
    Some((parse_id(id)?, serde_json::from_slice(&entry.value).ok()?))
}

/// The store's records, as applied here.
pub fn list(store: &Store) -> Records {
    let view = store.view(Keyspace::Internal);
    view.range(&KeyRange::prefix(PREFIX), None).filter_map(|entry| decode(&entry)).collect()
}

pub fn writing(id: u64, record: &Record) -> Txn {
    let value = serde_json::to_vec(record).unwrap_or_default();
    Txn::new(Keyspace::Internal).then(Op::put(key(id), value))
}

/// Writes a master's record, unless it says the same.
pub async fn put(store: &Store, id: u64, record: &Record) -> Result<(), store::Error> {
    store.linearizable_view(Keyspace::Internal).await?;
    if list(store).get(&id) == Some(record) {
        return Ok(());
    }
    store.txn(writing(id, record)).await.map(drop)
}
