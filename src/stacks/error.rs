//! Why a step of a deployment has not been taken.

use crate::model::stack::parts::PartsError;
use crate::object::Status;

pub(super) type Result<T> = std::result::Result<T, Error>;

#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    /// Trying again would not help, so the deployment ends.
    #[error("{0}")]
    Refused(String),
    /// The step is tried again. Every failure of the controller's own requests is of this kind.
    #[error("{}", .0.message)]
    Passing(#[from] Status),
}

impl Error {
    /// Classifies the failure of a request whose content or user comes from a submission.
    pub(super) fn of_request(subject: &str, mut status: Status) -> Self {
        status.message = format!("{subject}: {}", status.message);
        match status.code {
            400 | 401 | 403 | 404 | 405 | 413 | 415 | 422 => Self::Refused(status.message),
            _ => Self::Passing(status),
        }
    }

    pub(super) fn passing(message: String) -> Self {
        Self::Passing(Status::unavailable(message))
    }
}

impl From<PartsError> for Error {
    fn from(error: PartsError) -> Self {
        match error {
            PartsError::Api(status) => Self::Passing(status),
            other => Self::Refused(other.to_string()),
        }
    }
}

/// The errors of the Compose loader and of the conversion.
impl From<anyhow::Error> for Error {
    fn from(error: anyhow::Error) -> Self {
        Self::Refused(format!("{error:#}"))
    }
}

/// Collects refusals, so that a user sees all of them at once.
#[derive(Default)]
pub(super) struct Refusals(Vec<String>);

impl Refusals {
    /// The refusals beyond this number are only counted.
    const SHOWN_MAX: usize = 30;

    /// Returns the value, or `None` for a refusal. Only a passing error is returned as such.
    pub(super) fn note<T>(&mut self, result: Result<T>) -> Result<Option<T>> {
        match result {
            Err(Error::Refused(text)) => self.0.push(text),
            other => return other.map(Some),
        }
        Ok(None)
    }

    pub(super) fn finish(mut self) -> Result<()> {
        self.0.dedup();
        if self.0.is_empty() {
            return Ok(());
        }

        if self.0.len() > Self::SHOWN_MAX {
            let more = self.0.split_off(Self::SHOWN_MAX).len();
            self.0.push(format!("and {more} more"));
        }
        Err(Error::Refused(format!("the stack cannot be deployed:\n  {}", self.0.join("\n  "))))
    }
}
