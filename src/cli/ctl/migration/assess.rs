//! Gives each object its findings.

use std::collections::BTreeSet;

use anyhow::Context as _;
use async_trait::async_trait;
use serde_json::json;

use super::entry::{DEFINITION, Entry, Handling, Source};
use super::files::RENDER;
use super::rules::{self, EntryPoints, Surroundings};
use super::{built_in, history, portable};
use crate::model::migration::Verdict::{CannotMove, NeedsStep, NotChecked, NotNeeded};
use crate::model::migration::{Finding, Findings, Inventory, ObjectId, unreadable};
use crate::object::selector::is_dns_label;
use crate::object::{Gvk, Status, Value, meta};
use crate::stdx::sort::StableSort;

const DEFAULT_NAMESPACES: [&str; 4] = ["default", "kube-node-lease", "kube-public", "kube-system"];
/// The status codes with which the server says that its store has failed.
const STORE_FAILURES: [u16; 3] = [503, 504, 507];

/// A new cluster with default settings, in which nothing runs.
#[async_trait]
pub(crate) trait Destination: Sync {
    /// Returns `None` if the kind is not served in this version.
    fn is_namespaced(&self, gvk: &Gvk) -> Option<bool>;

    fn served_version(&self, group: &str, kind: &str) -> Option<String>;

    async fn apply(&self, object: &Value) -> Result<Accepted, Status>;

    /// Returns what the components that would act on the objects have to say.
    fn ask_components(&self, objects: &Inventory) -> Findings;
}

pub(crate) struct Accepted {
    /// With its defaults.
    pub object: Value,
    pub warnings: Vec<String>,
}

struct Assessment<'a> {
    destination: &'a dyn Destination,
    /// The objects as they were read.
    original: Inventory,
    /// The objects as the new cluster would have them.
    moved: Inventory,
}

pub(super) async fn assess(
    source: &mut Source,
    destination: &dyn Destination,
) -> anyhow::Result<()> {
    let mut assessment =
        Assessment { destination, original: Inventory::default(), moved: Inventory::default() };

    // The definitions decide which of the other objects have a namespace.
    let (mut definitions, mut others): (Vec<Entry>, Vec<Entry>) =
        source.entries.drain(..).partition(|entry| entry.id.group_kind() == DEFINITION);
    assessment.sort_out(&mut definitions);
    assessment.try_all(&mut definitions).await?;

    assessment.sort_out(&mut others);
    assessment.add_missing_namespaces(&mut others).await?;
    others.sort_stable_by_key(Entry::stage);
    assessment.try_all(&mut others).await?;

    source.entries = definitions;
    source.entries.append(&mut others);
    assessment.add_consequences(source);
    history::record(&mut source.entries, &assessment.original, &assessment.moved);
    Ok(())
}

