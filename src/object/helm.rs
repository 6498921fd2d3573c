//! The author of a HelmChart or HelmChartConfig. Admission records it, and helm acts as that user.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

pub(crate) const GROUP: &str = "helm.cattle.io";
pub(crate) const CHARTS: &str = "helmcharts";
pub(crate) const CONFIGS: &str = "helmchartconfigs";

/// Holds an [`Author`] as JSON. Only admission writes it.
pub(crate) const AUTHOR: &str = "clusterd.io/helm-author";
/// The value of [`AUTHOR`] with which a user asks to become the author.
pub(crate) const CLAIM: &str = "me";

const FORMAT_VERSION: u32 = 1;

/// The user who last changed a spec, as they were authenticated then.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) struct Author {
    version: u32,
    pub(crate) name: String,
    pub(crate) groups: Vec<String>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) extra: BTreeMap<String, Vec<String>>,
}

impl Author {
    pub(crate) fn new(
        name: String,
        groups: Vec<String>,
        extra: BTreeMap<String, Vec<String>>,
    ) -> Self {
        Self { version: FORMAT_VERSION, name, groups, extra }
    }

    /// Returns `None` for a later format, and for an empty name, with which helm would impersonate nobody.
    pub(crate) fn decode(text: &str) -> Option<Self> {
        let author: Self = serde_json::from_str(text).ok()?;
        (author.version == FORMAT_VERSION && !author.name.is_empty()).then_some(author)
    }

    pub(crate) fn encode(&self) -> String {
        // Strings and lists of them always serialize.
        serde_json::to_string(self).unwrap_or_default()
    }
}
