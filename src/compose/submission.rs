//! Turns a loaded project into what a client submits, and a submission into the record of a revision.
//!
//! `ctl` converts its own submission as the controller will, so that it finds errors before it builds.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use serde::{Deserialize, Serialize};

use super::convert::{Cluster, Inputs, Workload, convert};
use super::mounted::Files;
use super::project::model::Project;
use super::project::public::{self, PrivateParts};
use super::project::stored::{Source, Variables};
use super::record::{Pull, Record, ServiceRecord, Untouched};
use super::routes::proxy::{LocalFile, ProxyRoutes};
use super::routes::{CheckedSites, Routes};
use super::staging::{Separated, separate};
use crate::model::stack::kind::StackSpec;
use crate::model::stack::staging::CopyStatus;
use crate::object::Value;
use crate::stdx::encoding::text::closest_name;

pub(crate) const DEFAULT_VOLUME_SIZE: &str = "1Gi";
const DEFAULT_START_TIMEOUT: Duration = Duration::from_secs(120);
/// The status of a Stack has an entry for each service, and must fit into one object.
const SERVICES_MAX: usize = 1000;

/// The files that were read at each path that a reverse proxy mounts.
pub(crate) type ProxyFiles = BTreeMap<PathBuf, Vec<LocalFile>>;

/// The part of a submission that is stored in Secrets.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct PrivateData {
    values: PrivateParts,
    /// The routes that replace a reverse proxy. The client finds them, so no master parses a proxy's files.
    pub proxy: Option<ProxyRoutes>,
    pub checked_sites: CheckedSites,
    pub files: Files,
    /// With this and `proxy_files`, `stack env` loads the project again.
    pub source: Source,
    pub proxy_files: ProxyFiles,
    /// What loading a commit has warned of. No client has seen that, so the deployment reports it.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

impl PrivateData {
    /// Whether the user has accepted routes although their proxy's configuration could not be read.
    pub(crate) fn are_routes_public(&self) -> bool {
        self.checked_sites.are_public
            || self.proxy.as_ref().is_some_and(|proxy| !proxy.unread.is_empty())
    }
}

/// Puts a project and its routes into a spec, and returns the private data that goes with the spec.
pub(crate) fn submit(project: &Project, routes: Routes, spec: &mut StackSpec) -> PrivateData {
    let left_out = routes.proxy.as_ref().map_or(&[][..], |proxy| &proxy.left_out);
    let (document, values) = public::split(project, left_out);

    spec.project = Some(document);
    spec.sites = routes.flags.iter().map(ToString::to_string).collect();
    PrivateData {
        values,
        proxy: routes.proxy,
        checked_sites: routes.checked,
        ..PrivateData::default()
    }
}

pub(crate) fn start_timeout(spec: &StackSpec) -> Duration {
    spec.start_timeout_seconds.map_or(DEFAULT_START_TIMEOUT, Duration::from_secs)
}

fn unknown_service(project: &Project, name: &str) -> anyhow::Error {
    match closest_name(name, project.services.keys().map(String::as_str)) {
        Some(other) => anyhow!("the project has no service {name:?}: did you mean {other}?"),
        None => anyhow!("the project has no service {name:?}"),
    }
}

fn scale(project: &mut Project, name: &str, replicas: u32) -> Result<()> {
    let Some(service) = project.services.get_mut(name) else {
        return Err(unknown_service(project, name).context("--scale"));
    };
    ensure!(
        service.deploy.mode.as_deref() != Some("global"),
        "--scale: {name} runs once on every node; remove its `deploy.mode: global` first"
    );
    service.deploy.replicas = Some(replicas);
    Ok(())
}

/// A submission that is ready to be converted, once the caller has added what it knows of the cluster.
pub(crate) struct Draft {
    pub project: Project,
    pub inputs: Inputs,
    /// The names of the volumes in the project's files, even of those that no enabled service mounts.
    pub declared_volumes: BTreeSet<String>,
    /// The names of the services in the project's files, whatever their profiles.
    pub declared_services: BTreeSet<String>,
    spec: StackSpec,
    variables: Variables,
    separated: Option<Separated>,
}

impl Draft {
    /// Checks a submission like any Compose file. `deployed` has the Services that the stack has now.
    pub(crate) fn new(
        names: [&str; 2],
        spec: &StackSpec,
        data: PrivateData,
        deployed: &[Value],
    ) -> Result<Self> {
        Self::separated(names, spec, data, deployed, None)
    }

