//! The platforms of the cluster's nodes, in Docker's notation, such as `linux/arm64`.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::Node;

use crate::client::{Client, ListOptions, Target};
use crate::object::status::{Result, Status};
use crate::object::well_known::label::ARCH;
use crate::object::{Value, meta};
use crate::reconcile::Object;

/// The most platforms to look for. Go knows fewer architectures, so the limit only bounds the requests if the
/// label has been misused.
const PLATFORMS_MAX: usize = 16;

/// Returns the platforms that the Nodes have.
///
/// Each request asks for one Node of an architecture that is not known yet, so that a large cluster takes no
/// more memory than a small one.
pub(crate) async fn of_nodes(client: &dyn Client) -> Result<BTreeSet<String>> {
    let target = Target::object(&Node::gvr(), "", "");
    let mut options =
        ListOptions { label_selector: ARCH.to_owned(), limit: 1, ..ListOptions::default() };
    let mut platforms = BTreeSet::new();

    for _ in 0..PLATFORMS_MAX {
        let page = client.list(&target, &options).await?;
        let Some(node) = page.items.first() else { break };

        let node: Value = serde_json::from_slice(node).map_err(Status::internal)?;
        let architecture = meta::text(&node, &["metadata", "labels", ARCH]);
        platforms.insert(format!("linux/{architecture}"));
        options.label_selector.push_str(&format!(",{ARCH}!={architecture}"));
    }
    Ok(platforms)
}
