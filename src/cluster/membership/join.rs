//! The client side of joining a cluster as a master.
//!
//! As with agents, the server is authenticated first, by the CA hash in the token. The response contains
//! everything that a master needs: the cluster's keys, settings and member addresses. It is persisted
//! until the join has finished, so a restart needs neither the token nor the server again.

use std::collections::BTreeMap;

use anyhow::Context as _;
use bytes::Bytes;
use http::{Method, Request, header};
use http_body_util::Full;
use serde::{Deserialize, Serialize};

use crate::api::masters::records::{MemberRecord, MemberRecords};
use crate::certificates::Shared;
use crate::certificates::member::{id_text, parse_id};
use crate::cluster::membership::agent::join::with_token_client;
use crate::cluster::membership::token::JoinToken;
use crate::object::Value;

/// The path of the endpoint at which a master joins.
pub const JOIN: &str = "/clusterd/v1/join";

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct JoinRequest {
    /// The member ID that the new master has generated.
    pub id: String,
    #[serde(flatten)]
    pub record: MemberRecord,
}

/// The response to a master's join request. It contains the cluster's private keys.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct JoinResponse {
    pub cluster_id: String,
    /// The CAs and the service account signing key.
    pub keys: Shared,
    /// The cluster settings.
    pub settings: Value,
    /// The current members by ID.
    pub members: BTreeMap<String, MemberRecord>,
}

impl JoinResponse {
    /// Returns `members` keyed by numeric member ID.
    pub fn records(&self) -> MemberRecords {
        let members = self.members.iter();
        members.filter_map(|(id, record)| Some((parse_id(id)?, record.clone()))).collect()
    }
}

/// Sends the join request, retrying while the server is unreachable.
pub async fn request(
    server: &str,
    token: &JoinToken,
    id: u64,
    record: &MemberRecord,
) -> anyhow::Result<JoinResponse> {
    let join_request = JoinRequest { id: id_text(id), record: record.clone() };
    let mut join_request = serde_json::to_value(join_request)?;
    join_request["supports"] = crate::stdx::encoding::format::SUPPORTED.into();
    let body = Bytes::from(serde_json::to_vec(&join_request)?);

    let servers = [server.to_owned()];
    let response = with_token_client(&servers, token, async |http| {
        let request = Request::builder()
            .method(Method::POST)
            .uri(JOIN)
            .header(header::CONTENT_TYPE, "application/json")
            .body(Full::new(body.clone()))?;
        Ok(http.call(request).await?)
    });

    let (response, _) = response.await?;
    serde_json::from_slice(&response).context("invalid join response")
}
