//! `ctl edit`: opens an object in an editor and sends the changes as a merge patch.
//!
//! Sending only the difference means that concurrent changes to other fields, such as the status, do not
//! make the edit fail. A merge patch replaces whole lists, so a list that was modified concurrently is
//! shown to the user before it is overwritten.

use clap::Args;

use crate::cli::ctl::errors;
use crate::cli::ctl::output::notice;
use crate::cli::ctl::resource::manifests::Files;
use crate::cli::ctl::resource::mutation::{DryRun, MutationFlags};
use crate::cli::ctl::resource::{ObjectInfo, ObjectSelectionArgs};
use crate::cli::ctl::session::Session;
use crate::cli::ctl::temp_dir::TempDir;
use crate::client::{Client, PatchKind};
use crate::object::patch::merge;
use crate::object::schema::decode::{self, Validation};
use crate::object::schema::encode;
use crate::object::{Value, meta};

const EDIT_HEADER: &str = "# Please edit the object below. Lines beginning with a '#' will be ignored,\n\
                     # and an empty file will abort the edit. If an error occurs while saving this \
                     file will be\n# reopened with the relevant failures.\n#\n";
/// Maximum number of attempts on write conflicts (client-go's `DefaultRetry`).
const ATTEMPTS_MAX: usize = 5;

/// Arguments of `ctl edit`.
#[derive(Args, Clone, Debug)]
pub struct Edit {
    #[command(flatten)]
    selection: ObjectSelectionArgs,
    #[command(flatten)]
    files: Files,
    #[command(flatten)]
    mutation: MutationFlags,
}

impl Edit {
    pub async fn run(&self, session: &Session) -> anyhow::Result<i32> {
        let all = !self.selection.has_names();
        for info in self.selection.find(session, &self.files, all, false).await? {
            if !self.edit(session, &info).await? {
                return Ok(errors::EXIT_FAILURE);
            }
        }
        Ok(0)
    }

    /// Reopens the editor until the edit is saved or cancelled. Returns `false` if the user cancels after
    /// an error.
    async fn edit(&self, session: &Session, info: &ObjectInfo<'_>) -> anyhow::Result<bool> {
        let mut original = without_managed_fields(info.object.clone());
        let temp_dir = TempDir::new("clusterd-edit")?;
        let mut text = encode::yaml(&original);
        let mut error_comment = String::new();

        loop {
            let path =
                temp_dir.write("object.yaml", &format!("{EDIT_HEADER}{error_comment}{text}"))?;
            open_editor(&path).await?;
            let edited = crate::stdx::encoding::text::read(&path)?;
            let lines = edited.lines().filter(|line| !line.starts_with('#'));
            let edited: String = lines.map(|line| format!("{line}\n")).collect();

            if edited.trim().is_empty() {
                notice!("Edit cancelled, saved file was empty.");
                return Ok(error_comment.is_empty());
            }
            if edited == text {
                notice!("Edit cancelled, no changes made.");
                return Ok(error_comment.is_empty());
            }

            let result = self.submit_edited_object(session, info, &original, &edited).await;
            let Err(error) = result else { return Ok(true) };

            let message = errors::format_error(&error).unwrap_or_default();
            notice!("{message}");
            error_comment =
                message.lines().map(|line| format!("# {line}\n")).collect::<String>() + "#\n";
            text = edited;
            if let Ok(conflict) = error.downcast::<ListFieldConflict>() {
                text = encode::yaml(&conflict.merged);
                original = conflict.current;
            }
        }
    }

    async fn submit_edited_object(
        &self,
        session: &Session,
        info: &ObjectInfo<'_>,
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
            meta::name(&edited) == info.name && meta::namespace(&edited) == info.namespace,
            "At least one of apiVersion, kind and name was changed"
        );

        let Some(patch) = merge::between(original, &edited) else {
            return self.mutation.print_result(info.kind, original, "skipped");
        };
        let object = match self.mutation.dry_run {
            DryRun::Client => merge::apply(original, &patch),
            _ => self.patch(session, info, original, &patch).await?,
        };
        self.mutation.print_result(info.kind, &object, "edited")
    }

    /// Sends the merge patch, unless it replaces a list field that another client has modified since
    /// `original` was read.
    async fn patch(
        &self,
        session: &Session,
        info: &ObjectInfo<'_>,
        original: &Value,
        patch: &Value,
    ) -> anyhow::Result<Value> {
        let target = session.target(info.kind, &info.namespace, &info.name);
        let mut options = self.mutation.options("kubectl-edit");
        options.field_validation = "Strict".to_owned();
        let lists = replaced_list_paths(original, patch);

        let mut attempts = 0;
        loop {
            attempts += 1;
            let mut patch = patch.clone();
            if !lists.is_empty() {
                let current = without_managed_fields(session.get(&target).await?);
                // Add the resourceVersion as a precondition, so that a write after the conflict check is
                // detected.
                let revision = meta::resource_version(&current);
                meta::set(&mut patch, &["metadata", "resourceVersion"], revision);
                ListFieldConflict::check(original, current, &patch, &lists)?;
            }

            match session.http.patch(&target, PatchKind::Merge, patch, &options).await {
                Err(status) if status.is_conflict() && attempts < ATTEMPTS_MAX => {}
                response => return Ok(response?),
            }
        }
    }
}

