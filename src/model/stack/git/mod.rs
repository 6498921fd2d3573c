//! A stack that follows a Git branch: what a user asks for, and what the cluster reports.
//!
//! Each request replaces the whole spec, so the controller keeps what a stack follows in the status, which
//! the users of a namespace cannot write. It acts as the user of the latest [`GitRequest`].
//!
//! | module | purpose |
//! |---|---|
//! | [`request`] | makes a request with its Secrets, for `ctl` and for the dashboard |
//! | [`deploy_key`] | makes an SSH key |
//! | [`webhook`] | the path and the Secret of a stack's webhook |

mod deploy_key;
pub(crate) mod request;
pub(crate) mod webhook;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};

use super::kind::is_default;
use super::parts::Parts;
use crate::object::stack::Submission;

/// On a Stack: any text. Changing it starts a poll.
pub(crate) const POLL: &str = "stack.clusterd.io/poll";

/// The field `git` of a spec. Whatever it has, the cluster then deploys the branch's newest commit.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct GitRequest {
    /// What to follow. Without it, the stack keeps its source.
    #[serde(skip_serializing_if = "is_default")]
    pub follow: Option<GitSource>,
    /// The token or the key for `follow`. Without it, the stack keeps those that it has for the same URL.
    #[serde(skip_serializing_if = "is_default")]
    pub credentials: Option<StoredCredentials>,
    /// Changes of variables, as a map from names to values or `null`.
    #[serde(skip_serializing_if = "is_default")]
    pub variables: Option<Parts>,
    /// A copy of [`GitStatus::waiting`], so that the user approves exactly what they have seen.
    #[serde(skip_serializing_if = "is_default")]
    pub approve: Option<Approval>,
    /// Whether the next deployment has [`super::kind::StackSpec::new_volumes`].
    #[serde(skip_serializing_if = "is_default")]
    pub new_volumes: bool,
    /// Whether to accept the key that the SSH server has now.
    #[serde(skip_serializing_if = "is_default")]
    pub forgets_host_key: bool,
    /// Whether the stack stops following. It keeps running.
    #[serde(skip_serializing_if = "is_default")]
    pub unfollow: bool,
}

/// Where a project is, and the arguments with which each of its commits is deployed.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct GitSource {
    pub url: String,
    /// Without one, the stack keeps the branch that is the repository's default at the first poll.
    #[serde(skip_serializing_if = "is_default")]
    pub branch: Option<String>,
    /// The project's directory in the repository.
    #[serde(skip_serializing_if = "is_default")]
    pub path: String,
    /// The Compose files, from `path`.
    #[serde(skip_serializing_if = "is_default")]
    pub files: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub profiles: Vec<String>,
    /// The values of `--host` that are in force.
    #[serde(skip_serializing_if = "is_default")]
    pub sites: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub proxy_routes: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub public_routes: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub storage_class: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub volume_size: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub start_timeout_seconds: Option<u64>,
    #[serde(skip_serializing_if = "is_default")]
    pub poll_seconds: Option<u64>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct StoredCredentials {
    /// Has a [`Login`].
    pub data: Parts,
    /// The public half of a deploy key that clusterd has made.
    #[serde(skip_serializing_if = "is_default")]
    pub public_key: String,
}

/// What opens a private repository. It has no `Debug`, so that it cannot reach a log.
#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Login {
    /// `TOKEN` or `USER:TOKEN`, for HTTP.
    Token(String),
    /// A private key without a passphrase, for SSH.
    Key(String),
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Commit {
    pub id: String,
    /// The first line of its message. It is empty if the commit could not be read.
    #[serde(skip_serializing_if = "is_default")]
    pub subject: String,
}

impl Commit {
    pub(crate) fn short_id(&self) -> &str {
        self.id.get(..10).unwrap_or(&self.id)
    }
}

impl fmt::Display for Commit {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "commit {}", self.short_id())?;
        if self.subject.is_empty() { Ok(()) } else { write!(out, " {:?}", self.subject) }
    }
}

/// A commit that is not built or deployed until a person approves it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Approval {
    /// The commit's ID.
    pub commit: String,
    /// The access that it adds, as in `web: publishes the port 8080/TCP`.
    pub access: BTreeSet<String>,
}