    /// Like [`Self::new`]. If the stack is a `copy`, the project is separated from the original.
    pub(crate) fn separated(
        [stack, namespace]: [&str; 2],
        spec: &StackSpec,
        data: PrivateData,
        deployed: &[Value],
        copy: Option<&CopyStatus>,
    ) -> Result<Self> {
        let document = spec.project.as_ref().context("the spec needs a project or a rollback")?;
        let count = document["services"].as_object().map_or(0, |services| services.len());
        ensure!(
            count <= SERVICES_MAX,
            "a stack has at most {SERVICES_MAX} services, and this one has {count}; split it"
        );

        let mut project = public::join(document, &data.values)?;
        for service in spec.builds.keys() {
            let exists = project.services.contains_key(service);
            ensure!(exists, "spec.builds: the project has no service {service:?}");
        }

        for (name, &replicas) in &spec.scale {
            scale(&mut project, name, replicas)?;
        }

        let original = copy.map(|copy| &copy.original);
        let PrivateData { proxy, checked_sites: checked, files, source, .. } = data;
        original.iter().flat_map(|own| &own.without).for_each(|name| project.remove_service(name));
        let routes = match original {
            Some(own) => Routes::of_copy(&mut project, &spec.sites, proxy, checked, own, deployed)?,
            None => Routes::submitted(&mut project, &spec.sites, proxy, checked, deployed)?,
        };
        let separated = copy.map(|copy| separate(&mut project, &files, &source.directory(), copy));

        let inputs = Inputs {
            stack: stack.to_owned(),
            namespace: namespace.to_owned(),
            local_node: spec.local_node.clone(),
            images: spec.builds.clone(),
            is_pushed: !spec.builds_are_local,
            files,
            copies_files: spec.copies_files || copy.is_some(),
            is_copy: copy.is_some(),
            storage_class: spec.storage_class.clone(),
            volume_size: spec.volume_size.as_deref().unwrap_or(DEFAULT_VOLUME_SIZE).to_owned(),
            start_timeout: start_timeout(spec),
            cluster: Cluster { preferred_node: spec.local_node.clone(), ..Cluster::default() },
            routes,
            ..Inputs::default()
        };
        let Source { variables, declared_volumes, declared_services, .. } = source;
        Ok(Self {
            project,
            inputs,
            declared_volumes,
            declared_services,
            spec: spec.clone(),
            variables,
            separated: separated.transpose()?,
        })
    }

    /// Returns the services that the spec names with their dependencies, or all if it names none.
    pub(crate) fn chosen_services(&self) -> Result<BTreeSet<String>> {
        let services = &self.project.services;
        if self.spec.services.is_empty() {
            return Ok(services.keys().cloned().collect());
        }

        let mut chosen = BTreeSet::new();
        let mut pending = Vec::from_iter(&self.spec.services);
        while let Some(name) = pending.pop() {
            let service = services.get(name).ok_or_else(|| unknown_service(&self.project, name))?;
            if chosen.insert(name.clone()) && !self.spec.no_deps {
                pending.extend(
                    service.depends_on.keys().filter(|other| services.contains_key(*other)),
                );
            }
        }
        Ok(chosen)
    }

    /// Gives the services that are not `chosen` their earlier builds and scale, so that they convert as
    /// before. A chosen service may also use such a build.
    pub(crate) fn inherit(&mut self, earlier: &StackSpec, chosen: &BTreeSet<String>) {
        if self.spec.builds.is_empty() {
            self.spec.builds_are_local = earlier.builds_are_local;
        }

        for (name, service) in &mut self.project.services {
            if chosen.contains(name) {
                continue;
            }
            if let Some(build) = earlier.builds.get(name).filter(|_build| service.build.is_some()) {
                self.spec.builds.insert(name.clone(), build.clone());
                if let Some(id) = earlier.pending_builds.get(build) {
                    self.spec.pending_builds.insert(build.clone(), id.clone());
                }
            }
            if let Some(&replicas) = earlier.scale.get(name) {
                self.spec.scale.insert(name.clone(), replicas);
                service.deploy.replicas = Some(replicas);
            }
        }
        self.inputs.images.clone_from(&self.spec.builds);
        self.inputs.is_pushed = !self.spec.builds_are_local;
    }

    /// Has the pods get copies of the project's read-only files, even on the node that has those.
    pub(crate) fn copy_files(&mut self) {
        self.spec.copies_files = true;
        self.inputs.copies_files = true;
    }

    /// Returns the record, which has no images yet, and the warnings of the conversion.
    pub(crate) fn render(&self) -> Result<(Record, Vec<String>)> {
        let mut manifests = convert(&self.project, &self.inputs)?;
        manifests.warnings.extend(self.separated.iter().flat_map(|own| own.warnings.clone()));
        let routes = &self.inputs.routes;

        let mut services = BTreeMap::new();
        for workload in manifests.workloads {
            services.insert(workload.service.clone(), self.describe(workload));
        }

        let record = Record {
            spec: Some(StackSpec { unattended: false, ..self.spec.clone() }),
            variables: self.variables.clone(),
            copy: self.separated.as_ref().map(|own| own.original.clone()),
            objects: manifests.objects,
            services,
            external: manifests.external,
            replaced: routes.proxy.iter().flat_map(|proxy| proxy.left_out.clone()).collect(),
            sites: manifests.sites,
            unrouted: routes.services_without_port(),
            images: BTreeMap::new(),
            untouched: Untouched::default(),
        };
        Ok((record, manifests.warnings))
    }

    fn describe(&self, workload: Workload) -> ServiceRecord {
        let service = &self.project.services[&workload.service];
        let update = service.deploy.update_config.as_ref();
        let check = service.healthcheck.clone().unwrap_or_default();

        ServiceRecord {
            manifest: workload.object.clone(),
            workload,
            depends_on: service.depends_on.clone(),
            has_order: update.is_some_and(|update| update.order.is_some()),
            rolls_back_data: service.extension.rollback_data,
            health_seconds: check.start_seconds(),
            pull: Pull::of(service, self.spec.pull.as_deref()),
            ..ServiceRecord::default()
        }
    }
}
