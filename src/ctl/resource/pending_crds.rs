//! Handles custom resources whose CustomResourceDefinition is in the same manifests and not installed
//! yet.

use std::time::Duration;

use crate::client::{Client, ListOptions, Target};
use crate::ctl::resource::discovery::Kind;
use crate::ctl::session::Session;
use crate::object::{Gvr, Value, meta};

/// How many times, and at what interval, to check whether the server serves a new CRD's kind. After that,
/// the custom resources are sent anyway.
const ATTEMPTS: usize = 100;
const INTERVAL: Duration = Duration::from_millis(100);

/// If `object` is a CRD, returns discovery entries for the kinds that it defines, with no verbs.
pub fn kinds_defined_by_crd(object: &Value) -> Vec<Kind> {
    if object["kind"] != "CustomResourceDefinition" {
        return Vec::new();
    }
    let spec = &object["spec"];
    let name = |field: &str| meta::text(spec, &["names", field]).to_owned();
    let kind = |version: &Value| Kind {
        gvr: Gvr::new(meta::text(spec, &["group"]), meta::text(version, &["name"]), name("plural")),
        kind: name("kind"),
        singular: name("singular"),
        short_names: Vec::new(),
        categories: Vec::new(),
        verbs: Vec::new(),
        namespaced: spec["scope"] == "Namespaced",
        subresources: Vec::new(),
    };
    let versions = spec["versions"].as_array().into_iter().flatten();
    versions.filter(|version| version["served"] == true).map(kind).collect()
}

/// Returns whether `kind` comes from a CRD in the manifests (see [`kinds_defined_by_crd`]) instead of API
/// discovery.
pub(super) fn is_pending(kind: &Kind) -> bool {
    kind.verbs.is_empty()
}

/// Waits until the API server serves a kind defined in the manifests, provided that its CRD exists.
pub async fn wait_until_served(session: &Session, kind: &Kind) {
    if !is_pending(kind) {
        return;
    }
    let definitions = Gvr::new("apiextensions.k8s.io", "v1", "customresourcedefinitions");
    let definition = Target::object(&definitions, "", &kind.gvr.group_resource());
    let (all, item) = (Target::all(&kind.gvr, ""), ListOptions { limit: 1, ..Default::default() });
    for _ in 0..ATTEMPTS {
        let is_missing = session.http.list(&all, &item).await.is_err_and(|it| it.is_not_found());
        if !is_missing || session.http.get(&definition).await.is_err() {
            return;
        }
        tokio::time::sleep(INTERVAL).await;
    }
}
