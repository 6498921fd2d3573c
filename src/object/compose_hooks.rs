//! The hooks of a Compose service for which a container's `lifecycle` has no fields.

use serde::{Deserialize, Serialize};

/// On a pod: the [`Hooks`] of its first container, as JSON. Pod Security checks them when the pod is created,
/// and they cannot be changed afterwards.
pub(crate) const HOOKS: &str = "clusterd.io/hooks";

/// Each list replaces the container's own hook, unless it is empty.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct Hooks {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub post_start: Vec<Hook>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub pre_stop: Vec<Hook>,
}

/// A command that runs in the container.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct Hook {
    pub command: Vec<String>,
    /// `USER[:GROUP]`, or "" for the user of the container.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub user: String,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub privileged: bool,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub working_dir: String,
    /// Each entry is `NAME=value`, or the name of a private variable of the container that holds such a text.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub environment: Vec<String>,
}

impl Hooks {
    /// Parses the value of [`HOOKS`]. Admission and the nodes both use this, so they see the same hooks.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        serde_json::from_slice(text.as_bytes()).ok()
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = &Hook> {
        self.post_start.iter().chain(&self.pre_stop)
    }
}

impl Hook {
    /// Whether the hook names a user who may be root. Only the image knows the number of a user's name.
    pub(crate) fn may_run_as_root(&self) -> bool {
        let user = self.user.split(':').next().unwrap_or_default();
        !self.user.is_empty() && !user.parse::<i32>().is_ok_and(|uid| uid > 0)
    }
}
