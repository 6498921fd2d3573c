//! Removes the pushed images of a stack's earlier builds.

use std::collections::BTreeSet;

use anyhow::Result;
use serde::Deserialize;

use super::{Images, familiar_name};
use crate::cli::ctl::stack::objects;
use crate::object::meta;

const BUILD_TAG: &str = ":build-";

/// The kinds that run pods now or later. ReplicaSets and ControllerRevisions are needed for rollbacks.
const USERS: &[&str] = &[
    "pods",
    "deployments.apps",
    "replicasets.apps",
    "daemonsets.apps",
    "statefulsets.apps",
    "controllerrevisions.apps",
    "jobs.batch",
    "cronjobs.batch",
];
/// Where those kinds have the spec of their pods.
const POD_SPECS: &[&[&str]] = &[
    &["spec"],
    &["spec", "template", "spec"],
    &["data", "spec", "template", "spec"],
    &["spec", "jobTemplate", "spec", "template", "spec"],
];

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct PodSpec {
    containers: Vec<Container>,
    init_containers: Vec<Container>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Container {
    image: String,
}

/// Returns the repository of a name that a stack has given to a build.
fn repository_of_build(name: &str) -> Option<&str> {
    familiar_name(name).rsplit_once(BUILD_TAG).map(|(repository, _)| repository)
}

impl Images<'_> {
    /// Removes the other builds of the `current` images, unless an object of the namespace names them.
    pub(in crate::cli::ctl) async fn remove_earlier_builds(&self, current: &[&str]) -> Result<()> {
        let repositories: Vec<_> =
            current.iter().filter_map(|it| repository_of_build(it)).collect();

        let mut earlier = self.list().await?;
        earlier.retain(|image| {
            image.namespace == self.namespace
                && repository_of_build(&image.name).is_some_and(|it| repositories.contains(&it))
                && !current.iter().any(|name| familiar_name(name) == familiar_name(&image.name))
        });
        if earlier.is_empty() {
            return Ok(());
        }

        let used = self.names_in_use().await?;
        for image in earlier.iter().filter(|image| !used.contains(familiar_name(&image.name))) {
            self.remove(&image.name).await?;
        }
        Ok(())
    }

    async fn names_in_use(&self) -> Result<BTreeSet<String>> {
        let mut names = BTreeSet::new();
        for object in objects::list(self.session, USERS, self.namespace, "").await? {
            for spec in POD_SPECS.iter().filter_map(|path| meta::at(&object, path)) {
                let PodSpec { containers, init_containers } = PodSpec::deserialize(spec)?;
                let all = containers.iter().chain(&init_containers);
                names.extend(all.map(|container| familiar_name(&container.image).to_owned()));
            }
        }
        Ok(names)
    }
}
