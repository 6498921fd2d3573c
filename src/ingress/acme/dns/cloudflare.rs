//! Changes records through version 4 of Cloudflare's API, with an API token.

use http::Method;
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::json;

use super::http_api::{HttpApi, Reply, Session};
use super::provider::ProviderError;
use super::{RECORD_TTL_SECONDS, TxtRecord};

pub(super) const API_URL: &str = "https://api.cloudflare.com/client/v4";

pub(super) struct Cloudflare {
    pub(super) api: HttpApi,
}

/// The form of every response.
#[derive(Deserialize)]
struct Envelope<T> {
    result: Option<T>,
    errors: Option<Vec<ApiError>>,
}

#[derive(Deserialize)]
struct ApiError {
    code: i64,
    message: String,
}

#[derive(Deserialize)]
struct ApiZone {
    id: String,
    name: String,
    #[serde(default)]
    name_servers: Vec<String>,
}

#[derive(Deserialize)]
struct ApiRecord {
    id: String,
    name: String,
    content: String,
}

fn result_of<T: DeserializeOwned>(reply: &Reply) -> Result<T, ProviderError> {
    let envelope = serde_json::from_slice::<Envelope<T>>(&reply.body).ok();

    if let Some(error) = envelope.as_ref().and_then(|it| it.errors.as_ref()?.first()) {
        return Err(ProviderError::Cloudflare(format!("{} (code {})", error.message, error.code)));
    }
    if !reply.status.is_success() {
        return Err(ProviderError::Status(reply.status));
    }

    envelope.and_then(|envelope| envelope.result).ok_or(ProviderError::InvalidResponse)
}

impl Cloudflare {
    pub(super) async fn add(&self, zone: &str, record: &TxtRecord) -> Result<(), ProviderError> {
        let session = self.api.open().await?;
        let zone = self.find_zone(&session, zone).await?;

        // Cloudflare refuses a duplicate, and an interrupted order may have left this record.
        if !self.find_records(&session, &zone, record).await?.is_empty() {
            return Ok(());
        }

        let url = self.api.url_of(&["zones", &zone.id, "dns_records"]);
        let body = json!({
            "type": "TXT",
            "name": record.name,
            "content": format!("\"{}\"", record.value),
            "ttl": RECORD_TTL_SECONDS,
            "comment": "ACME challenge of clusterd",
        });
        result_of::<IgnoredAny>(&session.send(Method::POST, url, Some(body)).await?).map(drop)
    }

    pub(super) async fn remove(&self, zone: &str, record: &TxtRecord) -> Result<(), ProviderError> {
        let session = self.api.open().await?;
        let zone = self.find_zone(&session, zone).await?;

        for found in self.find_records(&session, &zone, record).await? {
            let url = self.api.url_of(&["zones", &zone.id, "dns_records", &found.id]);
            result_of::<IgnoredAny>(&session.send(Method::DELETE, url, None).await?)?;
        }
        Ok(())
    }

    /// Returns the host names of the zone's authoritative servers.
    pub(super) async fn name_servers(&self, zone: &str) -> Result<Vec<String>, ProviderError> {
        let session = self.api.open().await?;
        Ok(self.find_zone(&session, zone).await?.name_servers)
    }

    async fn find_zone(&self, session: &Session<'_>, name: &str) -> Result<ApiZone, ProviderError> {
        let mut url = self.api.url_of(&["zones"]);
        url.query_pairs_mut().append_pair("name", name);

        let zones: Vec<ApiZone> = result_of(&session.send(Method::GET, url, None).await?)?;
        zones.into_iter().find(|zone| zone.name == name).ok_or(ProviderError::UnknownZone)
    }

    async fn find_records(
        &self,
        session: &Session<'_>,
        zone: &ApiZone,
        record: &TxtRecord,
    ) -> Result<Vec<ApiRecord>, ProviderError> {
        let mut url = self.api.url_of(&["zones", &zone.id, "dns_records"]);
        url.query_pairs_mut()
            .append_pair("type", "TXT")
            .append_pair("name.exact", &record.name)
            .append_pair("content.contains", &record.value);

        // The API's filters ignore case, and the content may be stored with or without quotes.
        let mut found: Vec<ApiRecord> = result_of(&session.send(Method::GET, url, None).await?)?;
        found.retain(|it| it.name == record.name && it.content.trim_matches('"') == record.value);
        Ok(found)
    }
}
