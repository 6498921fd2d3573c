//! Label matchers.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::observability::monitoring::compiler::{Compiler, RegexError};
use crate::observability::monitoring::deadline::{Deadline, TooSlow};
use crate::stdx::regex::Regex;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) enum MatchOp {
    Equal,
    NotEqual,
    Regex,
    NotRegex,
}

/// A condition on one label. An absent label has the value "".
#[derive(Clone, Debug)]
pub(crate) struct Matcher {
    name: String,
    op: MatchOp,
    value: String,
    regex: Option<Arc<Regex>>,
}

impl Matcher {
    pub(crate) fn new(
        name: &str,
        op: MatchOp,
        value: &str,
        compiler: &mut Compiler,
    ) -> Result<Self, RegexError> {
        let is_regex = matches!(op, MatchOp::Regex | MatchOp::NotRegex);
        let regex = is_regex.then(|| compiler.regex(value)).transpose()?;
        Ok(Self { name: name.to_owned(), op, value: value.to_owned(), regex })
    }

    pub(crate) fn equal(name: &str, value: &str) -> Self {
        Self { name: name.to_owned(), op: MatchOp::Equal, value: value.to_owned(), regex: None }
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    pub(crate) fn op(&self) -> MatchOp {
        self.op
    }

    pub(crate) fn value(&self) -> &str {
        &self.value
    }

    pub(crate) fn matches(&self, value: &str) -> bool {
        let is_match = match &self.regex {
            Some(regex) => regex.is_match(value),
            None => self.value == value,
        };
        is_match == matches!(self.op, MatchOp::Equal | MatchOp::Regex)
    }

    pub(super) fn matches_in_time(
        &self,
        value: &str,
        deadline: &mut Deadline,
    ) -> Result<bool, TooSlow> {
        if let Some(regex) = &self.regex {
            deadline.spend_on_search(regex, value)?;
        }
        Ok(self.matches(value))
    }
}

impl PartialEq for Matcher {
    fn eq(&self, other: &Self) -> bool {
        (self.name(), self.op(), self.value()) == (other.name(), other.op(), other.value())
    }
}
