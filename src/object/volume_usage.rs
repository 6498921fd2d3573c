//! The annotations that record whether a node-local PersistentVolume has held data.
//!
//! The volume controllers write the first record. The node changes it to [`Usage::Used`] before a container
//! can write, and from then on refuses to replace the volume's data by an empty directory.

/// The annotation whose value is a [`Usage`].
pub(crate) const HAS_HELD_DATA: &str = "volume.clusterd.io/has-held-data";
/// The annotation that names the node that recorded the use.
pub(crate) const DATA_NODE: &str = "volume.clusterd.io/data-node";
/// The annotation with which an administrator accepts the loss of the data, if its value is `true`. The node
/// removes it, so it applies once.
pub(crate) const ACCEPT_EMPTY: &str = "volume.clusterd.io/accept-empty";

/// Whether a volume has been given to a container.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Usage {
    Unused,
    /// A release that kept no record may have mounted the volume.
    Unknown,
    Used,
}

impl Usage {
    /// Reads a value of [`HAS_HELD_DATA`]. A mistyped value must not switch the protection off.
    pub(crate) fn parse(value: &str) -> Self {
        match value {
            "false" => Self::Unused,
            "unknown" => Self::Unknown,
            _ => Self::Used,
        }
    }

    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Unused => "false",
            Self::Unknown => "unknown",
            Self::Used => "true",
        }
    }
}
