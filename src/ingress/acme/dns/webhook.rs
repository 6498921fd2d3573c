//! Changes records through the operator's own server, with the protocol of lego's `httpreq` provider.

use http::Method;
use serde_json::json;

use super::TxtRecord;
use super::http_api::HttpApi;
use super::provider::ProviderError;

pub(super) struct Webhook {
    pub(super) api: HttpApi,
}

impl Webhook {
    pub(super) async fn add(&self, record: &TxtRecord) -> Result<(), ProviderError> {
        self.post("present", record).await
    }

    pub(super) async fn remove(&self, record: &TxtRecord) -> Result<(), ProviderError> {
        self.post("cleanup", record).await
    }

    async fn post(&self, action: &str, record: &TxtRecord) -> Result<(), ProviderError> {
        let body = json!({"fqdn": format!("{}.", record.name), "value": record.value});
        let session = self.api.open().await?;

        let reply = session.send(Method::POST, self.api.url_of(&[action]), Some(body)).await?;
        if reply.status.is_success() { Ok(()) } else { Err(ProviderError::Status(reply.status)) }
    }
}
