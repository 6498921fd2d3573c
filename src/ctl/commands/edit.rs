//! `ctl edit`: an object in an editor, and what was changed back to the server.
//!
//! Why only the difference is sent: the object moves on while somebody thinks, and a status that
//! changed meanwhile must not make the edit fail. Lists go as a whole: one that somebody else has
//! changed is shown before it is replaced, for an edit must not undo what its author never saw.

use clap::Args;
use serde_json::json;

use crate::client::{Client, PatchKind};
use crate::ctl::errors;
use crate::ctl::resource::manifests::Files;
use crate::ctl::resource::mutation::{Change, DryRun};
use crate::ctl::resource::{Choice, Found};
use crate::ctl::session::Session;
use crate::ctl::temp_dir::Scratch;
use crate::object::patch::merge;
use crate::object::schema::decode::{self, Validation};
use crate::object::schema::encode;
use crate::object::{Map, Value, meta};

const ABOUT: &str = "# Please edit the object below. Lines beginning with a '#' will be ignored,\n\
                     # and an empty file will abort the edit. If an error occurs while saving this \
                     file will be\n# reopened with the relevant failures.\n#\n";
/// How often an edit is sent while others write the same object (client-go's `DefaultRetry`).
const ATTEMPTS_MAX: usize = 5;

/// Change an object in an editor ($KUBE_EDITOR, $EDITOR or vi)
#[derive(Args, Clone, Debug)]
pub struct Edit {
    #[command(flatten)]
    choice: Choice,
    #[command(flatten)]
    files: Files,
    #[command(flatten)]
    change: Change,
}

impl Edit {
    /// Runs the verb.
    pub async fn run(&self, session: &Session) -> anyhow::Result<i32> {
        let all = !self.choice.has_names();
        for one in self.choice.find(session, &self.files, all, false).await? {
            if !self.edit(session, &one).await? {
                return Ok(crate::ctl::EXIT_FAILURE);
            }
        }
        Ok(0)
    }

    /// Opens the editor until it is done; `false` when that is without success.
    async fn edit(&self, session: &Session, one: &Found<'_>) -> anyhow::Result<bool> {
        let mut original = readable(one.object.clone());
        let scratch = Scratch::new("clusterd-edit")?;
        let mut text = encode::yaml(&original);
        let mut failed = String::new();
        loop {
            let path = scratch.write("object.yaml", &format!("{ABOUT}{failed}{text}"))?;
            open_editor(&path).await?;
            let edited = std::fs::read_to_string(&path)?;
            let lines = edited.lines().filter(|line| !line.starts_with('#'));
            let edited: String = lines.map(|line| format!("{line}\n")).collect();
            if edited.trim().is_empty() {
                eprintln!("Edit cancelled, saved file was empty.");
                return Ok(failed.is_empty());
            }
            if edited == text {
                eprintln!("Edit cancelled, no changes made.");
                return Ok(failed.is_empty());
            }
            let result = self.send(session, one, &original, &edited).await;
            let Err(error) = result else { return Ok(true) };
            let said = errors::text(&error).unwrap_or_default();
            eprintln!("{said}");
            failed = said.lines().map(|line| format!("# {line}\n")).collect::<String>() + "#\n";
            text = edited;
            if let Ok(overtaken) = error.downcast::<Overtaken>() {
                text = encode::yaml(&overtaken.merged);
                original = overtaken.current;
            }
        }
    }

    async fn send(
        &self,
        session: &Session,
        one: &Found<'_>,
        original: &Value,
        edited: &str,
    ) -> anyhow::Result<()> {
        let parsed = decode::yaml(edited.as_bytes(), None, Validation::Ignore);
        let edited = parsed.map_err(|status| anyhow::anyhow!("{}", status.message))?.value;
        for field in ["apiVersion", "kind"] {
            anyhow::ensure!(
                edited.get(field) == original.get(field),
                "{field} of an object cannot be changed"
            );
        }
        anyhow::ensure!(
            meta::name(&edited) == one.name && meta::namespace(&edited) == one.namespace,
            "At least one of apiVersion, kind and name was changed"
        );
        let Some(patch) = difference(original, &edited) else {
            return self.change.tell(one.kind, original, "skipped");
        };
        let object = match self.change.dry_run {
            DryRun::Client => merge::apply(original, &patch),
            _ => self.patch(session, one, original, &patch).await?,
        };
        self.change.tell(one.kind, &object, "edited")
    }

    /// Sends a patch, unless lists that it replaces are no longer those of `original`.
    async fn patch(
        &self,
        session: &Session,
        one: &Found<'_>,
        original: &Value,
        patch: &Value,
    ) -> anyhow::Result<Value> {
        let target = session.target(one.kind, &one.namespace, &one.name);
        let mut options = self.change.options("kubectl-edit");
        options.field_validation = "Strict".to_owned();
        let lists = lists(original, patch);
        let mut attempts = 0;
        loop {
            attempts += 1;
            let mut patch = patch.clone();
            if !lists.is_empty() {
                let current = readable(session.get(&target).await?);
                // What was compared is what is changed: a write between the two is a conflict.
                let revision = meta::resource_version(&current);
                meta::set(&mut patch, &["metadata", "resourceVersion"], revision);
                Overtaken::check(original, current, &patch, &lists)?;
            }
            match session.http.patch(&target, PatchKind::Merge, patch, &options).await {
                Err(status) if status.is_conflict() && attempts < ATTEMPTS_MAX => {}
                answer => return Ok(answer?),
            }
        }
    }
}

