//! Compiles and runs the regular expressions of Middlewares, within limits on their cost.
//!
//! Compiling counts against the limit of the route's object. Each search counts against the limit of the
//! request, before the search starts.

use super::error::MiddlewareError;
use crate::ingress::filters::variables::TooLong;
use crate::stdx::budget::{Charge, Resource};
use crate::stdx::regex::{Error, Options, Regex};

/// The limit on the searches of all Middlewares of one request, in bytes of expression times bytes of text.
const SEARCH_COST_MAX: usize = 512 << 20;

/// What is left for the searches of one request.
pub(super) struct SearchBudget(Charge);

impl Default for SearchBudget {
    fn default() -> Self {
        Self(Charge::standalone(Resource::Count("steps to match"), SEARCH_COST_MAX))
    }
}

impl SearchBudget {
    /// Subtracts the cost of one search, which may read the whole text. Fails if too little is left.
    pub(super) fn pay(&mut self, regex: &Regex, text: &str) -> Result<(), TooLong> {
        self.0.add_each(text.len() + 1, regex.size()).map_err(|_| TooLong)
    }
}

pub(super) fn compile(
    field: &'static str,
    pattern: &str,
    charge: &mut Charge,
) -> Result<Regex, MiddlewareError> {
    Regex::compile(pattern.trim(), Options::default(), charge).map_err(|error| match error {
        Error::TooLarge(exceeded) => exceeded.into(),
        other => MiddlewareError::invalid(field, &format!("is not supported: {other}")),
    })
}

pub(super) fn compile_all(
    field: &'static str,
    patterns: &[String],
    charge: &mut Charge,
) -> Result<Vec<Regex>, MiddlewareError> {
    patterns.iter().map(|pattern| compile(field, pattern, charge)).collect()
}
