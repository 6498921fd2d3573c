//! The ways to change a zone's TXT records. Each adds or removes one value and keeps the others.

use std::io;

use http::StatusCode;

use super::TxtRecord;
use super::cloudflare::Cloudflare;
use super::rfc2136::Rfc2136;
use super::webhook::Webhook;

pub(super) enum Provider {
    Cloudflare(Cloudflare),
    Rfc2136(Rfc2136),
    Webhook(Webhook),
}

/// Why a record was not changed. Tenants read this in events, so it has no URL or response body.
#[derive(Debug, thiserror::Error)]
pub(super) enum ProviderError {
    #[error("the request failed: {0:#}")]
    Request(anyhow::Error),
    #[error("the response has the status {0}")]
    Status(StatusCode),
    #[error("the response is not understood")]
    InvalidResponse,
    #[error("Cloudflare refuses: {0}; the token needs the permissions Zone:Read and DNS:Edit")]
    Cloudflare(String),
    #[error("Cloudflare shows the token no such zone; check the token's zone resources")]
    UnknownZone,
    #[error("the name server cannot be reached: {0}")]
    Unreachable(#[from] io::Error),
    #[error("the name server refuses the update: {0}")]
    UpdateRefused(&'static str),
    #[error("the name server's response is not signed with the key")]
    Unsigned,
}

impl Provider {
    pub(super) async fn add(&self, zone: &str, record: &TxtRecord) -> Result<(), ProviderError> {
        match self {
            Self::Cloudflare(provider) => provider.add(zone, record).await,
            Self::Rfc2136(provider) => provider.add(zone, record).await,
            Self::Webhook(provider) => provider.add(record).await,
        }
    }

    /// Succeeds also if the record does not exist.
    pub(super) async fn remove(&self, zone: &str, record: &TxtRecord) -> Result<(), ProviderError> {
        match self {
            Self::Cloudflare(provider) => provider.remove(zone, record).await,
            Self::Rfc2136(provider) => provider.remove(zone, record).await,
            Self::Webhook(provider) => provider.remove(record).await,
        }
    }
}
