//! `ctl taint`: the taints of nodes, `KEY=VALUE:EFFECT` to set and `KEY:EFFECT-` to remove.
//!
//! Why the whole list is sent, on the version that was read: two effects of one key are two taints,
//! and a merge by key alone would lose one.

use clap::Args;
use serde_json::json;

use crate::ctl::resource::manifests::Files;
use crate::ctl::resource::mutation::{Change, report};
use crate::ctl::resource::{Choice, Found};
use crate::ctl::session::Session;
use crate::object::selector::{is_label_value, is_qualified_name};
use crate::object::{Value, meta};

/// Change the taints of nodes
#[derive(Args, Clone, Debug)]
pub struct Taint {
    /// nodes NAME…, then KEY=VALUE:EFFECT to set and KEY- or KEY:EFFECT- to remove
    #[command(flatten)]
    choice: Choice,
    /// All nodes
    #[arg(long)]
    all: bool,
    /// Replace the values of taints that are there already
    #[arg(long)]
    overwrite: bool,
    #[command(flatten)]
    change: Change,
}

const EFFECTS: [&str; 3] = ["NoSchedule", "PreferNoSchedule", "NoExecute"];

/// A taint; to remove one, its effect may be "" for any.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Spec {
    key: String,
    value: String,
    effect: String,
}

impl Spec {
    fn parse(text: &str) -> anyhow::Result<Self> {
        let wrong = |why: &str| anyhow::anyhow!("invalid taint spec: {text}{why}");
        let (pair, effect) = match text.split(':').collect::<Vec<_>>().as_slice() {
            [key] => (*key, ""),
            [pair, effect] => {
                anyhow::ensure!(
                    EFFECTS.contains(effect),
                    "invalid taint effect: {effect}, unsupported taint effect"
                );
                (*pair, *effect)
            }
            _ => return Err(wrong("")),
        };
        let (key, value) = match pair.split('=').collect::<Vec<_>>().as_slice() {
            [key, value] if !effect.is_empty() => (*key, *value),
            [key] => (*key, ""),
            _ => return Err(wrong("")),
        };
        if !is_qualified_name(key) {
            return Err(wrong(", the key is no qualified name"));
        }
        if !is_label_value(value) {
            return Err(wrong(", the value is no label value"));
        }
        Ok(Self { key: key.to_owned(), value: value.to_owned(), effect: effect.to_owned() })
    }

    fn read(taint: &Value) -> Self {
        let text = |field| meta::text(taint, &[field]).to_owned();
        Self { key: text("key"), value: text("value"), effect: text("effect") }
    }

    /// Whether this, as a wish to remove, means `other`.
    fn means(&self, other: &Self) -> bool {
        self.key == other.key && (self.effect.is_empty() || self.effect == other.effect)
    }

    fn shown(&self) -> String {
        match self.effect.as_str() {
            "" => self.key.clone(),
            effect => format!("{}:{effect}", self.key),
        }
    }
}

/// What the words ask for: taints to set and to remove.
#[derive(Debug, Default)]
struct Wish {
    set: Vec<Spec>,
    remove: Vec<Spec>,
}

impl Wish {
    fn parse(words: &[String]) -> anyhow::Result<Self> {
        let mut wish = Self::default();
        for word in words {
            if let Some(word) = word.strip_suffix('-') {
                wish.remove.push(Spec::parse(word)?);
                continue;
            }
            let spec = Spec::parse(word)?;
            anyhow::ensure!(!spec.effect.is_empty(), "invalid taint spec: {word}");
            anyhow::ensure!(
                !wish.set.iter().any(|known| spec.means(known)),
                "duplicated taints with the same key and effect: {}",
                spec.shown()
            );
            wish.set.push(spec);
        }
        let torn = wish.remove.iter().filter(|gone| wish.set.iter().any(|set| gone.means(set)));
        let torn: Vec<String> = torn.map(|one| format!("{}={}", one.key, one.effect)).collect();
        anyhow::ensure!(
            torn.is_empty(),
            "can not both modify and remove the following taint(s) in the same command: {}",
            torn.join(", ")
        );
        Ok(wish)
    }

