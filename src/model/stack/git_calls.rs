//! What the controller asks a node about a Git repository.
//!
//! A node keeps nothing between two calls, so any node can answer any of them. The calls hold credentials,
//! so they have no `Debug`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::{Deserialize, Serialize};

use super::kind::StackSpec;
pub(crate) use crate::model::shared_images::Built;
use crate::object::Value;

/// The node service that takes a [`Call`], and returns a [`Reply`].
pub(crate) const NODE_SERVICE: &str = "git";

/// A node's reply, as JSON. Each call says what its `T` is.
pub(crate) type Reply<T> = Result<T, Failure>;

#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Call {
    /// Finds the newest commit of a branch, or of the default branch. It writes nothing. Returns [`Head`].
    Head { remote: Remote, branch: Option<String> },
    /// Loads the project of a commit. Returns [`Loaded`].
    Load(Box<Load>),
    /// Builds the image of one service. Returns [`Built`]. The build ends if the caller gives up.
    Build(Box<Build>),
}

impl Call {
    /// Returns how long the caller should wait. A node takes one build at a time, so that includes a queue.
    pub(crate) fn timeout(&self) -> Duration {
        Duration::from_secs(match self {
            Self::Head { .. } => 90,
            Self::Load(_) => 15 * 60,
            Self::Build(_) => 3 * 3600,
        })
    }
}

/// A repository, and the access to it.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Remote {
    /// See [`super::git_address::Address`].
    pub url: String,
    /// For HTTP and HTTPS: `TOKEN`, or `USER:TOKEN`.
    pub token: Option<String>,
    /// For SSH: a private key without a passphrase.
    pub ssh_key: Option<String>,
    /// The [`Head::host_key`] of the first contact. Without one, any key is accepted.
    pub host_key: Option<String>,
    /// The metadata of the stack's Namespace, which says whether it is confined, and what it may reach.
    pub namespace: ObjectMeta,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Head {
    pub branch: String,
    pub commit: String,
    /// The key of an SSH server, as in `ssh-ed25519 AAAA…`. The caller stores it for all later calls.
    pub host_key: Option<String>,
}

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Load {
    pub remote: Remote,
    /// A whole commit ID.
    pub commit: String,
    /// The project's directory, from the top of the repository. It may be empty.
    pub path: String,
    /// The Compose files, from `path`. Without any, they are found as by Docker Compose.
    pub files: Vec<String>,
    pub profiles: Vec<String>,
    /// The values of `--proxy-routes` and `--public-routes`.
    pub proxy_routes: bool,
    pub public_routes: bool,
    pub stack: String,
    /// The UID of the Stack, which keeps its build caches apart from those of other stacks.
    pub stack_uid: String,
    /// The settings that the repository does not decide, such as `storage_class`. Its `sites` are all values
    /// of `--host` that are in force.
    pub spec: StackSpec,
    /// The `Source::variables` of the latest revision, or null.
    pub variables: Value,
    /// Whether `variables` come from a user's own files, so that the repository must not replace one.
    pub has_local_variables: bool,
    /// The variables that users have set or removed. They take precedence over the repository's files.
    pub edits: BTreeMap<String, Option<String>>,
}

#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Loaded {
    /// It has no `builds` yet.
    pub spec: StackSpec,
    /// The `PrivateData` that goes with the spec.
    pub data: Value,
    /// The first line of the commit's message.
    pub subject: String,
    /// The variables that the project uses without a default, and that have no value.
    pub missing_variables: BTreeSet<String>,
    /// A digest of the repository's files that the project has read or mounts. It depends on no variable's
    /// value. A commit changes the project if this or the name of a built image changes.
    pub digest: String,
    /// For each service with a `build`, a digest of its context, Dockerfile and settings. The service needs a
    /// new build if this has changed. It depends on the values of build arguments and secrets.
    pub builds: BTreeMap<String, String>,
}

#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Build {
    pub load: Load,
    pub service: String,
    /// The pull secrets that the stack's pods have. A build starts only from images that those may use.
    pub pull_secrets: Vec<Secret>,
}

/// Why a call has failed.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, thiserror::Error)]
#[serde(default, rename_all = "camelCase")]
#[error("{message}")]
pub(crate) struct Failure {
    /// It has no credential, so the status of a Stack may show it.
    pub message: String,
    /// Whether the same call may succeed later, as after a failure of the network, or on a full disk.
    pub is_passing: bool,
    /// The first line of the commit's message, if the node has got that far.
    pub subject: String,
    /// The variables without which the project cannot be loaded.
    pub missing_variables: BTreeSet<String>,
    /// The end of a failed build's output. A build may print its secrets, so only users who may read the
    /// namespace's Secrets may see this.
    pub log: String,
}
