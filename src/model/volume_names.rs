//! The identifiers with which data is erased. Each has a type of its own, so that the compiler refuses a
//! node's name in the place of a volume's, and a [`VolumeHandle`] is always safe as a part of a path.

use std::fmt;

use super::local_path::is_valid_volume_handle;
use crate::reconcile::ObjectKey;

/// The name of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct NodeName<'a>(pub &'a str);

/// The namespace and name of a PVC. A later PVC may have the same, so only a [`VolumeHandle`] identifies
/// data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PvcName(pub ObjectKey);

/// The name of a local-path volume's directory on its nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct VolumeHandle<'a>(&'a str);

#[derive(Debug, thiserror::Error)]
#[error("{0:?} is not a volume handle")]
pub(crate) struct InvalidHandle(String);

impl<'a> VolumeHandle<'a> {
    pub(crate) fn parse(text: &'a str) -> Result<Self, InvalidHandle> {
        if is_valid_volume_handle(text) {
            Ok(Self(text))
        } else {
            Err(InvalidHandle(text.to_owned()))
        }
    }

    pub(crate) fn as_str(self) -> &'a str {
        self.0
    }
}

impl fmt::Display for PvcName {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(out)
    }
}
