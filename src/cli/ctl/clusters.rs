//! Finds the Clusters of a federation, for `ctl cluster` and `ctl get --all-clusters`.

use serde::Deserialize;

use crate::cli::ctl::session::Session;
use crate::client::{ListOptions, Target};
use crate::model::view;
use crate::model::view::clusters::Cluster;
use crate::object::federation::{self, CLUSTERS};
use crate::object::status::Result;

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct ClusterList {
    items: Vec<Cluster>,
}

/// Returns the hub's Clusters, or none if nothing ever joined.
pub(super) async fn list_clusters(hub: &Session) -> Result<Vec<Cluster>> {
    let target = cluster_target("");
    let options = ListOptions::default();
    let pages = match hub.fetch_list_pages(&target, &options, "application/json", "").await {
        Err(status) if status.is_not_found() => Vec::new(),
        other => other?,
    };

    Ok(pages.iter().flat_map(|page| view::read::<ClusterList>(page).items).collect())
}

pub(super) fn cluster_target(name: &str) -> Target {
    Target::object(&federation::resource(CLUSTERS), "", name)
}