    /// The new list of a node's taints (as they are, what is not touched) and what was done.
    fn apply(
        &self,
        node: &str,
        old: &[Value],
        overwrite: bool,
    ) -> anyhow::Result<(Vec<Value>, &'static str)> {
        let held: Vec<Spec> = old.iter().map(Spec::read).collect();
        let again: Vec<&str> = self
            .set
            .iter()
            .filter(|set| held.iter().any(|held| set.means(held)))
            .map(|set| set.key.as_str())
            .collect();
        anyhow::ensure!(
            overwrite || again.is_empty(),
            "node {node} already has {} taint(s) with same effect(s) and --overwrite is false",
            again.join(",")
        );
        let missing: Vec<String> = self
            .remove
            .iter()
            .filter(|gone| !held.iter().any(|held| gone.means(held)))
            .map(|gone| format!("taint {:?} not found", gone.shown()))
            .collect();
        match missing.as_slice() {
            [] => {}
            [one] => anyhow::bail!("{one}"),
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
        let touched =
            |held: &Spec| self.set.iter().chain(&self.remove).any(|wish| wish.means(held));
        let kept = old.iter().zip(&held).filter(|(_, held)| !touched(held));
        new.extend(kept.map(|(taint, _)| taint.clone()));
        let did = match (self.set.is_empty(), self.remove.is_empty()) {
            _ if overwrite => "modified",
            (false, false) => "modified",
            (false, true) => "tainted",
            _ => "untainted",
        };
        Ok((new, did))
    }
}

impl Taint {
    /// Runs the verb.
    pub async fn run(&self, session: &Session) -> anyhow::Result<i32> {
        let is_taint = |word: &String| word.contains(['=', ':']) || word.ends_with('-');
        let all = &self.choice.words;
        let at = all.iter().position(is_taint).unwrap_or(all.len());
        if let Some(late) = all[at..].iter().find(|word| !is_taint(word)) {
            anyhow::bail!("all resources must be specified before taint changes: {late}");
        }
        let (words, taints) = all.split_at(at);
        let first = words.first().ok_or_else(|| {
            anyhow::anyhow!("one or more resources must be specified as <resource> <name>")
        })?;
        anyhow::ensure!(!taints.is_empty(), "at least one taint update is required");
        let wish = Wish::parse(taints)?;
        let kind = first.split('/').next().unwrap_or("");
        anyhow::ensure!(
            session.kind(kind).await?.label() == "node",
            "invalid resource type {kind}, only node types are supported"
        );
        let chosen = self.all || !self.choice.selector.is_empty();
        anyhow::ensure!(
            !self.all || self.choice.selector.is_empty(),
            "setting 'all' parameter with a non empty selector is prohibited"
        );
        anyhow::ensure!(
            chosen || words.len() > 1 || first.contains('/'),
            "at least one resource name must be specified since 'all' parameter is not set"
        );
        let choice = Choice { words: words.to_vec(), ..self.choice.clone() };
        let mut code = 0;
        for one in choice.find(session, &Files::default(), self.all, false).await? {
            report(&mut code, self.write(session, &one, &wish).await)?;
        }
        Ok(code)
    }

    async fn write(&self, session: &Session, one: &Found<'_>, wish: &Wish) -> anyhow::Result<()> {
        let old = meta::at(&one.object, &["spec", "taints"]).and_then(Value::as_array);
        let old = old.map(Vec::as_slice).unwrap_or_default();
        let (new, did) = wish.apply(&one.name, old, self.overwrite)?;
        let patch = json!({
            "metadata": {"resourceVersion": meta::resource_version(&one.object)},
            "spec": {"taints": if new.is_empty() { Value::Null } else { new.into() }},
        });
        let object = self.change.merge(session, one, patch, "kubectl-taint").await?;
        self.change.tell(one.kind, &object, did)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wish(text: &str) -> anyhow::Result<Wish> {
        Wish::parse(&text.split(' ').map(str::to_owned).collect::<Vec<_>>())
    }

    fn apply(text: &str, overwrite: bool) -> Result<(String, &'static str), String> {
        let old = [
            json!({"key": "a", "value": "1", "effect": "NoSchedule", "timeAdded": "t"}),
            json!({"key": "a", "effect": "NoExecute"}),
        ];
        let done = wish(text).unwrap().apply("n", &old, overwrite);
        let (new, did) = done.map_err(|error| error.to_string())?;
        let shown = new.iter().map(|one| {
            let spec = Spec::read(one);
            format!("{}={}:{}", spec.key, spec.value, spec.effect)
        });
        Ok((shown.collect::<Vec<_>>().join(" "), did))
    }

    #[test]
    fn taints_are_told_apart_by_key_and_effect() {
        let (shown, did) = apply("b=2:NoSchedule", false).unwrap();
        assert_eq!((&*shown, did), ("b=2:NoSchedule a=1:NoSchedule a=:NoExecute", "tainted"));
        let (shown, did) = apply("a:NoExecute-", false).unwrap();
        assert_eq!((&*shown, did), ("a=1:NoSchedule", "untainted"));
        assert_eq!(apply("a- b:NoExecute", false).unwrap(), ("b=:NoExecute".into(), "modified"));
        assert_eq!(
            apply("a=2:NoSchedule", false).unwrap_err(),
            "node n already has a taint(s) with same effect(s) and --overwrite is false"
        );
        assert_eq!(apply("a=2:NoSchedule", true).unwrap().0, "a=2:NoSchedule a=:NoExecute");
        assert_eq!(apply("c-", false).unwrap_err(), "taint \"c\" not found");
    }

    #[test]
    fn wrong_taints_are_refused() {
        for wrong in ["a", "a=1", "a=1:Never", "a:NoSchedule a=1:NoSchedule", "a:NoExecute a-"] {
            assert!(wish(wrong).is_err(), "{wrong}");
        }
    }
}
