//! Reads the pods and volumes of a node, and makes a drain's plan from them.

use k8s_openapi::api::apps::v1::DaemonSet;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, Pod};

use super::plan::{Candidate, Plan};
use super::run::Run;
use crate::client::pages::Pages;
use crate::client::{Client, ListOptions, Target};
use crate::object::status::{Result, Status};
use crate::reconcile::Object;

const PAGE_SIZE: u64 = 500;
/// The most pods and volumes of one plan, which has to fit into the status.
const STEPS_MAX: usize = 2000;

/// Lists the objects of a namespace, or of all if it is empty.
pub(super) async fn list<T: Object>(
    client: &dyn Client,
    namespace: &str,
    options: ListOptions,
) -> Result<Vec<T>> {
    let target = Target::all(&T::gvr(), namespace);
    let mut pages = Pages::new(client, &target, ListOptions { limit: PAGE_SIZE, ..options });

    let mut objects = Vec::new();
    while let Some(page) = pages.next_page().await? {
        for item in &page.items {
            objects.push(T::from_json(item).map_err(Status::internal)?);
        }
    }
    Ok(objects)
}

impl Run<'_> {
    pub(super) async fn node_pods(&self, label_selector: &str) -> Result<Vec<Pod>> {
        let options = ListOptions {
            label_selector: label_selector.to_owned(),
            field_selector: format!("spec.nodeName={}", self.drain.spec.node),
            ..ListOptions::default()
        };
        list(&*self.author, "", options).await
    }

    /// Returns the pods that match the drain's selector.
    pub(super) async fn candidates(&self) -> Result<Vec<Candidate>> {
        let mut candidates = Vec::new();
        for pod in self.node_pods(&self.drain.spec.pod_selector).await? {
            let daemon_set = match pod.controller() {
                Some(owner)
                    if owner.kind == "DaemonSet" && owner.api_version.starts_with("apps/") =>
                {
                    let target = Target::object(&DaemonSet::gvr(), pod.namespace(), &owner.name);
                    Some(self.author.get(&target).await.map(drop))
                }
                _ => None,
            };
            candidates.push(Candidate { pod, daemon_set });
        }
        Ok(candidates)
    }

    pub(super) async fn make_plan(&self) -> Result<Plan> {
        let spec = &self.drain.spec;
        let mut plan = Plan::for_pods(spec, &self.candidates().await?);

        if plan.errors.is_empty() {
            // A plain drain needs no right to read volumes. Its plan names only the PVCs of its pods.
            let reader = if spec.move_volumes { &self.author } else { &self.context.client };
            let volumes = list::<PersistentVolume>(&**reader, "", ListOptions::default()).await?;
            let pods = self.node_pods("").await?;
            plan.add_volumes(spec, &volumes, &pods);

            let nodes = list::<Node>(&*self.context.client, "", ListOptions::default()).await?;
            plan.note_missing_nodes(spec, &nodes, &volumes, &pods);
        }

        if plan.pods.len() + plan.volumes.len() > STEPS_MAX {
            return Err(Status::too_large(format!(
                "a drain takes at most {STEPS_MAX} pods and volumes; delete the node's finished pods, \
                 or drain it in parts with --pod-selector"
            )));
        }
        Ok(plan)
    }
}