/// How far the newest commit has come.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum GitState {
    /// The commit is being fetched and loaded.
    #[default]
    Loading,
    NeedsVariables,
    NeedsApproval,
    Building,
    /// Its deployment has been submitted.
    Deploying,
    /// It has been deployed, or does not change the project.
    Current,
    /// It is not tried again until a user asks for that.
    Failed,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct GitStatus {
    pub source: GitSource,
    /// The latest [`GitRequest`], as whose user the controller reads Secrets and deploys.
    pub author: Submission,
    #[serde(skip_serializing_if = "is_default")]
    pub credentials: Option<StoredCredentials>,
    /// The SSH server's key at the first contact. Another one is refused.
    #[serde(skip_serializing_if = "is_default")]
    pub host_key: String,
    /// The changes of variables that no revision has yet, oldest first.
    #[serde(skip_serializing_if = "is_default")]
    pub variables: Vec<Parts>,
    /// The access to the host that commits may have.
    #[serde(skip_serializing_if = "is_default")]
    pub approved: BTreeSet<String>,
    /// What the latest request has approved. It joins `approved` only if that commit is still the newest.
    #[serde(skip_serializing_if = "is_default")]
    pub approval: Option<Approval>,
    /// [`GitRequest::new_volumes`], until the commit that the request has found is submitted or replaced.
    #[serde(skip_serializing_if = "is_default")]
    pub new_volumes: bool,

    /// The newest commit that the cluster has seen. The following fields describe it.
    #[serde(skip_serializing_if = "is_default")]
    pub commit: Option<Commit>,
    pub state: GitState,
    /// Why it has failed, or what is being built.
    #[serde(skip_serializing_if = "is_default")]
    pub message: String,
    #[serde(skip_serializing_if = "is_default")]
    pub missing_variables: BTreeSet<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub waiting: Option<Approval>,
    /// How often the controller has begun to load and build it.
    #[serde(skip_serializing_if = "is_default")]
    pub attempts: u32,

    /// Why the repository cannot be read now.
    #[serde(skip_serializing_if = "is_default")]
    pub poll_error: String,
    /// The latest deployment that the controller has submitted.
    #[serde(skip_serializing_if = "is_default")]
    pub submitted: Option<SubmittedCommit>,
    /// Has the [`BuildNotes`].
    #[serde(skip_serializing_if = "is_default")]
    pub builds: Option<Parts>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct SubmittedCommit {
    /// The generation of the Stack.
    pub generation: i64,
    /// The digest of what the project uses of the repository. A commit with the same one is not deployed,
    /// so it does not undo a rollback.
    pub digest: String,
    /// Why the deployment has failed.
    #[serde(skip_serializing_if = "is_default")]
    pub failure: String,
}

/// What a stack remembers of its builds. It is private, because it depends on their secrets.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct BuildNotes {
    /// By service.
    pub images: BTreeMap<String, BuiltImage>,
    /// The ID of the commit that was last built.
    pub commit: String,
    /// The end of the latest build's output, if it has failed.
    pub log: String,
}

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct BuiltImage {
    pub name: String,
    /// The digest of all that the build has read.
    pub inputs: String,
}

impl GitStatus {
    /// Whether a change of variables must be a [`GitRequest`], because a commit waits for it, or because
    /// an earlier change would replace it.
    pub(crate) fn takes_variables(&self) -> bool {
        self.state == GitState::NeedsVariables || !self.variables.is_empty()
    }

    /// Returns what keeps the branch's newest commit from running, until somebody acts.
    pub(crate) fn problem(&self) -> Option<String> {
        if !self.poll_error.is_empty() {
            return Some(format!("the poll fails: {}", self.poll_error));
        }

        let commit = self.commit.as_ref()?;
        let joined = |lines: &BTreeSet<String>, separator| {
            Vec::from_iter(lines.iter().map(String::as_str)).join(separator)
        };
        match (self.state, &self.waiting) {
            (GitState::Failed, _) => Some(format!("{commit} is not deployed: {}", self.message)),
            (GitState::NeedsVariables, _) => Some(format!(
                "{commit} needs values for these variables: {}",
                joined(&self.missing_variables, ", ")
            )),
            (GitState::NeedsApproval, Some(waiting)) => Some(format!(
                "{commit} waits for approval, because it adds this access:\n  {}",
                joined(&waiting.access, "\n  ")
            )),
            _ => None,
        }
    }

    /// Returns the Secrets that the following needs.
    pub(crate) fn parts(&self) -> impl Iterator<Item = &Parts> {
        let credentials = self.credentials.iter().map(|credentials| &credentials.data);
        credentials.chain(&self.variables).chain(&self.builds)
    }
}
