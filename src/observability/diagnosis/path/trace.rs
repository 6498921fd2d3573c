//! What the rules have found on a path so far.

use std::collections::{BTreeMap, BTreeSet};

use crate::model::finding::{Explanation, Finding, Outcome, Step, Subject};
use crate::observability::diagnosis::inventory::Item;
use crate::stdx::sort::StableSort;

/// The most steps in an explanation. A longer one keeps only its failed steps, up to this number.
const STEPS_MAX: usize = 40;
const LISTED_MAX: usize = 6;

/// The UIDs of pods, by node.
pub(super) type PodsByNode = BTreeMap<String, BTreeSet<String>>;

#[derive(Default)]
pub(super) struct Trace {
    pub steps: Vec<Step>,
    pub findings: Vec<Finding>,
    /// What is worth checking, but fails no step.
    pub hints: Vec<Finding>,
    pub related: BTreeSet<Subject>,
    /// The gaps that `status` mentions.
    pub not_checked: BTreeSet<String>,
    /// The pods whose sockets the rules have looked for.
    pub wanted_pods: PodsByNode,
}

impl Trace {
    pub(super) fn pass(&mut self, step: &str, item: &Item, detail: impl AsRef<str>) {
        self.steps.push(Step::new(step, Outcome::Passed, detail).about(item.subject()));
    }

    pub(super) fn skip(&mut self, step: &str, detail: impl AsRef<str>) {
        self.steps.push(Step::new(step, Outcome::NotChecked, detail));
    }

    pub(super) fn fail(&mut self, step: &str, finding: Finding) {
        let subject = finding.subject.clone();
        self.related.extend(subject.clone());
        self.steps.push(Step { subject, ..Step::new(step, Outcome::Failed, &finding.summary) });
        self.findings.push(finding);
    }

    pub(super) fn append(&mut self, other: Self) {
        self.steps.extend(other.steps);
        self.findings.extend(other.findings);
        self.hints.extend(other.hints);
        self.related.extend(other.related);
        self.not_checked.extend(other.not_checked);
        for (node, pods) in other.wanted_pods {
            self.wanted_pods.entry(node).or_default().extend(pods);
        }
    }

    pub(super) fn into_explanation(self) -> Explanation {
        let Self { mut steps, mut findings, hints, related, .. } = self;
        if steps.len() > STEPS_MAX && !findings.is_empty() {
            steps.retain(|step| step.outcome == Outcome::Failed);
        }
        steps.truncate(STEPS_MAX);

        // Several backends can fail for one reason.
        let mut seen = BTreeSet::new();
        findings.extend(hints);
        findings.sort_stable_by_key(|finding| finding.severity);
        findings.retain(|it| seen.insert((it.subject.clone(), it.summary.clone())));
        findings.truncate(STEPS_MAX);

        Explanation { steps, findings, related: related.into_iter().take(STEPS_MAX).collect() }
    }
}

/// Lists the first few distinct texts.
pub(in crate::observability::diagnosis) fn list(
    texts: impl IntoIterator<Item = impl ToString>,
) -> String {
    let distinct: BTreeSet<String> = texts.into_iter().map(|it| it.to_string()).collect();
    let first: Vec<&str> = distinct.iter().take(LISTED_MAX).map(String::as_str).collect();

    match distinct.len() {
        0 => "none".to_owned(),
        1..=LISTED_MAX => first.join(", "),
        count => format!("{} and {} more", first.join(", "), count - LISTED_MAX),
    }
}
