//! Builds the images of a deployment, and gets them to the cluster or to their registries.
//!
//! A new service on the node that has built its image does not wait for the push. The spec then names the
//! build as pending, and the controller does not count the deployment as a success before it is stored.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result, ensure};
use futures::FutureExt;
use futures::future::join_all;

use super::build::{self, Built, Toolchain};
use super::build_batches::{Job, batches};
use super::objects::Stack;
use crate::cli::ctl::images::{Images, LocalImage};
use crate::cli::ctl::output;
use crate::compose::names::{image_name, label_value};
use crate::compose::project::model::Project;
use crate::model::shared_images::reference::canonical_name;
use crate::model::shared_images::{ImageId, SharedImage};
use crate::model::stack::SHARE_IMAGES;
use crate::model::stack::images::familiar_name;
use crate::model::stack::kind::{Stack as StackObject, StackSpec};

/// The most builds at a time, unless the host has fewer cores. They share its memory with running services.
const BUILDS_MAX: usize = 4;

/// What a deployment builds, and where the images go.
pub(super) struct Order<'a> {
    pub project: &'a Project,
    pub services: &'a BTreeSet<String>,
    /// Whether the images go to their registries.
    pub uses_registries: bool,
    /// Whether this machine is a node.
    pub is_on_node: bool,
    /// The Stack before the deployment.
    pub basis: Option<&'a StackObject>,
    /// Whether the deployment stops the project's containers of Docker Compose.
    pub imports: bool,
}

impl Order<'_> {
    /// Whether a service may start before its image is stored. One that replaces another version may not.
    fn may_start_early(&self, service: &str) -> bool {
        let known = self.basis.map(|basis| &basis.status.known_services);
        let is_new = known.is_none_or(|known| !known.contains(&label_value(service)));
        self.is_on_node && is_new && !self.imports
    }

    /// Whether the stack has this build already, so that the cluster keeps it without another push. The spec
    /// alone does not show that, because it also names the builds of a refused deployment.
    fn repeats(&self, service: &str, name: &str) -> bool {
        self.basis.is_some_and(|basis| {
            basis.spec.builds.get(service).is_some_and(|earlier| earlier == name)
                && basis.status.kept_images.contains(familiar_name(name))
        })
    }

    fn jobs(&self, stack: &str) -> Vec<Job<'_>> {
        let mut jobs = Vec::new();
        for (name, service) in &self.project.services {
            if let Some(build) = &service.build
                && self.services.contains(name)
            {
                let image = image_name(stack, name, service);
                let job = Job { name, service, build, image, twin: None };
                jobs.push(Job { twin: job.find_twin(&jobs), ..job });
            }
        }
        jobs
    }
}

/// A build that is pushed while the cluster deploys it.
struct Pending {
    service: String,
    id: ImageId,
    image: LocalImage,
}

/// The images that one deployment has built.
#[derive(Default)]
pub(super) struct BuiltImages {
    /// By service.
    names: BTreeMap<String, String>,
    are_local: bool,
    /// By name.
    pending: BTreeMap<String, Pending>,
    /// The builds of the same images that the local Docker had before.
    earlier: BTreeSet<String>,
}

impl BuiltImages {
    pub(super) async fn build(stack: &Stack<'_>, order: &Order<'_>) -> Result<Self> {
        let project = order.project;
        let jobs = order.jobs(stack.name);
        if jobs.is_empty() {
            return Ok(Self::default());
        }

        let images = images_of(stack);
        let (stored, platform, toolchain, earlier) = tokio::join!(
            stored_if_pushable(&images, order),
            images.node_platform(),
            Toolchain::find(),
            build::local_builds(),
        );
        let stored = stored?;

        let are_local = !order.uses_registries && stored.is_none();
        ensure!(
            !are_local || order.is_on_node,
            "this machine is not a node, so the cluster cannot run the images that it builds. {SHARE_IMAGES}"
        );
        for &Job { name, service, .. } in &jobs {
            let location = project.locate(&["services", name, "build"]);
            ensure!(
                !order.uses_registries || service.image.is_some(),
                "{location}: --push needs a name such as `image: registry.example/{name}`"
            );
        }

        let mut all = Self { are_local, earlier, ..Self::default() };
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        for batch in batches(jobs, cores.min(BUILDS_MAX)) {
            let is_alone = batch.len() == 1;
            let mut builds = Vec::new();
            for job in &batch {
                output::print(&format!("{}: building {}\n", job.name, job.image))?;
                builds.push(match job.twin.and_then(|twin| all.names.get(twin)) {
                    Some(same) => build::adopt(same.clone(), &job.image).left_future(),
                    None => toolchain.build(job, platform.as_deref(), is_alone).right_future(),
                });
            }

            for (Job { name, image, .. }, built) in batch.iter().zip(join_all(builds).await) {
                let built = built.with_context(|| project.locate(&["services", name, "build"]))?;
                all.names.insert((*name).to_owned(), built.name.clone());

                if order.uses_registries {
                    build::push(image).await?;
                    build::push(&built.name).await?;
                } else if let Some(stored) = &stored {
                    all.store(&images, stored, order, name, built).await?;
                }
            }
        }
        Ok(all)
    }

