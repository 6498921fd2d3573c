//! The caches of the discovery and OpenAPI documents.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;

use super::aggregation::DiscoverySnapshot;
use crate::api::registry::Registry;
use crate::object::Value;

/// The cache of aggregated discovery documents, rebuilt when the registry or an APIService changes.
#[derive(Default)]
pub struct Discovery {
    pub(crate) cached: Mutex<Option<(Arc<Registry>, DiscoverySnapshot, Arc<AggregatedDocuments>)>>,
}

/// A cached discovery document and its ETag.
pub(crate) struct Document {
    pub(crate) value: Value,
    pub(crate) etag: String,
}

pub(crate) struct AggregatedDocuments {
    pub(crate) core: Document,
    pub(crate) named: Document,
}

/// The cache of OpenAPI documents.
#[derive(Default)]
pub struct OpenApi {
    /// The hash and the gzipped bytes of each document, by name.
    pub(crate) documents: Mutex<HashMap<String, (String, Bytes)>>,
    /// Allows one OpenAPI request at a time, because building a document takes tens of megabytes.
    pub(crate) build_lock: Arc<tokio::sync::Mutex<()>>,
}
