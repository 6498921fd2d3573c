//! What a master knows about its APIServices and their extension API servers.

use std::collections::BTreeMap;
use std::sync::Arc;

use arc_swap::ArcSwap;
use serde::Deserialize;

use crate::api::backend::ClientConfig;
use crate::api::compiled::CompileCache;
use crate::object::GroupVersion;

/// The aggregation state of one master.
#[derive(Default)]
pub(crate) struct Aggregator {
    pub(crate) services: CompileCache<ApiService>,
    pub(crate) discovered: ArcSwap<BTreeMap<GroupVersion, Arc<FetchedDiscovery>>>,
}

/// The fields of an APIService that this server reads.
pub(crate) struct ApiService {
    pub(crate) version: GroupVersion,
    pub(crate) uid: String,
    /// The extension API server, or `None` if this server serves the API itself.
    pub(crate) backend: Option<ClientConfig>,
    pub(crate) group_priority: i64,
    pub(crate) version_priority: i64,
    /// Whether the Available condition is True.
    pub(crate) available: bool,
    /// The `reason` of the Available condition.
    pub(crate) reason: String,
    /// Whether the APIService was registered for a CustomResourceDefinition.
    pub(crate) automanaged: bool,
}

/// The discovery data last fetched from an extension API server.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct FetchedDiscovery {
    pub(crate) resources: Vec<Resource>,
    /// The URL query (`?hash=…` or "") of the server's OpenAPI v3 document, if it has one.
    pub(crate) openapi_query: Option<String>,
    /// Whether the latest availability check succeeded.
    pub(crate) current: bool,
}

/// An entry of an APIResourceList.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Resource {
    pub(crate) name: String,
    pub(crate) singular_name: String,
    pub(crate) namespaced: bool,
    pub(crate) group: String,
    pub(crate) version: String,
    pub(crate) kind: String,
    pub(crate) verbs: Option<Vec<String>>,
    pub(crate) short_names: Option<Vec<String>>,
    pub(crate) categories: Option<Vec<String>>,
}

impl Resource {
    /// Returns whether the resource supports `verb`.
    pub(crate) fn supports(&self, verb: &str) -> bool {
        self.verbs.iter().flatten().any(|one| one == verb)
    }
}

/// A snapshot of the APIServices and their discovered resources.
#[derive(Clone, Default)]
pub(crate) struct DiscoverySnapshot {
    pub(crate) services: Arc<[Arc<ApiService>]>,
    pub(crate) discovered: Arc<BTreeMap<GroupVersion, Arc<FetchedDiscovery>>>,
    /// The groups that this process computes, with their versions. They change only with `services`.
    pub(crate) computed: Vec<(&'static str, &'static [&'static str])>,
}
