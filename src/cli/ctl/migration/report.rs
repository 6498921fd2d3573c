//! Presents the findings, grouped by verdict and by next step.

use std::collections::BTreeMap;

use serde_json::json;

use super::entry::{Entry, Source};
use crate::cli::ctl::output::escape;
use crate::model::migration::{Finding, Verdict};
use crate::object::{Map, Value};

const SECTIONS: [(Verdict, &str); 5] = [
    (Verdict::CannotMove, "Cannot move"),
    (Verdict::NeedsStep, "Needs a step"),
    (Verdict::NotChecked, "Not checked"),
    (Verdict::NotNeeded, "Not needed"),
    (Verdict::Works, "Works"),
];
/// How many findings of one step are listed without `--all`.
const LISTED_MAX: usize = 10;

pub(crate) struct Report {
    pub(super) source: Source,
    pub(super) lists_all: bool,
}

impl Report {
    pub(crate) fn to_json(&self) -> Value {
        let objects = self.source.entries.iter().map(|entry| {
            let id = &entry.id;
            json!({"group": id.group, "kind": id.kind, "namespace": id.namespace, "name": id.name,
                "file": entry.file, "verdict": entry.verdict(), "findings": entry.findings})
        });
        let unread = self.source.unread.iter().map(|unread| {
            let Finding { reason, next_step, .. } = &unread.finding;
            json!({"name": unread.name, "reason": reason, "nextStep": next_step})
        });

        let mut summary = Map::new();
        for (verdict, _) in SECTIONS {
            if let Value::String(name) = json!(verdict) {
                summary.insert(name, self.count(verdict).into());
            }
        }
        json!({"summary": summary, "objects": Value::from_iter(objects), "unread": Value::from_iter(unread)})
    }

    pub(crate) fn to_text(&self) -> String {
        let mut text = String::new();
        for (verdict, title) in SECTIONS {
            let body = match verdict {
                Verdict::Works if self.lists_all => self.working_objects(),
                Verdict::Works | Verdict::NotNeeded if !self.lists_all => self.kinds(verdict),
                _ => self.steps(verdict),
            };
            if !body.is_empty() {
                text.push_str(&format!("{}\n{body}\n", title.to_uppercase()));
            }
        }

        let counts = SECTIONS.map(|(verdict, title)| format!("{title}: {}.", self.count(verdict)));
        text.push_str(&counts.join(" "));
        text.push_str("\nThe guide is docs/guides/migration.md.\n");
        escape(&text).into_owned()
    }

    fn entries(&self, verdict: Verdict) -> impl Iterator<Item = &Entry> {
        self.source.entries.iter().filter(move |entry| entry.verdict() == verdict)
    }

    fn count(&self, verdict: Verdict) -> usize {
        let unread = self.source.unread.iter().filter(|it| it.finding.verdict == verdict);
        self.entries(verdict).count() + unread.count()
    }

    fn working_objects(&self) -> String {
        self.entries(Verdict::Works).map(|entry| format!("  {}\n", describe(entry))).collect()
    }

    fn kinds(&self, verdict: Verdict) -> String {
        let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
        for entry in self.entries(verdict) {
            *counts.entry(&entry.id.kind).or_default() += 1;
        }

        counts.iter().map(|(kind, count)| format!("{count:>6} {kind}\n")).collect()
    }

    fn steps(&self, verdict: Verdict) -> String {
        let of_entries =
            self.source.entries.iter().flat_map(|entry| {
                entry.findings.iter().map(move |finding| (describe(entry), finding))
            });
        let of_unread = self.source.unread.iter().map(|it| (it.name.clone(), &it.finding));

        let mut by_step: BTreeMap<&str, Vec<String>> = BTreeMap::new();
        for (subject, finding) in of_entries.chain(of_unread) {
            if finding.verdict == verdict {
                let line = format!("{subject}: {}", finding.reason).replace('\n', " ");
                by_step.entry(&finding.next_step).or_default().push(line);
            }
        }

        let mut text = String::new();
        for (step, mut lines) in by_step {
            if !self.lists_all && lines.len() > LISTED_MAX {
                let omitted = lines.split_off(LISTED_MAX).len();
                lines.push(format!("and {omitted} more; --all lists them"));
            }
            text.push_str(&format!("\n  {}\n  -> {step}\n", lines.join("\n  ")));
        }
        text
    }
}

fn describe(entry: &Entry) -> String {
    match &entry.file {
        Some(file) => format!("{} ({file})", entry.id),
        None => entry.id.to_string(),
    }
}
