//! The image that a service wants: which nodes to ask about it, and with which pull secrets.

use k8s_openapi::api::core::v1::{Node, Pod, Secret};

use super::error::{Error, Result};
use super::nodes;
use super::scope::Scope;
use crate::model::predicates::node_affinity_matches;
use crate::model::stack::images::Pin;
use crate::model::stack::node_calls::{ImageAction, ImageQuestion};
use crate::model::stack::pods;
use crate::reconcile::Object;

/// The most nodes that are asked about one image or pod.
pub(super) const NODES_MAX: usize = 10;

/// A name, and the first service that uses it.
pub(super) struct Wanted<'a> {
    pub service: &'a str,
    pub pod: &'a Pod,
    /// The service's pods that run now.
    pub running: Vec<&'a Pod>,
    pub name: &'a str,
}

impl Wanted<'_> {
    /// Returns the nodes to ask: those that run the service, then those that could.
    pub(super) fn nodes(&self, all: &[Node]) -> Vec<String> {
        let mut ready = Vec::from_iter(all.iter().filter(|node| nodes::is_ready(node)));
        if ready.iter().any(|node| node_affinity_matches(self.pod, node)) {
            ready.retain(|node| node_affinity_matches(self.pod, node));
        }

        ready.sort_by_cached_key(|node| {
            let runs_it = self.running.iter().any(|pod| pods::node(pod) == node.name());
            (!runs_it, nodes::refusal(node, self.pod).is_some(), node.name())
        });
        ready.into_iter().take(NODES_MAX).map(|node| node.name().to_owned()).collect()
    }

    pub(super) async fn question(
        &self,
        scope: &Scope,
        action: ImageAction,
    ) -> Result<ImageQuestion> {
        let mut pull_secrets = Vec::new();
        for reference in
            self.pod.spec.iter().flat_map(|spec| spec.image_pull_secrets.iter().flatten())
        {
            pull_secrets.extend(scope.get::<Secret>(&scope.namespace, &reference.name).await?);
        }

        Ok(ImageQuestion {
            namespace: scope.namespace.clone(),
            name: self.name.to_owned(),
            action,
            pull_secrets,
            pod: self.running.first().map(|pod| pod.name().to_owned()),
        })
    }

    pub(super) fn lacks_image(&self, reason: &str) -> Error {
        Error::Refused(format!("{}: cannot get the image {}: {reason}", self.service, self.name))
    }

    /// Returns the action that gets an image as the service's pod would.
    pub(super) fn get(&self, pin: Option<&Pin>) -> ImageAction {
        let container = self.pod.spec.as_ref().and_then(|spec| spec.containers.first());
        let policy =
            container.and_then(|container| container.image_pull_policy.clone()).unwrap_or_default();
        ImageAction::Get { pin: pin.cloned(), policy }
    }
}