impl Assessment<'_> {
    /// Sets aside the objects that will not be applied, and detaches the others from their cluster.
    fn sort_out(&mut self, entries: &mut [Entry]) {
        for entry in entries.iter_mut() {
            self.settle_namespace(entry);
            self.register(entry);
        }

        let entry_points = EntryPoints::read(&self.original);
        for entry in entries.iter_mut().filter(|entry| entry.handling == Handling::Apply) {
            if let Some(finding) = built_in::why_not_needed(entry, &self.original) {
                entry.set_aside(Handling::Omit, finding);
                continue;
            }

            rules::set_aside_if_replaced(entry);
            portable::detach(entry, &self.original);
            entry_points.protect(entry);
        }
    }

    fn settle_namespace(&self, entry: &mut Entry) {
        let gvk = meta::gvk(&entry.object);
        let is_namespaced = gvk.and_then(|gvk| self.destination.is_namespaced(&gvk));

        match is_namespaced.or_else(|| rules::is_known_as_namespaced(&entry.id)) {
            Some(true) if entry.id.namespace.is_empty() => {
                meta::set(&mut entry.object, &["metadata", "namespace"], "default");
            }
            Some(false) => drop(meta::remove(&mut entry.object, &["metadata", "namespace"])),
            _ => {}
        }
        entry.id = ObjectId::of(&entry.object);
    }

    fn register(&mut self, entry: &mut Entry) {
        match self.original.get(&entry.id) {
            _ if entry.id.name.is_empty() => {
                let step = "Give it a name, or create it with `clusterd ctl create -f`.";
                entry.set_aside(Handling::HoldBack, NotChecked.because("it has no name", step));
            }
            Some(first) if *first == entry.object => {
                let finding =
                    NotNeeded.because("it repeats another manifest", "Leave these behind.");
                entry.set_aside(Handling::Omit, finding);
            }
            Some(_) => {
                let reason = "an earlier manifest has the same name and other contents";
                let step = "Check only the manifests that the cluster uses.";
                entry.set_aside(Handling::HoldBack, NotChecked.because(reason, step));
            }
            None => self.original.insert(entry.id.clone(), entry.object.clone()),
        }
    }

    async fn add_missing_namespaces(&self, entries: &mut Vec<Entry>) -> anyhow::Result<()> {
        for name in DEFAULT_NAMESPACES {
            self.destination.apply(&namespace_object(name)).await?;
        }

        let moving = entries.iter().filter(|entry| entry.handling == Handling::Apply);
        let mut missing: BTreeSet<String> =
            moving.map(|entry| entry.id.namespace.clone()).collect();
        missing.retain(|name| {
            is_dns_label(name)
                && !DEFAULT_NAMESPACES.contains(&name.as_str())
                && self.original.find("", "Namespace", "", name).is_none()
        });

        for name in missing {
            let mut entry = Entry::new(namespace_object(&name), None);
            let step = "Create these first; --export includes them.";
            entry.findings.push(NeedsStep.because("it has objects, but no manifest", step));
            entries.push(entry);
        }
        Ok(())
    }

    async fn try_all(&mut self, entries: &mut [Entry]) -> anyhow::Result<()> {
        for entry in entries.iter_mut().filter(|entry| entry.handling == Handling::Apply) {
            self.try_one(entry).await.with_context(|| {
                format!("cannot check {}; is there free space in TMPDIR?", entry.id)
            })?;
        }
        Ok(())
    }

    async fn try_one(&mut self, entry: &mut Entry) -> Result<(), Status> {
        if let Some(finding) = self.why_not_served(entry) {
            entry.set_aside(Handling::HoldBack, finding);
            // Routes can be judged without their definition.
            self.moved.insert(entry.id.clone(), entry.object.clone());
            return Ok(());
        }

        match self.destination.apply(&entry.object).await {
            Ok(Accepted { object, warnings }) => {
                let step = "It applies with a warning. Change the field, or accept its effect.";
                entry.findings.extend(warnings.into_iter().map(|it| NeedsStep.because(it, step)));
                self.moved.insert(entry.id.clone(), object);
            }
            Err(status) if STORE_FAILURES.contains(&status.code) => return Err(status),
            Err(status) => {
                let finding = explain_refusal(&entry.object, status);
                entry.set_aside(Handling::HoldBack, finding);
            }
        }
        Ok(())
    }

    fn why_not_served(&self, entry: &Entry) -> Option<Finding> {
        let gvk = meta::gvk(&entry.object)?;
        if self.destination.is_namespaced(&gvk).is_some() {
            return None;
        }

        let reason = format!("{} is not served", gvk.api_version());
        Some(match self.destination.served_version(&gvk.group, &gvk.kind) {
            Some(version) => NeedsStep.because(reason, format!("Convert it to {version}.")),
            None => rules::missing_definition(&entry.id),
        })
    }

    /// Adds what would happen after the objects are applied.
    fn add_consequences(&self, source: &mut Source) {
        let mut of_components = self.destination.ask_components(&self.moved);
        let surroundings = Surroundings::new(&self.original, &self.moved, source.is_cluster);

        let mut seen = BTreeSet::new();
        for entry in &mut source.entries {
            // Of the manifests with one name, only the first was tried.
            let moved = self.moved.get(&entry.id).filter(|_| seen.insert(entry.id.clone()));
            let Some(object) = moved else { continue };

            entry.findings.extend(of_components.take(&entry.id));
            entry.findings.extend(self.moved.was_unreadable(&entry.id).then(unreadable));
            entry.findings.extend(rules::check(&entry.id, object, &surroundings));

            // A rule may raise the verdict of one of the server's warnings.
            entry.findings.sort_stable_by(|a, b| b.verdict.cmp(&a.verdict));
            let mut reasons = BTreeSet::new();
            entry.findings.retain(|finding| reasons.insert(finding.reason.clone()));

            if entry.verdict() == CannotMove {
                entry.handling = Handling::HoldBack;
            }
        }
    }
}

fn namespace_object(name: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}})
}

fn explain_refusal(object: &Value, status: Status) -> Finding {
    let text = object.to_string();

    if meta::at(object, &["sops"]).is_some() {
        NotChecked.because("it is encrypted with SOPS", RENDER)
    } else if ["${", "{{"].iter().any(|marker| status.message.contains(marker))
        || (status.code != 422 && text.contains(":\"${"))
    {
        NotChecked.because("it has variables", RENDER)
    } else if matches!(status.code, 403 | 404) {
        NeedsStep.because(status.message, "Provide what it refers to, or change it.")
    } else {
        let step =
            "The API server refuses it. Correct the field, or see docs/reference/compatibility.md.";
        CannotMove.because(status.message, step)
    }
}