/// Another client modified a list that the edit would replace.
#[derive(Debug, thiserror::Error)]
#[error(
    "the edit was not saved: it replaces a list that was modified concurrently. Current value:\n\
     {theirs}The editor now shows the live object with your edit applied. Merge in the changes\n\
     above and save, or exit without changes to cancel."
)]
struct ListFieldConflict {
    /// The current value of the modified lists, as YAML.
    theirs: String,
    /// The object as currently stored on the API server.
    current: Value,
    /// The live object with the user's edit applied.
    merged: Value,
}

impl ListFieldConflict {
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

fn without_managed_fields(mut object: Value) -> Value {
    meta::remove(&mut object, &["metadata", "managedFields"]);
    object
}

/// Returns the paths of the lists that a merge patch replaces or removes.
fn replaced_list_paths<'a>(old: &Value, patch: &'a Value) -> Vec<Vec<&'a str>> {
    if old.is_array() || patch.is_array() {
        return vec![Vec::new()];
    }
    let mut all = Vec::new();
    for (name, change) in patch.as_object().into_iter().flatten() {
        let below = replaced_list_paths(&old[name.as_str()], change).into_iter();
        all.extend(below.map(|path| [vec![name.as_str()], path].concat()));
    }
    all
}

async fn open_editor(path: &std::path::Path) -> anyhow::Result<()> {
    let set = |name: &str| std::env::var(name).ok().filter(|value| !value.trim().is_empty());
    let editor = set("KUBE_EDITOR").or_else(|| set("EDITOR")).unwrap_or_else(|| "vi".to_owned());

    // Run the editor through a shell, because `$KUBE_EDITOR` or `$EDITOR` may contain flags and quotes.
    let mut command = tokio::process::Command::new("sh");
    command.args(["-c", &format!("{editor} \"$0\"")]).arg(path);
    let status = command.status().await?;
    anyhow::ensure!(status.success(), "there was a problem with the editor {editor:?}");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn merge_patch_transforms_old_into_new() {
        let old = json!({"a": 1, "b": {"c": [1, 2], "d": "x"}, "e": 5});
        let new = json!({"a": 1, "b": {"c": [2], "d": "x"}, "f": {"g": 1}});
        let patch = merge::between(&old, &new).unwrap();
        assert_eq!(patch, json!({"b": {"c": [2]}, "e": null, "f": {"g": 1}}));
        assert_eq!(merge::apply(&old, &patch), new);
        assert_eq!(merge::between(&old, &old), None);
    }

    #[test]
    fn concurrently_modified_list_is_a_conflict() {
        let object = |image: &str, replicas: u32| {
            let containers = json!([{"name": "web", "image": image}]);
            json!({"spec": {"replicas": replicas, "containers": containers, "hosts": ["a"]}})
        };
        let original = object("web:1", 1);
        let mut edited = original.clone();
        edited["spec"]["containers"][0]["tty"] = json!(true);
        meta::remove(&mut edited, &["spec", "hosts"]);
        let patch = merge::between(&original, &edited).unwrap();
        let lists = replaced_list_paths(&original, &patch);
        assert_eq!(lists, [["spec", "containers"], ["spec", "hosts"]]);

        // Concurrent changes to fields outside the edit are allowed.
        assert!(ListFieldConflict::check(&original, object("web:1", 2), &patch, &lists).is_ok());
        let current = object("web:2", 2);
        let conflict =
            ListFieldConflict::check(&original, current.clone(), &patch, &lists).unwrap_err();
        assert_eq!(conflict.theirs, "spec:\n  containers:\n  - image: web:2\n    name: web\n");
        assert_eq!(conflict.merged["spec"]["replicas"], 2);
        assert_eq!(conflict.merged["spec"]["containers"], edited["spec"]["containers"]);
        assert_eq!(conflict.current, current);
    }
}
