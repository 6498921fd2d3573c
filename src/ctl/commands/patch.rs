//! `ctl patch`: changes parts of objects, in any of the three patch formats.
//!
//! Why the server applies also a dry run by the client: it alone knows how the lists of each kind
//! merge; nothing is stored.

use clap::{Args, ValueEnum};

use crate::client::{Client, PatchKind};
use crate::ctl::resource::manifests::Files;
use crate::ctl::resource::mutation::{Change, DryRun, report};
use crate::ctl::resource::{Choice, Found};
use crate::ctl::session::Session;
use crate::object::Value;
use crate::object::schema::decode::{self, Validation};

/// Change parts of objects
#[derive(Args, Clone, Debug)]
pub struct Patch {
    #[command(flatten)]
    choice: Choice,
    #[command(flatten)]
    files: Files,
    /// The patch, as JSON or YAML
    #[arg(long, short = 'p', value_name = "PATCH", conflicts_with = "patch_file")]
    patch: Option<String>,
    /// The same from a file
    #[arg(long, value_name = "FILE")]
    patch_file: Option<std::path::PathBuf>,
    /// The format of the patch
    #[arg(long = "type", value_enum, default_value = "strategic")]
    kind: How,
    /// Change this part of the object, as in status or scale
    #[arg(long, value_name = "NAME", default_value = "", hide_default_value = true)]
    subresource: String,
    #[command(flatten)]
    change: Change,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum How {
    /// A list of operations
    Json,
    /// What is to be merged; lists are replaced
    Merge,
    /// The same; lists are merged by their keys
    Strategic,
}

impl Patch {
    /// Runs the verb.
    pub async fn run(&self, session: &Session) -> anyhow::Result<i32> {
        let text = match (&self.patch, &self.patch_file) {
            (Some(text), _) => text.clone(),
            (None, Some(path)) => std::fs::File::open(path)
                .and_then(crate::stdx::text::read)
                .map_err(|error| anyhow::anyhow!("unable to read patch file: {error}"))?,
            (None, None) => anyhow::bail!(
                "must specify --patch or --patch-file containing the contents of the patch"
            ),
        };
        let patch = decode::yaml(text.as_bytes(), None, Validation::Ignore)
            .map_err(|status| anyhow::anyhow!("unable to parse {text:?}: {}", status.message))?;
        let found = self.choice.find(session, &self.files, false, false).await?;
        anyhow::ensure!(!found.is_empty(), "no objects passed to patch");
        let mut code = 0;
        for one in &found {
            report(&mut code, self.patch(session, one, &patch.value).await)?;
        }
        Ok(code)
    }

    async fn patch(&self, session: &Session, one: &Found<'_>, patch: &Value) -> anyhow::Result<()> {
        let kind = match self.kind {
            How::Json => PatchKind::Json,
            How::Merge => PatchKind::Merge,
            How::Strategic => PatchKind::Strategic,
        };
        let target = session.target(one.kind, &one.namespace, &one.name).sub(&self.subresource);
        let mut options = self.change.options("kubectl-patch");
        options.dry_run = self.change.dry_run != DryRun::None;
        let old = match self.subresource.as_str() {
            "" => one.object.clone(),
            _ => session.get(&target).await?,
        };
        let new = session.http.patch(&target, kind, patch.clone(), &options).await?;
        let did = if new == old { "patched (no change)" } else { "patched" };
        self.change.tell(one.kind, &new, did)
    }
}
