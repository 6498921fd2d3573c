//! Handles custom resources whose CustomResourceDefinition is in the same manifests and not installed
//! yet.

use std::time::Duration;

use serde::Deserialize;

use crate::cli::ctl::resource::discovery::Kind;
use crate::cli::ctl::session::Session;
use crate::client::{Client, ListOptions, Target};
use crate::model::view;
use crate::object::{Gvr, Value};

/// How many times, and at what interval, to check whether the server serves a new CRD's kind. After that,
/// the custom resources are sent anyway.
const ATTEMPTS: usize = 100;
const INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Definition {
    kind: String,
    spec: DefinitionSpec,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct DefinitionSpec {
    group: String,
    names: Names,
    scope: String,
    versions: Vec<Version>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Names {
    kind: String,
    plural: String,
    singular: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Version {
    name: String,
    served: bool,
}

/// If `object` is a CRD, returns discovery entries for the kinds that it defines, with no verbs.
pub fn kinds_defined_by_crd(object: &Value) -> Vec<Kind> {
    let Definition { kind, spec } = view::read(object);
    if kind != "CustomResourceDefinition" {
        return Vec::new();
    }

    let kind = |version: &Version| Kind {
        gvr: Gvr::new(&spec.group, &version.name, &spec.names.plural),
        kind: spec.names.kind.clone(),
        singular: spec.names.singular.clone(),
        short_names: Vec::new(),
        categories: Vec::new(),
        verbs: Vec::new(),
        namespaced: spec.scope == "Namespaced",
        subresources: Vec::new(),
    };
    spec.versions.iter().filter(|version| version.served).map(kind).collect()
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
    let all = Target::all(&kind.gvr, "");
    let item = ListOptions { limit: 1, ..Default::default() };

    for _ in 0..ATTEMPTS {
        let is_missing = session.http.list(&all, &item).await.is_err_and(|it| it.is_not_found());
        if !is_missing || session.http.get(&definition).await.is_err() {
            return;
        }
        tokio::time::sleep(INTERVAL).await;
    }
}
