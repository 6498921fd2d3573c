//! Formats errors as kubectl does, because scripts match on text like `Error from server (NotFound)`.

use std::io;

use crate::object::status::{ErrorOrigin, Status};
use crate::stdx::os::sudo;

/// The exit code of a failed command.
pub(crate) const EXIT_FAILURE: i32 = 1;

/// The server does not tell why it refuses credentials.
const LOGIN_HINT: &str = "hint: the credentials may have expired or been withdrawn; an \
                          administrator can issue new ones with `clusterd ctl access grant`. A \
                          copy of a master's own kubeconfig lasts a year at most: copy it again";

/// Follows the error of a request that the server does not know.
const UNKNOWN_PATH_HINT: &str = "hint: the server may be a test server, another Kubernetes, or an \
                                 earlier release of clusterd; see `clusterd ctl version`";

/// An API error about an object from a manifest file.
#[derive(Debug, thiserror::Error)]
#[error("error when {verb} {source_name:?}: {status}")]
pub struct ManifestError {
    /// The failed operation, such as "creating".
    pub verb: &'static str,
    /// The name of the manifest file.
    pub source_name: String,
    /// The server's error.
    pub status: Status,
}

/// Formats an error for standard error. Returns `None` for a broken pipe, which is not reported.
pub fn format_error(error: &anyhow::Error) -> Option<String> {
    let broken = |error: &io::Error| error.kind() == io::ErrorKind::BrokenPipe;
    if error.downcast_ref::<io::Error>().is_some_and(broken) {
        return None;
    }

    if let Some(status) = error.downcast_ref::<Status>() {
        return Some(format_status(status, &status.message));
    }
    if let Some(manifest_error) = error.downcast_ref::<ManifestError>() {
        return Some(format_status(&manifest_error.status, &manifest_error.to_string()));
    }

    let message = format!("{error:#}");
    Some(format!("error: {message}{}", sudo::advice(&message)))
}

/// Formats an API error. `message` is `status.message`, optionally prefixed with context.
pub fn format_status(status: &Status, message: &str) -> String {
    if status.origin == ErrorOrigin::Transport && message == status.message {
        return message.to_owned();
    }
    if status.origin == ErrorOrigin::Client {
        return format!("error: {message}");
    }

    match status.reason.as_str() {
        "Invalid" if message == status.message => format_invalid(status),
        "Unauthorized" => {
            format!("error: You must be logged in to the server ({message})\n{LOGIN_HINT}")
        }
        "NotFound" if status.message == Status::no_such_path().message => {
            format!("Error from server (NotFound): {message}\n{UNKNOWN_PATH_HINT}")
        }
        "" => format!("Error from server: {message}"),
        reason => format!("Error from server ({reason}): {message}"),
    }
}

fn format_invalid(status: &Status) -> String {
    let mut text = "The request is invalid".to_owned();
    let Some(details) = &status.details else {
        return format!("{text}: {}", status.message);
    };
    if !details.kind.is_empty() || !details.name.is_empty() {
        text = format!("The {} {:?} is invalid", details.kind, details.name);
    } else if details.causes.is_empty() {
        return format!("{text}: {}", status.message);
    }

    let mut causes: Vec<String> = Vec::new();
    for cause in &details.causes {
        let line = format!("{}: {}", cause.field, cause.message);
        if !causes.contains(&line) {
            causes.push(line);
        }
    }

    match causes.as_slice() {
        [] => text,
        [item] => format!("{text}: {item}"),
        many => format!("{text}: \n* {}", many.join("\n* ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::error::empty_name_error;
    use crate::object::Gvr;
    use crate::object::status::FieldError;

    #[test]
    fn errors_match_kubectl() {
        let pods = Gvr::new("", "v1", "pods");
        let error = anyhow::Error::new(Status::not_found(&pods, "x"));
        assert_eq!(
            format_error(&error).unwrap(),
            "Error from server (NotFound): pods \"x\" not found"
        );
        let field_errors = [FieldError::required("spec.containers", "")];
        let error = anyhow::Error::new(Status::invalid("", "Pod", "x", &field_errors));
        assert_eq!(
            format_error(&error).unwrap(),
            "The Pod \"x\" is invalid: spec.containers: Required value"
        );
        assert_eq!(format_status(&empty_name_error(), "in x: no name"), "error: in x: no name");
        let error = anyhow::anyhow!("timed out");
        assert_eq!(format_error(&error).unwrap(), "error: timed out");
    }

    #[test]
    fn a_hint_follows_the_line_about_refused_credentials() {
        let status = Status { code: 401, reason: "Unauthorized".into(), ..Status::bad_request("") };
        let text = format_status(&status, "Unauthorized");
        let of_kubectl = "error: You must be logged in to the server (Unauthorized)";
        assert_eq!(text.split_once('\n'), Some((of_kubectl, LOGIN_HINT)));
    }

    #[test]
    fn broken_pipe_is_not_reported() {
        let error = anyhow::Error::new(io::Error::from(io::ErrorKind::BrokenPipe));
        assert_eq!(format_error(&error), None);
    }
}
