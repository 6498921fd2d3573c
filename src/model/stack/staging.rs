//! Staging copies: stacks that run another stack's revision on a copy of its data.
//!
//! A copy has the original's credentials. So a stack that has become a copy stays one, and every later
//! project is separated from the original in the same way.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::kind::{Stack, is_default};
use crate::reconcile::Object;

/// On the PVCs of a copy: its [`Original`], as JSON. The data thus stays a copy after `stack rm`.
pub(crate) const COPY_OF_STACK: &str = "stack.clusterd.io/copy-of";
/// The value of the annotation of a [`Switch`] that is on.
pub(crate) const ON: &str = "on";

/// Something that a copy does only after a user has turned it on, with an annotation of its Stack.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Switch {
    Outgoing,
    Schedules,
}

impl Switch {
    pub(crate) fn annotation(self) -> &'static str {
        match self {
            Self::Outgoing => "stack.clusterd.io/outgoing",
            Self::Schedules => "stack.clusterd.io/schedules",
        }
    }

    pub(crate) fn is_asked_for(self, stack: &Stack) -> bool {
        stack.annotation(self.annotation()) == Some(ON)
    }
}

/// The request to make a new Stack a copy of another.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct CopyRequest {
    pub namespace: String,
    pub name: String,
    /// The values of `--host`.
    #[serde(skip_serializing_if = "is_default")]
    pub sites: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub without: BTreeSet<String>,
}

/// The stack that was copied, and what each revision of the copy must know of that.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Original {
    pub namespace: String,
    pub name: String,
    /// The services that the copy never runs.
    #[serde(skip_serializing_if = "is_default")]
    pub without: BTreeSet<String>,
    /// The host names that the copy was given. The project may name these too.
    #[serde(skip_serializing_if = "is_default")]
    pub hosts: BTreeSet<String>,
    /// The bound paths that were copied into volumes. A path in the project's directory is relative.
    #[serde(skip_serializing_if = "is_default")]
    pub paths: BTreeMap<String, PathKind>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum PathKind {
    Directory,
    File,
}

/// What the status of a copy has.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct CopyStatus {
    #[serde(flatten)]
    pub original: Original,
    /// Whether the data is still to be copied. No service of the stack has run until then.
    #[serde(skip_serializing_if = "is_default")]
    pub pending: bool,
    /// Whether the controller has turned [`Switch::Outgoing`] on.
    #[serde(skip_serializing_if = "is_default")]
    pub outgoing: bool,
    /// Whether the controller has turned [`Switch::Schedules`] on.
    #[serde(skip_serializing_if = "is_default")]
    pub schedules: bool,
}
