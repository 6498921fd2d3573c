//! What `exec` and `attach` do for the commands of a stack, beyond Kubernetes' API.
//!
//! A client asks for these features by offering only the WebSocket subprotocol [`PROTOCOL`], whose messages
//! are those of `v5.channel.k8s.io`. An API server or a node of an earlier release then refuses the request
//! before anything runs, and so never ignores an option.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde::{Deserialize, Serialize};

pub(crate) const PROTOCOL: &str = "v1.commands.clusterd.io";
/// The first segment of the node's paths for these requests. The API server has checked what arrives there.
pub(crate) const NODE_PATH: &str = "commands";

/// The parameter of `exec` with the `USER[:GROUP]` as which the command runs.
pub(crate) const USER: &str = "user";
pub(crate) const WORKING_DIR: &str = "workingDir";
pub(crate) const PRIVILEGED: &str = "privileged";
/// The flag of `exec` with which the session ends once the command has started.
pub(crate) const DETACH: &str = "detach";
/// The flag of `exec` with which the node runs the command itself. It is an [`Archive`] operation and a path,
/// so the audit log and admission see it as they see any other command.
pub(crate) const ARCHIVE: &str = "archive";
/// The header with a command's variables. The audit log has the URL, but no headers.
pub(crate) const VARIABLES_HEADER: &str = "x-clusterd-variables";

/// On a pod, "true": its container starts only once a client has attached, and has no log.
pub(crate) const AWAITS_CLIENT: &str = "clusterd.io/awaits-client";

/// An operation on the files of a container, which need not run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Archive {
    /// Prints the [`PathKind`] as JSON.
    Stat,
    /// Prints a tar archive of the path.
    Export,
    /// Unpacks the tar archive of standard input in the directory.
    Import,
}

impl Archive {
    pub(crate) fn command(self) -> &'static str {
        match self {
            Self::Stat => "clusterd-stat",
            Self::Export => "clusterd-export",
            Self::Import => "clusterd-import",
        }
    }

    pub(crate) fn parse(command: &str) -> Option<Self> {
        [Self::Stat, Self::Export, Self::Import].into_iter().find(|one| one.command() == command)
    }
}

/// What a container has at a path.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PathKind {
    Missing,
    File,
    Directory,
    /// A symbolic link, with the absolute path to which it leads in the end.
    Link(String),
}

/// Returns the value of [`VARIABLES_HEADER`] for variables of the form `NAME=value`.
pub(crate) fn encode_variables(variables: &[String]) -> String {
    BASE64.encode(variables.join("\0"))
}

/// Returns `None` if the value is not from [`encode_variables`].
pub(crate) fn decode_variables(header: &[u8]) -> Option<Vec<String>> {
    let text = String::from_utf8(BASE64.decode(header).ok()?).ok()?;
    let variables = Vec::from_iter(text.split_terminator('\0').map(str::to_owned));

    let is_valid = |variable: &String| variable.find('=').is_some_and(|index| index > 0);
    variables.iter().all(is_valid).then_some(variables)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variables_keep_any_text_and_need_a_name() {
        let variables = ["A=1\n2,ü=".to_owned(), "EMPTY=".to_owned()];
        assert_eq!(decode_variables(encode_variables(&variables).as_bytes()).unwrap(), variables);
        assert_eq!(decode_variables(b""), Some(Vec::new()));
        assert_eq!(decode_variables(encode_variables(&["=1".to_owned()]).as_bytes()), None);
    }
}
