//! How a service's image is built: the keys below `build`, and the secrets and services that they name.
//!
//! Only the deploying machine builds. So a secret that only builds use is not among the project's secrets,
//! and its file never reaches the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use anyhow::Result;
use serde::Deserialize;
use serde_json::Value;

use super::error::ValueError;
use super::model::{Data, Pairs, Project, Service, Ulimit};
use super::normalize::Scope;
use super::source::Node;

/// The start of an additional context that is the image of another service.
pub(crate) const SERVICE_CONTEXT: &str = "service:";
/// The longest chain of builds that use each other.
const DEPTH_MAX: usize = 32;

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct Build {
    /// An absolute path, or the URL of a repository.
    pub context: String,
    /// Relative to the context, or absolute. `Dockerfile` by default.
    pub dockerfile: Option<String>,
    pub dockerfile_inline: Option<String>,
    pub target: Option<String>,
    pub args: Pairs,
    pub labels: Pairs,
    pub network: Option<String>,
    pub no_cache: bool,
    /// The stages that are built without the cache.
    pub no_cache_filter: Vec<String>,
    pub pull: bool,
    /// By name: an absolute path, a URL or `service:NAME`.
    pub additional_contexts: Pairs,
    pub cache_from: Vec<String>,
    pub cache_to: Vec<String>,
    pub entitlements: Vec<String>,
    pub privileged: bool,
    /// Addresses by host name.
    pub extra_hosts: BTreeMap<String, Vec<String>>,
    pub platforms: Vec<String>,
    pub secrets: Vec<BuildSecret>,
    pub shm_size: Option<u64>,
    /// The path of a key or of an agent's socket, by ID. An empty path means the user's agent.
    pub ssh: Pairs,
    pub tags: Vec<String>,
    pub ulimits: BTreeMap<String, Ulimit>,
    /// What the builds of the project refer to. It is empty in the cluster.
    #[serde(skip)]
    pub inputs: Arc<BuildInputs>,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct BuildSecret {
    /// A key of [`BuildInputs::secrets`].
    pub source: String,
    /// The ID that the Dockerfile uses, if that is not `source`.
    pub target: Option<String>,
}

#[derive(Debug, Default)]
pub(crate) struct BuildInputs {
    pub secrets: BTreeMap<String, Data>,
    /// The services whose images other builds use, even if no profile enables them. Each has a `build`.
    pub bases: BTreeMap<String, Service>,
    /// The secrets as the Compose document has them.
    definitions: BTreeMap<String, Value>,
}

/// All builds of a project share one of these.
impl PartialEq for BuildInputs {
    fn eq(&self, other: &Self) -> bool {
        std::ptr::eq(self, other)
    }
}

impl Build {
    /// Returns the services whose images this build uses.
    pub(crate) fn bases(&self) -> impl Iterator<Item = &str> {
        self.additional_contexts.values().filter_map(|value| value.strip_prefix(SERVICE_CONTEXT))
    }
}

fn is_remote(context: &str) -> bool {
    context.contains("://") || ["git@", "github.com/"].iter().any(|s| context.starts_with(s))
}

/// Makes the paths of a `build` absolute.
pub(super) fn resolve_paths(node: &mut Node, scope: &Scope) -> Result<(), ValueError> {
    if let Some(context) = node.text_of("context").filter(|context| !is_remote(context)) {
        node.set("context", scope.resolve(&context)?);
    }

    for key in ["additional_contexts", "ssh"] {
        for (_, value) in node.entries_mut(key) {
            let path = value.text().unwrap_or_default();
            if !path.is_empty() && !is_remote(&path) && !path.starts_with(SERVICE_CONTEXT) {
                value.content = Node::new(scope.resolve(&path)?, &value.at).content;
            }
        }
    }
    Ok(())
}

impl BuildInputs {
    /// Collects the secrets and services that builds name, before the unused ones leave the project.
    pub(super) fn read(root: &Node) -> Result<Self> {
        let mut inputs = Self::default();
        let mut checked = BTreeSet::new();
        for (name, _) in root.entries("services") {
            inputs.add(root, &mut vec![name.clone()], &mut checked)?;
        }
        Ok(inputs)
    }

    /// Adds what the build of the last service in `chain` names. The others are waiting for its image.
    fn add(
        &mut self,
        root: &Node,
        chain: &mut Vec<String>,
        checked: &mut BTreeSet<String>,
    ) -> Result<()> {
        let service_of = |name: &str| root.get("services")?.get(name);
        let name = chain.last().cloned().unwrap_or_default();
        let build = service_of(&name).and_then(|service| service.get("build"));
        let Some(build) = build else { return Ok(()) };
        if !checked.insert(name.clone()) {
            return Ok(());
        }

        for secret in build.items("secrets") {
            let source = secret.text_of("source").unwrap_or_default();
            let Some(data) = root.get("secrets").and_then(|all| all.get(&source)) else {
                let message = format!("the top-level `secrets` has no {source}: define it there");
                return Err(secret.error(&format!("services.{name}.build.secrets"), &message));
            };
            self.definitions.insert(source.clone(), data.to_document());
            self.secrets.insert(source, serde_json::from_value(data.to_json())?);
        }

        for (key, context) in build.entries("additional_contexts") {
            let text = context.text().unwrap_or_default();
            let Some(base) = text.strip_prefix(SERVICE_CONTEXT) else { continue };
            let path = format!("services.{name}.build.additional_contexts.{key}");

            let Some(service) = service_of(base).filter(|other| other.get("build").is_some())
            else {
                return Err(context.error(&path, &format!("no service {base} has a `build`")));
            };
            if chain.iter().any(|waiting| waiting == base) {
                let message = format!("a cycle: {} -> {base}", chain.join(" -> "));
                return Err(context.error(&path, &message));
            }
            if chain.len() >= DEPTH_MAX {
                let message = format!("more than {DEPTH_MAX} builds use each other");
                return Err(context.error(&path, &message));
            }

            if !self.bases.contains_key(base) {
                self.bases.insert(base.to_owned(), serde_json::from_value(service.to_json())?);
            }
            chain.push(base.to_owned());
            self.add(root, chain, checked)?;
            chain.pop();
        }
        Ok(())
    }

    /// Hands the inputs to the builds of the project.
    pub(super) fn attach(self, project: &mut Project) {
        let inputs = Arc::new(self);
        for build in project.services.values_mut().filter_map(|service| service.build.as_mut()) {
            build.inputs = inputs.clone();
            for BuildSecret { source, .. } in &build.secrets {
                project.document["secrets"][source] = inputs.definitions[source].clone();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::compose::project::{from_text, public};

    #[test]
    fn the_secret_of_a_build_does_not_reach_the_cluster() {
        let project = from_text(
            "{services: {web: {build: {secrets: [npm]}}}, secrets: {npm: {file: ./npmrc}}}",
        )
        .unwrap();
        let build = project.services["web"].build.as_ref().unwrap();
        assert_eq!(build.inputs.secrets["npm"].file, Some("/project/npmrc".into()));
        assert!(project.secrets.is_empty());

        let (document, parts) = public::split(&project, &[]);
        assert!(public::join(&document, &parts).unwrap().secrets.is_empty());
    }

    #[test]
    fn a_base_needs_a_build_but_no_enabled_profile() {
        let with_base = |base: &str| {
            let web = "{build: {additional_contexts: {base: 'service:base'}}}";
            from_text(&format!("services: {{web: {web}, base: {base}}}"))
        };
        let project = with_base("{build: ., profiles: [tools]}").unwrap();
        assert!(project.services["web"].build.as_ref().unwrap().inputs.bases.contains_key("base"));

        for (base, reason) in [
            ("{image: x}", "no service base has a `build`"),
            ("{build: {additional_contexts: [web=service:web]}}", "a cycle: base -> web -> base"),
        ] {
            assert!(with_base(base).unwrap_err().to_string().contains(reason), "{base}");
        }
    }
}
