//! Parses the headers that Middlewares name, and limits them for a whole chain, since each request and
//! response of the route gets a copy.

use http::{HeaderName, HeaderValue};

use super::error::MiddlewareError;
use crate::ingress::filters::error::FilterError;
use crate::ingress::filters::external_auth::DEPTH_HEADER;
use crate::ingress::filters::headers::modifiable_name;
use crate::stdx::budget::KIB;

const COUNT_MAX: usize = 500;
const BYTES_MAX: usize = 64 * KIB;

/// What a chain has used so far.
#[derive(Clone, Debug, Default)]
pub(super) struct HeaderBudget {
    count: usize,
    bytes: usize,
}

impl HeaderBudget {
    /// Counts one header.
    pub(super) fn add(&mut self, bytes: usize) -> Result<(), MiddlewareError> {
        self.count += 1;
        self.bytes += bytes;
        if self.count > COUNT_MAX || self.bytes > BYTES_MAX {
            return Err(MiddlewareError::TooManyHeaders { count: COUNT_MAX, bytes: BYTES_MAX });
        }

        Ok(())
    }

    pub(super) fn name(&mut self, name: &str) -> Result<HeaderName, MiddlewareError> {
        self.add(name.len())?;

        // Without this header, a forwardAuth that names its own route would never end.
        let name = modifiable_name(name)?;
        if name == DEPTH_HEADER { Err(FilterError::FramingHeader(name).into()) } else { Ok(name) }
    }

    pub(super) fn names(&mut self, names: &[String]) -> Result<Vec<HeaderName>, MiddlewareError> {
        names.iter().map(|name| self.name(name)).collect()
    }

    pub(super) fn header(
        &mut self,
        name: &str,
        value: &str,
    ) -> Result<(HeaderName, HeaderValue), MiddlewareError> {
        self.bytes += value.len();
        let name = self.name(name)?;

        match HeaderValue::try_from(value.trim().replace(['\r', '\n'], " ")) {
            Ok(value) => Ok((name, value)),
            Err(_) => Err(FilterError::InvalidHeaderValue(name).into()),
        }
    }
}