    /// Pushes a build to the cluster, or leaves that to [`Self::push_during`].
    async fn store(
        &mut self,
        images: &Images<'_>,
        stored: &[SharedImage],
        order: &Order<'_>,
        service: &str,
        built: Built,
    ) -> Result<()> {
        let Built { name, image } = built;
        let canonical = canonical_name(&name);
        let same = stored.iter().find(|other| other.name == canonical);

        if let Some(same) = same
            && order.repeats(service, &name)
            && images.has_data(same).await?
        {
            return output::print(&format!("{service}: the cluster already has {name}\n"));
        }

        if same.is_none()
            && order.may_start_early(service)
            && let Some(id) = image.id_in_cluster().await
        {
            self.pending.insert(name, Pending { service: service.to_owned(), id, image });
            return Ok(());
        }

        // The name of a build depends on its content, so an image of that name is this one.
        let pushed = images.push_image(&name, &image, same.map(|same| &same.id)).await?;
        output::print(&format!("{service}: {pushed}\n"))
    }

    /// Returns `spec` with these builds.
    pub(super) fn added_to(&self, spec: &StackSpec) -> StackSpec {
        let pending = self.pending.iter().map(|(name, own)| (name.clone(), own.id.to_string()));
        StackSpec {
            builds: self.names.clone(),
            builds_are_local: self.are_local,
            pending_builds: pending.collect(),
            ..spec.clone()
        }
    }

    /// Pushes the pending builds while `deployment` runs. They are needed even if that fails or times out,
    /// because its services may still recover.
    pub(super) async fn push_during<T>(
        &self,
        stack: &Stack<'_>,
        deployment: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let outcome = async { anyhow::Ok(deployment.await) };
        let (outcome, ()) = tokio::try_join!(outcome, self.push_pending(stack))?;
        outcome
    }

    async fn push_pending(&self, stack: &Stack<'_>) -> Result<()> {
        for (name, Pending { service, id, image }) in &self.pending {
            let pushed = images_of(stack).push_image(name, image, Some(id)).await;
            let pushed = pushed.with_context(|| {
                format!("cannot push {name}, without which the deployment fails; deploy again")
            })?;
            output::print(&format!("{service}: {pushed}\n"))?;
        }
        Ok(())
    }

    /// Removes the builds that no revision needs from the local Docker.
    pub(super) async fn remove_earlier(&self, stack: &Stack<'_>, submitted: &StackObject) {
        if self.earlier.is_empty() {
            return;
        }
        let Ok(Some(latest)) = stack.find().await else { return };

        // A build that was never pushed exists only here, and a stack in another namespace may need it.
        let was_own = |name: &str| !self.are_local || submitted.status.kept_images.contains(name);
        let is_needed = |name: &str| latest.status.kept_images.contains(name) || !was_own(name);
        build::remove_builds(&self.earlier, self.names.values(), is_needed).await;
    }
}

fn images_of<'a>(stack: &Stack<'a>) -> Images<'a> {
    Images { session: stack.session, namespace: stack.namespace }
}

/// Returns the pushed images, or `None` if the builds do not go to the cluster. They do if it takes images,
/// and the user has been given access to them.
async fn stored_if_pushable(
    images: &Images<'_>,
    order: &Order<'_>,
) -> Result<Option<Vec<SharedImage>>> {
    if order.uses_registries {
        return Ok(None);
    }

    match images.list().await {
        Ok(stored) => Ok(Some(stored)),
        Err(status) if matches!(status.code, 403 | 404) => Ok(None),
        Err(status) => Err(status.into()),
    }
}
