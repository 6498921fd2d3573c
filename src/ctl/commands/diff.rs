//! `ctl diff`: what an apply of files would change.
//!
//! Why by a dry run of the server: defaults, webhooks and merging are its business; what it says
//! is what would be. The texts are compared by `diff`, or by $KUBECTL_EXTERNAL_DIFF.

use clap::Args;

use crate::client::{Client, PatchKind, WriteOptions};
use crate::ctl::resource::manifests::Files;
use crate::ctl::resource::{self, Found};
use crate::ctl::session::Session;
use crate::ctl::temp_dir::Scratch;
use crate::object::schema::encode;
use crate::object::{Value, meta};

/// The exit code of a failure; 1 means that there are differences.
const EXIT_TROUBLE: i32 = 2;

/// Show what an apply would change: 0 for nothing, 1 for something
#[derive(Args, Clone, Debug)]
pub struct Diff {
    #[command(flatten)]
    files: Files,
    /// The way it works in any case; for those used to saying it
    #[arg(long)]
    server_side: bool,
    /// Take over fields that others manage
    #[arg(long)]
    force_conflicts: bool,
    /// Who would apply
    #[arg(long, value_name = "NAME", default_value = "kubectl")]
    field_manager: String,
}

impl Diff {
    /// Runs the verb.
    pub async fn run(&self, session: &Session) -> anyhow::Result<i32> {
        match self.compare(session).await {
            Ok(code) => Ok(code),
            Err(error) => {
                if let Some(text) = crate::ctl::errors::text(&error) {
                    eprintln!("{text}");
                }
                Ok(EXIT_TROUBLE)
            }
        }
    }

    async fn compare(&self, session: &Session) -> anyhow::Result<i32> {
        anyhow::ensure!(!self.files.filename.is_empty(), "must specify -f");
        let (live, merged) = (Scratch::new("LIVE")?, Scratch::new("MERGED")?);
        for one in resource::from_files(session, &self.files).await? {
            let (old, new) = self.states(session, &one).await?;
            let gvk = one.kind.gvk();
            let parts = [gvk.group, gvk.version, gvk.kind, one.namespace.clone(), one.name.clone()];
            let parts: Vec<String> = parts.into_iter().filter(|part| !part.is_empty()).collect();
            let name = parts.join(".");
            let (mut old, mut new) = (old.map(bare), bare(new));
            if one.kind.label() == "secret" {
                mask(old.as_mut(), &mut new);
            }
            if let Some(old) = old {
                live.write(&name, &encode::yaml(&old))?;
            }
            merged.write(&name, &encode::yaml(&new))?;
        }
        let program = std::env::var("KUBECTL_EXTERNAL_DIFF").unwrap_or_default();
        let mut words = program.split_whitespace();
        let mut command = tokio::process::Command::new(words.next().unwrap_or("diff"));
        match program.trim().is_empty() {
            true => command.args(["-u", "-N"]),
            false => command.args(words),
        };
        let ended = command.args([live.path(), merged.path()]).status().await;
        let ended = ended.map_err(|error| anyhow::anyhow!("failed to run \"diff\": {error}"))?;
        Ok(ended.code().unwrap_or(EXIT_TROUBLE))
    }

    /// The object as it is, if it is, and as it would be.
    async fn states(
        &self,
        session: &Session,
        one: &Found<'_>,
    ) -> anyhow::Result<(Option<Value>, Value)> {
        let target = session.target(one.kind, &one.namespace, &one.name);
        let live = match session.get(&target).await {
            Ok(live) => Some(live),
            Err(status) if status.is_not_found() => None,
            Err(status) => return Err(status.into()),
        };
        let options = WriteOptions {
            dry_run: true,
            force: self.force_conflicts,
            field_manager: self.field_manager.clone(),
            field_validation: "Strict".to_owned(),
        };
        let mut object = one.object.clone();
        meta::remove(&mut object, &["metadata", "managedFields"]);
        let merged = session.http.patch(&target, PatchKind::Apply, object, &options).await?;
        Ok((live, merged))
    }
}

fn bare(mut object: Value) -> Value {
    meta::remove(&mut object, &["metadata", "managedFields"]);
    object
}

/// Shows which values of a Secret differ, never what they are.
fn mask(mut old: Option<&mut Value>, new: &mut Value) {
    let keys = |object: Option<&Value>| -> Vec<String> {
        let data = object.and_then(|object| object.get("data")).and_then(Value::as_object);
        data.into_iter().flat_map(|data| data.keys().cloned()).collect()
    };
    let mut all = keys(old.as_deref());
    all.extend(keys(Some(new)));
    for key in all {
        let before = old.as_ref().and_then(|old| old["data"].get(&key).cloned());
        let after = new["data"].get(&key).cloned();
        let (one, other) = match before.is_some() && after.is_some() && before != after {
            true => ("*** (before)", "*** (after)"),
            false => ("***", "***"),
        };
        if let Some(value) = old.as_mut().and_then(|old| old["data"].get_mut(&key)) {
            *value = one.into();
        }
        if let Some(value) = new["data"].get_mut(&key) {
            *value = other.into();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn values_of_secrets_are_compared_and_hidden() {
        let mut old = json!({"data": {"same": "a", "changed": "b", "gone": "c"}});
        let mut new = json!({"data": {"same": "a", "changed": "d"}});
        mask(Some(&mut old), &mut new);
        assert_eq!(old["data"], json!({"same": "***", "changed": "*** (before)", "gone": "***"}));
        assert_eq!(new["data"], json!({"same": "***", "changed": "*** (after)"}));
    }
}
