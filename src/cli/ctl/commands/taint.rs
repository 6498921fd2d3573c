//! `ctl taint`: adds (`KEY=VALUE:EFFECT`) and removes (`KEY:EFFECT-`) node taints.
//!
//! The node's whole taint list is replaced, with its resourceVersion as a precondition. Taints are
//! identified by key and effect, so merging by key alone could drop one.

use clap::Args;
use serde_json::json;

use crate::cli::ctl::resource::manifests::Files;
use crate::cli::ctl::resource::mutation::{MutationFlags, report_error};
use crate::cli::ctl::resource::{ObjectInfo, ObjectSelectionArgs};
use crate::cli::ctl::session::Session;
use crate::object::selector::{is_label_value, is_qualified_name};
use crate::object::well_known::TAINT_EFFECTS;
use crate::object::{Value, meta};

/// Arguments of `ctl taint`.
#[derive(Args, Clone, Debug)]
pub struct Taint {
    /// nodes NAME…, followed by KEY=VALUE:EFFECT to add, or KEY- or KEY:EFFECT- to remove
    #[command(flatten)]
    selection: ObjectSelectionArgs,
    /// Select all nodes
    #[arg(long)]
    all: bool,
    /// Allow existing taints to be overwritten
    #[arg(long)]
    overwrite: bool,
    #[command(flatten)]
    mutation: MutationFlags,
}

/// A parsed taint argument. In a removal, an empty effect matches every effect.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct TaintSpec {
    key: String,
    value: String,
    effect: String,
}

impl TaintSpec {
    fn parse(text: &str) -> anyhow::Result<Self> {
        let invalid = |reason: &str| anyhow::anyhow!("invalid taint spec: {text}{reason}");
        let (pair, effect) = match text.split(':').collect::<Vec<_>>().as_slice() {
            [key] => (*key, ""),
            [pair, effect] => {
                anyhow::ensure!(
                    TAINT_EFFECTS.contains(effect),
                    "invalid taint effect: {effect}, unsupported taint effect"
                );
                (*pair, *effect)
            }
            _ => return Err(invalid("")),
        };

        let (key, value) = match pair.split('=').collect::<Vec<_>>().as_slice() {
            [key, value] if !effect.is_empty() => (*key, *value),
            [key] => (*key, ""),
            _ => return Err(invalid("")),
        };

        if !is_qualified_name(key) {
            return Err(invalid(", the key is not a valid qualified name"));
        }
        if !is_label_value(value) {
            return Err(invalid(", the value is not a valid label value"));
        }
        Ok(Self { key: key.to_owned(), value: value.to_owned(), effect: effect.to_owned() })
    }

    fn from_json(taint: &Value) -> Self {
        let crate::model::view::nodes::Taint { key, value, effect } =
            crate::model::view::read(taint);
        Self { key, value, effect }
    }

    /// Returns whether the taint `other` has this taint's key and, if this taint specifies an effect, its
    /// effect.
    fn matches(&self, other: &Self) -> bool {
        self.key == other.key && (self.effect.is_empty() || self.effect == other.effect)
    }

    fn describe(&self) -> String {
        match self.effect.as_str() {
            "" => self.key.clone(),
            effect => format!("{}:{effect}", self.key),
        }
    }
}

/// The taints to add and to remove.
#[derive(Debug, Default)]
struct TaintChanges {
    set: Vec<TaintSpec>,
    remove: Vec<TaintSpec>,
}

impl TaintChanges {
    fn parse(args: &[String]) -> anyhow::Result<Self> {
        let mut changes = Self::default();
        for arg in args {
            if let Some(arg) = arg.strip_suffix('-') {
                changes.remove.push(TaintSpec::parse(arg)?);
                continue;
            }

            let spec = TaintSpec::parse(arg)?;
            anyhow::ensure!(!spec.effect.is_empty(), "invalid taint spec: {arg}");
            anyhow::ensure!(
                !changes.set.iter().any(|known| spec.matches(known)),
                "duplicated taints with the same key and effect: {}",
                spec.describe()
            );
            changes.set.push(spec);
        }

        let conflicts = changes
            .remove
            .iter()
            .filter(|removal| changes.set.iter().any(|set| removal.matches(set)));
        let conflicts: Vec<String> =
            conflicts.map(|item| format!("{}={}", item.key, item.effect)).collect();
        anyhow::ensure!(
            conflicts.is_empty(),
            "can not both modify and remove the following taint(s) in the same command: {}",
            conflicts.join(", ")
        );
        Ok(changes)
    }

    /// Returns the node's new taints and the verb for the result message, such as "tainted". Unaffected
    /// taints are copied as is.
    fn apply(
        &self,
        node: &str,
        old: &[Value],
        overwrite: bool,
    ) -> anyhow::Result<(Vec<Value>, &'static str)> {
        let existing: Vec<TaintSpec> = old.iter().map(TaintSpec::from_json).collect();
        let duplicates: Vec<&str> = self
            .set
            .iter()
            .filter(|set| existing.iter().any(|existing| set.matches(existing)))
            .map(|set| set.key.as_str())
            .collect();
        anyhow::ensure!(
            overwrite || duplicates.is_empty(),
            "node {node} already has {} taint(s) with same effect(s) and --overwrite is false",
            duplicates.join(",")
        );

        let missing: Vec<String> = self
            .remove
            .iter()
            .filter(|removal| !existing.iter().any(|existing| removal.matches(existing)))
            .map(|removal| format!("taint {:?} not found", removal.describe()))
            .collect();
        match missing.as_slice() {
            [] => {}
            [item] => anyhow::bail!("{item}"),
            many => anyhow::bail!("[{}]", many.join(", ")),
        }

        let mut new: Vec<Value> = self
            .set
            .iter()
            .map(|set| {
                let mut taint = json!({"key": set.key, "effect": set.effect});
                if !set.value.is_empty() {
                    taint["value"] = json!(set.value);
                }
                taint
            })
            .collect();

        let touched = |existing: &TaintSpec| {
            self.set.iter().chain(&self.remove).any(|spec| spec.matches(existing))
        };
        let unchanged = old.iter().zip(&existing).filter(|(_, existing)| !touched(existing));
        new.extend(unchanged.map(|(taint, _)| taint.clone()));

        let operation = match (self.set.is_empty(), self.remove.is_empty()) {
            _ if overwrite => "modified",
            (false, false) => "modified",
            (false, true) => "tainted",
            _ => "untainted",
        };
        Ok((new, operation))
    }
}