/// Somebody else has changed lists that an edit would replace.
#[derive(Debug, thiserror::Error)]
#[error(
    "nothing was sent: somebody else has changed what you would replace. It is now:\n{theirs}The \
     editor shows the object as it is now, with your version in it. Add what you need of theirs\n\
     and save; saved as it stands, nothing is sent."
)]
struct Overtaken {
    /// Their lists, as YAML.
    theirs: String,
    /// The object as it is now …
    current: Value,
    /// … and with what was edited in it.
    merged: Value,
}

impl Overtaken {
    fn check(
        original: &Value,
        current: Value,
        patch: &Value,
        lists: &[Vec<&str>],
    ) -> Result<(), Self> {
        let mut theirs = Value::Null;
        for path in lists {
            let now = meta::at(&current, path);
            if now != meta::at(original, path) {
                meta::set(&mut theirs, path, now.cloned().unwrap_or_default());
            }
        }
        if theirs.is_null() {
            return Ok(());
        }
        let merged = merge::apply(&current, patch);
        Err(Self { theirs: encode::yaml(&theirs), current, merged })
    }
}

/// Without what is no one's to edit.
fn readable(mut object: Value) -> Value {
    meta::remove(&mut object, &["metadata", "managedFields"]);
    object
}

/// The paths of the lists that a merge patch replaces or removes.
fn lists<'a>(old: &Value, patch: &'a Value) -> Vec<Vec<&'a str>> {
    if old.is_array() || patch.is_array() {
        return vec![Vec::new()];
    }
    let mut all = Vec::new();
    for (name, change) in patch.as_object().into_iter().flatten() {
        let below = lists(&old[name.as_str()], change).into_iter();
        all.extend(below.map(|path| [vec![name.as_str()], path].concat()));
    }
    all
}

async fn open_editor(path: &std::path::Path) -> anyhow::Result<()> {
    let set = |name: &str| std::env::var(name).ok().filter(|value| !value.trim().is_empty());
    let editor = set("KUBE_EDITOR").or_else(|| set("EDITOR")).unwrap_or_else(|| "vi".to_owned());
    // By a shell, as the variable may hold flags and quotes.
    let mut command = tokio::process::Command::new("sh");
    command.args(["-c", &format!("{editor} \"$0\"")]).arg(path);
    let ended = command.status().await?;
    anyhow::ensure!(ended.success(), "there was a problem with the editor {editor:?}");
    Ok(())
}

/// The merge patch that leads from one value to another; lists are replaced as a whole.
fn difference(old: &Value, new: &Value) -> Option<Value> {
    let (Value::Object(before), Value::Object(after)) = (old, new) else {
        return (old != new).then(|| new.clone());
    };
    let mut patch = Map::new();
    for (name, value) in after {
        let change = match before.get(name) {
            Some(held) => difference(held, value),
            None => Some(value.clone()),
        };
        patch.extend(change.map(|change| (name.clone(), change)));
    }
    let gone = before.keys().filter(|name| !after.contains_key(*name));
    patch.extend(gone.map(|name| (name.clone(), Value::Null)));
    (!patch.is_empty()).then(|| json!(patch))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_difference_leads_from_one_to_the_other() {
        let old = json!({"a": 1, "b": {"c": [1, 2], "d": "x"}, "e": 5});
        let new = json!({"a": 1, "b": {"c": [2], "d": "x"}, "f": {"g": 1}});
        let patch = difference(&old, &new).unwrap();
        assert_eq!(patch, json!({"b": {"c": [2]}, "e": null, "f": {"g": 1}}));
        assert_eq!(merge::apply(&old, &patch), new);
        assert_eq!(difference(&old, &old), None);
    }

    #[test]
    fn a_list_that_somebody_else_has_changed_is_shown_and_not_replaced() {
        let object = |image: &str, replicas: u32| {
            let containers = json!([{"name": "web", "image": image}]);
            json!({"spec": {"replicas": replicas, "containers": containers, "hosts": ["a"]}})
        };
        let original = object("web:1", 1);
        let mut edited = original.clone();
        edited["spec"]["containers"][0]["tty"] = json!(true);
        meta::remove(&mut edited, &["spec", "hosts"]);
        let patch = difference(&original, &edited).unwrap();
        let lists = lists(&original, &patch);
        assert_eq!(lists, [["spec", "containers"], ["spec", "hosts"]]);

        // What the edit does not replace may change.
        assert!(Overtaken::check(&original, object("web:1", 2), &patch, &lists).is_ok());
        let current = object("web:2", 2);
        let overtaken = Overtaken::check(&original, current.clone(), &patch, &lists).unwrap_err();
        assert_eq!(overtaken.theirs, "spec:\n  containers:\n  - image: web:2\n    name: web\n");
        assert_eq!(overtaken.merged["spec"]["replicas"], 2);
        assert_eq!(overtaken.merged["spec"]["containers"], edited["spec"]["containers"]);
        assert_eq!(overtaken.current, current);
    }
}
