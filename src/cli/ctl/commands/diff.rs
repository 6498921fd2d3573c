//! `ctl diff`: shows what applying manifests would change.
//!
//! The result comes from a server-side dry run, so it includes defaults, webhooks and merging. The two
//! versions are compared with `diff`, or with `$KUBECTL_EXTERNAL_DIFF`.

use clap::Args;

use crate::cli::ctl::apply::{ApplyFlags, DEFAULT_MANAGER};
use crate::cli::ctl::names::LAST_APPLIED;
use crate::cli::ctl::output::notice;
use crate::cli::ctl::resource::ObjectInfo;
use crate::cli::ctl::session::Session;
use crate::cli::ctl::temp_dir::TempDir;
use crate::client::WriteOptions;
use crate::object::schema::encode;
use crate::object::{Value, meta};

/// Exit code for errors. Exit code 1 means that there are differences.
const EXIT_ERROR: i32 = 2;

/// Arguments of `ctl diff`.
#[derive(Args, Clone, Debug)]
pub struct Diff {
    #[command(flatten)]
    flags: ApplyFlags,
    /// Name of the field manager for the dry-run apply
    #[arg(long, value_name = "NAME", default_value = DEFAULT_MANAGER)]
    field_manager: String,
}

impl Diff {
    pub async fn run(&self, session: &Session) -> anyhow::Result<i32> {
        match self.diff_against_live(session).await {
            Ok(code) => Ok(code),
            Err(error) => {
                if let Some(text) = crate::cli::ctl::errors::format_error(&error) {
                    notice!("{text}");
                }
                Ok(EXIT_ERROR)
            }
        }
    }

    async fn diff_against_live(&self, session: &Session) -> anyhow::Result<i32> {
        let live = TempDir::new("LIVE")?;
        let merged = TempDir::new("MERGED")?;

        for info in self.flags.manifests(session).await? {
            let (old, new) = self.live_and_merged(session, &info).await?;

            let gvk = info.kind.gvk();
            let parts =
                [gvk.group, gvk.version, gvk.kind, info.namespace.clone(), info.name.clone()];
            let parts: Vec<String> = parts.into_iter().filter(|part| !part.is_empty()).collect();
            let name = parts.join(".");

            let mut old = old.map(without_records);
            let mut new = without_records(new);
            if info.kind.qualified_name() == "secret" {
                mask_secret(old.as_mut(), &mut new);
            }

            if let Some(old) = old {
                live.write(&name, &encode::yaml(&old))?;
            }
            merged.write(&name, &encode::yaml(&new))?;
        }

        let program = std::env::var("KUBECTL_EXTERNAL_DIFF").unwrap_or_default();
        let mut args = program.split_whitespace();
        let mut command = tokio::process::Command::new(args.next().unwrap_or("diff"));
        match program.trim().is_empty() {
            true => command.args(["-u", "-N"]),
            false => command.args(args),
        };

        let status = command.args([live.path(), merged.path()]).status().await;
        let status = status.map_err(|error| anyhow::anyhow!("failed to run \"diff\": {error}"))?;
        Ok(status.code().unwrap_or(EXIT_ERROR))
    }

    /// Returns the live object, if it exists, and the object after a dry-run apply.
    async fn live_and_merged(
        &self,
        session: &Session,
        info: &ObjectInfo<'_>,
    ) -> anyhow::Result<(Option<Value>, Value)> {
        let target = session.target(info.kind, &info.namespace, &info.name);
        let live = match session.get(&target).await {
            Ok(live) => Some(live),
            Err(status) if status.is_not_found() => None,
            Err(status) => return Err(status.into()),
        };

        let options = WriteOptions {
            dry_run: true,
            field_manager: self.field_manager.clone(),
            field_validation: "Strict".to_owned(),
            ..WriteOptions::default()
        };
        let merged = self.flags.apply(session, info, &options).await?;
        Ok((live, merged))
    }
}

/// Removes the records of what was applied. The annotation would show the values of a Secret.
fn without_records(mut object: Value) -> Value {
    meta::remove(&mut object, &["metadata", "managedFields"]);
    meta::remove(&mut object, &LAST_APPLIED);

    if meta::annotations(&object).is_some_and(|rest| rest.is_empty()) {
        meta::remove(&mut object, &["metadata", "annotations"]);
    }
    object
}

/// Masks the values of a Secret, while still showing which of them differ.
fn mask_secret(mut old: Option<&mut Value>, new: &mut Value) {
    let keys = |object: Option<&Value>| -> Vec<String> {
        let data = object.and_then(|object| object.get("data")).and_then(Value::as_object);
        data.into_iter().flat_map(|data| data.keys().cloned()).collect()
    };
    let mut all = keys(old.as_deref());
    all.extend(keys(Some(new)));

    for key in all {
        let before = old.as_ref().and_then(|old| old["data"].get(&key).cloned());
        let after = new["data"].get(&key).cloned();
        let (old_mask, new_mask) = match before.is_some() && after.is_some() && before != after {
            true => ("*** (before)", "*** (after)"),
            false => ("***", "***"),
        };

        if let Some(value) = old.as_mut().and_then(|old| old["data"].get_mut(&key)) {
            *value = old_mask.into();
        }
        if let Some(value) = new["data"].get_mut(&key) {
            *value = new_mask.into();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn secret_values_are_masked_but_differences_remain_visible() {
        let mut old = json!({"data": {"same": "a", "changed": "b", "gone": "c"}});
        let mut new = json!({"data": {"same": "a", "changed": "d"}});
        mask_secret(Some(&mut old), &mut new);
        assert_eq!(old["data"], json!({"same": "***", "changed": "*** (before)", "gone": "***"}));
        assert_eq!(new["data"], json!({"same": "***", "changed": "*** (after)"}));
    }
}
