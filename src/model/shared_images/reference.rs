//! Splits image references into their parts.

use std::fmt;

/// The default registry, for image references without a registry host.
const DOCKER_HUB: &str = "docker.io";

/// An image reference with Docker's defaults applied: `nginx:1` is `docker.io/library/nginx:1`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Reference {
    /// The registry's host, with its port if it has one.
    pub registry: String,
    /// The repository's path in the registry.
    pub path: String,
    /// `@DIGEST`, or `:TAG` if there is no digest.
    pub version: String,
}

impl Reference {
    pub(crate) fn parse(name: &str) -> Self {
        let (registry, rest) = match name.split_once('/') {
            Some((first, rest)) if is_registry_host(first) => (normalize_registry(first), rest),
            _ => (DOCKER_HUB, name),
        };
        let (path, tag) = rest.split_at(rest.find([':', '@']).unwrap_or(rest.len()));
        let version = tag.find('@').map_or(tag, |at| &tag[at..]);
        let library = if registry == DOCKER_HUB && !path.contains('/') { "library/" } else { "" };
        Self {
            registry: registry.to_owned(),
            path: format!("{library}{path}"),
            version: if version.is_empty() { ":latest" } else { version }.to_owned(),
        }
    }

    pub(crate) fn repository(&self) -> String {
        format!("{}/{}", self.registry, self.path)
    }

    pub(crate) fn has_digest(&self) -> bool {
        self.version.starts_with('@')
    }
}

impl fmt::Display for Reference {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}/{}{}", self.registry, self.path, self.version)
    }
}

/// Returns the fully qualified form of an image name, for comparisons.
pub(crate) fn canonical_name(name: &str) -> String {
    Reference::parse(name).to_string()
}

/// Maps the other host names of Docker Hub to [`DOCKER_HUB`].
pub(crate) fn normalize_registry(host: &str) -> &str {
    match host {
        "index.docker.io" | "registry-1.docker.io" => DOCKER_HUB,
        other => other,
    }
}

pub(crate) fn is_registry_host(first: &str) -> bool {
    first.contains(['.', ':']) || first == "localhost"
}
