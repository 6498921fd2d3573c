//! Custom resources whose CustomResourceDefinition is in the same files and not installed yet.

use std::time::Duration;

use crate::client::{Client, ListOptions, Target};
use crate::ctl::resource::discovery::Kind;
use crate::ctl::session::Session;
use crate::object::{Gvr, Value, meta};

/// How often, and at what interval, a new kind is requested before its objects are sent anyway.
const ATTEMPTS: usize = 100;
const INTERVAL: Duration = Duration::from_millis(100);

/// The kinds that an object declares, if it is a definition. They have no verbs.
pub(super) fn kinds(object: &Value) -> Vec<Kind> {
    if object["kind"] != "CustomResourceDefinition" {
        return Vec::new();
    }
    let spec = &object["spec"];
    let name = |field: &str| meta::text(spec, &["names", field]).to_owned();
    let kind = |version: &Value| Kind {
        gvr: Gvr::new(meta::text(spec, &["group"]), meta::text(version, &["name"]), name("plural")),
        kind: name("kind"),
        singular: name("singular"),
        short: Vec::new(),
        categories: Vec::new(),
        verbs: Vec::new(),
        namespaced: spec["scope"] == "Namespaced",
        subresources: Vec::new(),
    };
    let versions = spec["versions"].as_array().into_iter().flatten();
    versions.filter(|version| version["served"] == true).map(kind).collect()
}

/// Whether a kind came from [`kinds`] and not from discovery.
pub(super) fn is_new(kind: &Kind) -> bool {
    kind.verbs.is_empty()
}

/// Gives the server time to establish a new kind, if its definition was stored.
pub async fn wait_until_served(session: &Session, kind: &Kind) {
    if !is_new(kind) {
        return;
    }
    let definitions = Gvr::new("apiextensions.k8s.io", "v1", "customresourcedefinitions");
    let definition = Target::object(&definitions, "", &kind.gvr.group_resource());
    let (all, one) = (Target::all(&kind.gvr, ""), ListOptions { limit: 1, ..Default::default() });
    for _ in 0..ATTEMPTS {
        let is_missing = session.http.list(&all, &one).await.is_err_and(|it| it.is_not_found());
        if !is_missing || session.http.get(&definition).await.is_err() {
            return;
        }
        tokio::time::sleep(INTERVAL).await;
    }
}
