//! Keeps a rule over all namespaces working when the series of some namespaces make it fail.
//!
//! Any pod or namespaced rule can write series with the names that a cluster-wide rule reads: too many of
//! them, or ones that collide. No check of the series can foresee every way in which an expression fails. So
//! a rule that has failed is evaluated on parts of the namespaces, until those that cause it are found.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::Instant;

/// Limits of one search. The namespaces that it has not cleared by then are left out.
const ATTEMPTS_MAX: usize = 32;
const SEARCH_TIME_MAX: Duration = Duration::from_secs(10);
/// For this long, the namespaces that were found are left out without another try.
const EXCLUSION_PERIOD: Duration = Duration::from_secs(120);
const NAMED_MAX: usize = 5;

/// The namespaces whose pods and rules a rule does not read.
#[derive(Clone, Debug)]
pub(super) struct Exclusion {
    pub(super) namespaces: BTreeSet<String>,
    /// How the rule fails with them.
    cause: String,
    until: Instant,
}

impl Exclusion {
    pub(super) fn new(namespaces: BTreeSet<String>, cause: String) -> Option<Self> {
        let until = Instant::now() + EXCLUSION_PERIOD;
        (!namespaces.is_empty()).then_some(Self { namespaces, cause, until })
    }

    pub(super) fn is_current(&self) -> bool {
        Instant::now() < self.until
    }

    pub(super) fn describe(&self) -> String {
        let named = Vec::from_iter(self.namespaces.iter().take(NAMED_MAX).map(String::as_str));
        let more = if self.namespaces.len() > NAMED_MAX { " and others" } else { "" };
        format!(
            "evaluated without the series from the pods and rules of {}{more}: {}",
            named.join(", "),
            self.cause
        )
    }
}

/// The result with as many namespaces as possible.
pub(super) struct Isolated<T> {
    pub(super) result: T,
    pub(super) left_out: BTreeSet<String>,
}

/// Admits as many of `candidates` as it can, by halving each part that fails. `attempt` evaluates the rule
/// with some of them, and `without_any` is its result with none.
pub(super) async fn search<T, F: Future<Output = Option<T>>>(
    candidates: &[String],
    without_any: T,
    attempt: impl Fn(BTreeSet<String>) -> F,
) -> Isolated<T> {
    let deadline = Instant::now() + SEARCH_TIME_MAX;
    let mut result = without_any;
    let mut admitted = BTreeSet::new();
    let mut parts = std::collections::VecDeque::from([candidates]);

    for _ in 0..ATTEMPTS_MAX {
        let Some(part) = parts.pop_front().filter(|_| Instant::now() < deadline) else { break };

        let mut wider: BTreeSet<String> = admitted.clone();
        wider.extend(part.iter().cloned());
        match attempt(wider.clone()).await {
            Some(better) => {
                result = better;
                admitted = wider;
            }
            None if part.len() > 1 => parts.extend(part.chunks(part.len().div_ceil(2))),
            None => {}
        }
    }

    let left_out = candidates.iter().filter(|name| !admitted.contains(*name)).cloned().collect();
    Isolated { result, left_out }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_the_namespaces_that_cause_the_failure_are_left_out() {
        let candidates = Vec::from_iter((0..200).map(|index| format!("n{index}")));
        let culprits = BTreeSet::from(["n17".to_owned(), "n150".to_owned()]);

        let found = search(&candidates, 0, |admitted| {
            std::future::ready(admitted.is_disjoint(&culprits).then_some(admitted.len()))
        });

        let Isolated { result, left_out } = found.await;
        assert_eq!(left_out, culprits);
        assert_eq!(result, 198);
    }
}
