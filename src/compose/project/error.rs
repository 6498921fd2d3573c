//! What can be wrong with one value of a Compose file. The caller adds the file, line and key.

use super::source::TooLarge;

/// Why the text of a short form cannot be expanded.
#[derive(Debug, thiserror::Error)]
pub(super) enum FormError {
    #[error("the command ends with a backslash")]
    TrailingBackslash,
    #[error("the command lacks a closing {0}")]
    Unclosed(char),
    #[error("`{0}` is not a port from 1 to 65535, or a range such as 8000-8010")]
    InvalidPort(String),
    #[error("the protocol is `{0}`: use tcp, udp or sctp")]
    UnknownProtocol(String),
    #[error("`{0}` is not an IP address")]
    InvalidAddress(String),
    #[error("the ranges of host ports and container ports differ in length")]
    UnequalRanges,
    #[error("`{0}` is a Windows path: write it with / and without a drive")]
    WindowsPath(String),
    #[error("`{0}` is not [SOURCE:]TARGET[:OPTIONS]")]
    InvalidMount(String),
    #[error("unknown option `{0}`: use ro, rw, nocopy, z or rshared")]
    UnknownMountOption(String),
    #[error("`{0}` is not HOST=ADDRESS")]
    InvalidHost(String),
    #[error("`{0}` is not SOURCE[:TARGET][:PERMISSIONS], with permissions such as rwm")]
    InvalidDevice(String),
}

/// Why a value does not fit its place in the schema.
#[derive(Debug, thiserror::Error)]
pub(super) enum ValueError {
    /// The value is the wrong kind of node, such as a list instead of a mapping.
    #[error("expected {expected}")]
    WrongShape { expected: &'static str },
    #[error("expected {expected}, not `{found}`")]
    WrongScalar { expected: &'static str, found: String },
    #[error("expected one of {}, not `{found}`", choices.join(", "))]
    UnknownChoice { choices: &'static [&'static str], found: String },
    #[error("expected text: put quotes around a value that is empty or contains `: `")]
    NotText,
    #[error("put quotes around the value of {key}")]
    UnquotedValue { key: String },
    #[error("`{0}` is not a name: use letters, digits, `.`, `_` and `-`")]
    InvalidName(String),
    #[error("a name is empty")]
    EmptyName,
    #[error("the item is empty")]
    EmptyItem,
    #[error("`{0}` is missing")]
    MissingKey(&'static str),
    #[error("`~` needs the variable HOME")]
    NoHome,
    #[error("`{0}` is relative, and this project has no directory: give an absolute path")]
    NoDirectory(String),
    #[error("the path in the container must be absolute, not `{0}`")]
    RelativeTarget(String),
    #[error("a pod cannot mount `{0}`: use volume, bind or tmpfs")]
    UnsupportedMount(String),
    #[error("start the list with CMD or CMD-SHELL and a command, or with NONE")]
    InvalidHealthTest,
    #[error(transparent)]
    Form(#[from] FormError),
    #[error(transparent)]
    TooLarge(#[from] TooLarge),
}
