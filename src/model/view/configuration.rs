//! The views of ConfigMaps and Secrets.

use jiff::Timestamp;
use serde::Deserialize;

use super::common::{Present, Strings, timestamp};

/// A Secret of an inventory, which has no value other than its certificate.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct SecretView {
    pub data: SecretData,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct SecretData {
    /// The certificate chain, in base64.
    #[serde(rename = "tls.crt")]
    pub certificate: String,
}

/// A whole ConfigMap or Secret that a container reads.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct SourceView {
    pub metadata: SourceMetadata,
    pub data: Strings,
    pub binary_data: Strings,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct SourceMetadata {
    pub managed_fields: Vec<ManagedFields>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ManagedFields {
    #[serde(deserialize_with = "timestamp")]
    pub time: Option<Timestamp>,
    pub fields_v1: WrittenFields,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct WrittenFields {
    #[serde(rename = "f:data")]
    pub data: Option<Present>,
    #[serde(rename = "f:stringData")]
    pub string_data: Option<Present>,
}
