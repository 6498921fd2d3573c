//! Collects what the conversion of one service needs to know about the other services.
//!
//! The index is built once, because a search for each service would take quadratic time.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::path::Path;

use super::paths::Paths;
use super::settings::Ranking;
use super::{Inputs, namespaces};
use crate::compose::names::image_name;
use crate::compose::project::model::{Project, Service};
use crate::object::container_settings::SharedNamespace;

#[derive(Default)]
pub(super) struct Index<'a> {
    /// The conditions in the `depends_on` of other services, by the service that they wait for.
    conditions: HashMap<&'a str, HashSet<&'a str>>,
    /// The aliases in the `links` of other services, by the service that they name.
    pub link_aliases: HashMap<&'a str, Vec<&'a str>>,
    /// The known ports of the routes, by service. Each service that has a route has an entry.
    pub routed_ports: HashMap<&'a str, Vec<u16>>,
    /// The services that mount each source, such as a volume.
    mounted_by: HashMap<&'a str, HashSet<&'a str>>,
    /// The sources of the bind mounts to which a service can write.
    pub written_paths: Paths<()>,
    /// The images that were built, by their name in the file without `:latest`.
    built_images: HashMap<String, &'a String>,
    /// The namespaces of each service that other services join.
    pub shared_namespaces: HashMap<&'a str, BTreeSet<SharedNamespace>>,
    pub ranking: Ranking,
}

impl<'a> Index<'a> {
    pub(super) fn new(project: &'a Project, inputs: &'a Inputs) -> Self {
        let mut index = Self { ranking: Ranking::new(&project.services), ..Self::default() };
        for (name, service) in &project.services {
            index.add_service(name, service);
            for (kind, owner) in namespaces::joined(project, service) {
                index.shared_namespaces.entry(owner).or_default().insert(kind);
            }

            if let Some(built) = inputs.images.get(name) {
                let image = image_name(&inputs.stack, name, service);
                let tags = service.build.iter().flat_map(|build| &build.tags);
                for name in tags.chain([&image]) {
                    index.built_images.entry(without_latest(name).to_owned()).or_insert(built);
                }
            }
        }

        for backend in inputs.routes.backends() {
            index.routed_ports.entry(&backend.service).or_default().extend(backend.port);
        }
        index
    }

    fn add_service(&mut self, name: &'a str, service: &'a Service) {
        for (other, dependency) in &service.depends_on {
            self.conditions.entry(other).or_default().insert(&dependency.condition);
        }

        for (other, alias) in service.links.iter().filter_map(|link| link.split_once(':')) {
            self.link_aliases.entry(other).or_default().push(alias);
        }

        for mount in &service.volumes {
            let Some(source) = &mount.source else { continue };
            self.mounted_by.entry(source).or_default().insert(name);
            if mount.kind == "bind" && !mount.read_only {
                self.written_paths.insert(Path::new(source), ());
            }
        }
    }

    /// Whether another service depends on this one with this condition.
    pub(super) fn is_awaited(&self, service: &str, condition: &str) -> bool {
        self.conditions.get(service).is_some_and(|conditions| conditions.contains(condition))
    }

    /// Whether several services mount a volume.
    pub(super) fn is_shared(&self, volume: &str) -> bool {
        self.mounted_by.get(volume).is_some_and(|services| services.len() > 1)
    }

    /// Returns the build of the service that has this image. For example, a worker may name the image that
    /// its server builds.
    pub(super) fn build_of(&self, image: &str) -> Option<&'a String> {
        self.built_images.get(without_latest(image)).copied()
    }
}

fn without_latest(image: &str) -> &str {
    image.trim_end_matches(":latest")
}
