//! The way into a cluster that runs, from the new master's side.
//!
//! As for an agent the other side proves itself first (the token names the hash of its CA). Then it
//! is told who comes, and answers with all that makes a master: the cluster's keys, its settings and
//! where the others are. Why one answer that is kept whole until the end: a process that dies on the
//! way goes on from it, and needs neither the token nor the master it asked again.

use std::collections::BTreeMap;

use anyhow::Context as _;
use bytes::Bytes;
use http::{Method, Request, header};
use http_body_util::Full;
use serde::{Deserialize, Serialize};

use super::endpoints::join::JOIN;
use crate::api::masters::records::{Record, Records};
use crate::api::pki::Shared;
use crate::api::pki::member::{id_text, parse_id};
use crate::membership::agent::join::ask;
use crate::membership::token::JoinToken;
use crate::object::Value;

/// Who wants to become a master.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Application {
    /// The number it has given itself.
    pub id: String,
    /// Its name and address.
    #[serde(flatten)]
    pub record: Record,
}

/// What makes it one. A secret.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Admission {
    /// The cluster's id.
    pub cluster_id: String,
    /// Its authorities and the key of its tokens.
    pub keys: Shared,
    /// What is the same on all its machines.
    pub settings: Value,
    /// The masters that there are.
    pub members: BTreeMap<String, Record>,
}

impl Admission {
    /// The masters by their numbers.
    pub fn records(&self) -> Records {
        let members = self.members.iter();
        members.filter_map(|(id, record)| Some((parse_id(id)?, record.clone()))).collect()
    }
}

/// Asks to be let in; waits for a master as long as none answers.
pub async fn apply(
    server: &str,
    token: &JoinToken,
    id: u64,
    record: &Record,
) -> anyhow::Result<Admission> {
    let application = Application { id: id_text(id), record: record.clone() };
    let mut application = serde_json::to_value(application)?;
    application["supports"] = crate::stdx::format::SUPPORTED.into();
    let body = Bytes::from(serde_json::to_vec(&application)?);
    let servers = [server.to_owned()];
    let answer = ask(&servers, token, async |http| {
        let request = Request::builder()
            .method(Method::POST)
            .uri(JOIN)
            .header(header::CONTENT_TYPE, "application/json")
            .body(Full::new(body.clone()))?;
        Ok(http.call(request).await?)
    });
    let (answer, _) = answer.await?;
    serde_json::from_slice(&answer).context("the master's answer")
}