impl Taint {
    pub async fn run(&self, session: &Session) -> anyhow::Result<i32> {
        let is_taint = |arg: &String| arg.contains(['=', ':']) || arg.ends_with('-');
        let all = &self.selection.args;
        let index = all.iter().position(is_taint).unwrap_or(all.len());
        if let Some(misplaced) = all[index..].iter().find(|arg| !is_taint(arg)) {
            anyhow::bail!("all resources must be specified before taint changes: {misplaced}");
        }

        let (args, taints) = all.split_at(index);
        let first = args.first().ok_or_else(|| {
            anyhow::anyhow!("one or more resources must be specified as <resource> <name>")
        })?;
        anyhow::ensure!(!taints.is_empty(), "at least one taint update is required");
        let changes = TaintChanges::parse(taints)?;

        let kind = first.split('/').next().unwrap_or("");
        anyhow::ensure!(
            session.kind(kind).await?.qualified_name() == "node",
            "invalid resource type {kind}, only node types are supported"
        );

        let has_selector = self.all || !self.selection.selector.is_empty();
        anyhow::ensure!(
            !self.all || self.selection.selector.is_empty(),
            "setting 'all' parameter with a non empty selector is prohibited"
        );
        anyhow::ensure!(
            has_selector || args.len() > 1 || first.contains('/'),
            "at least one resource name must be specified since 'all' parameter is not set"
        );

        let selection = ObjectSelectionArgs { args: args.to_vec(), ..self.selection.clone() };
        let mut code = 0;
        for item in selection.find(session, &Files::default(), self.all, false).await? {
            report_error(&mut code, self.update_node_taints(session, &item, &changes).await)?;
        }
        Ok(code)
    }

    async fn update_node_taints(
        &self,
        session: &Session,
        item: &ObjectInfo<'_>,
        changes: &TaintChanges,
    ) -> anyhow::Result<()> {
        let old = meta::at(&item.object, &["spec", "taints"]).and_then(Value::as_array);
        let old = old.map(Vec::as_slice).unwrap_or_default();
        let (new, operation) = changes.apply(&item.name, old, self.overwrite)?;

        let patch = json!({
            "metadata": {"resourceVersion": meta::resource_version(&item.object)},
            "spec": {"taints": if new.is_empty() { Value::Null } else { new.into() }},
        });
        let object = self.mutation.merge(session, item, patch, "kubectl-taint").await?;
        self.mutation.print_result(item.kind, &object, operation)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_taint_changes(text: &str) -> anyhow::Result<TaintChanges> {
        TaintChanges::parse(&text.split(' ').map(str::to_owned).collect::<Vec<_>>())
    }

    fn apply_to_sample_taints(
        text: &str,
        overwrite: bool,
    ) -> Result<(String, &'static str), String> {
        let old = [
            json!({"key": "a", "value": "1", "effect": "NoSchedule", "timeAdded": "t"}),
            json!({"key": "a", "effect": "NoExecute"}),
        ];
        let done = parse_taint_changes(text).unwrap().apply("n", &old, overwrite);
        let (new, operation) = done.map_err(|error| error.to_string())?;
        let label = new.iter().map(|item| {
            let spec = TaintSpec::from_json(item);
            format!("{}={}:{}", spec.key, spec.value, spec.effect)
        });
        Ok((label.collect::<Vec<_>>().join(" "), operation))
    }

    #[test]
    fn taints_are_identified_by_key_and_effect() {
        let (label, operation) = apply_to_sample_taints("b=2:NoSchedule", false).unwrap();
        assert_eq!((&*label, operation), ("b=2:NoSchedule a=1:NoSchedule a=:NoExecute", "tainted"));
        let (label, operation) = apply_to_sample_taints("a:NoExecute-", false).unwrap();
        assert_eq!((&*label, operation), ("a=1:NoSchedule", "untainted"));
        assert_eq!(
            apply_to_sample_taints("a- b:NoExecute", false).unwrap(),
            ("b=:NoExecute".into(), "modified")
        );
        assert_eq!(
            apply_to_sample_taints("a=2:NoSchedule", false).unwrap_err(),
            "node n already has a taint(s) with same effect(s) and --overwrite is false"
        );
        assert_eq!(
            apply_to_sample_taints("a=2:NoSchedule", true).unwrap().0,
            "a=2:NoSchedule a=:NoExecute"
        );
        assert_eq!(apply_to_sample_taints("c-", false).unwrap_err(), "taint \"c\" not found");
    }

    #[test]
    fn invalid_taints_are_rejected() {
        for invalid in ["a", "a=1", "a=1:Never", "a:NoSchedule a=1:NoSchedule", "a:NoExecute a-"] {
            assert!(parse_taint_changes(invalid).is_err(), "{invalid}");
        }
    }
}
