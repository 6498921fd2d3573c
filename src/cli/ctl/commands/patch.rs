//! `ctl patch`: applies a strategic merge, JSON merge or JSON patch.
//!
//! `--dry-run=client` is also sent as a server-side dry run, because only the server knows the list merge
//! keys of every kind.

use clap::{Args, ValueEnum};

use crate::cli::ctl::resource::manifests::Files;
use crate::cli::ctl::resource::mutation::{DryRun, MutationFlags, report_error};
use crate::cli::ctl::resource::{ObjectInfo, ObjectSelectionArgs};
use crate::cli::ctl::session::Session;
use crate::client::{Client, PatchKind};
use crate::object::Value;
use crate::object::schema::decode::{self, Validation};

/// Arguments of `ctl patch`.
#[derive(Args, Clone, Debug)]
pub struct Patch {
    #[command(flatten)]
    selection: ObjectSelectionArgs,
    #[command(flatten)]
    files: Files,
    /// Patch to apply, as JSON or YAML
    #[arg(long, short = 'p', value_name = "PATCH", conflicts_with = "patch_file")]
    patch: Option<String>,
    /// Read the patch from this file
    #[arg(long, value_name = "FILE")]
    patch_file: Option<std::path::PathBuf>,
    /// Patch type
    #[arg(long = "type", value_enum, default_value = "strategic")]
    kind: PatchType,
    /// Subresource to patch, such as status or scale
    #[arg(long, value_name = "NAME", default_value = "", hide_default_value = true)]
    subresource: String,
    #[command(flatten)]
    mutation: MutationFlags,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum PatchType {
    /// JSON patch (RFC 6902): a list of operations
    Json,
    /// JSON merge patch (RFC 7386): lists are replaced
    Merge,
    /// Strategic merge patch: lists are merged by key
    Strategic,
}

impl Patch {
    pub async fn run(&self, session: &Session) -> anyhow::Result<i32> {
        let text = match (&self.patch, &self.patch_file) {
            (Some(text), _) => text.clone(),
            (None, Some(path)) => crate::stdx::encoding::text::read(path)
                .map_err(|error| anyhow::anyhow!("unable to read patch file: {error}"))?,
            (None, None) => anyhow::bail!(
                "must specify --patch or --patch-file containing the contents of the patch"
            ),
        };
        let patch = decode::yaml(text.as_bytes(), None, Validation::Ignore)
            .map_err(|status| anyhow::anyhow!("unable to parse {text:?}: {}", status.message))?;

        let found = self.selection.find(session, &self.files, false, false).await?;
        anyhow::ensure!(!found.is_empty(), "no objects passed to patch");

        let mut code = 0;
        for info in &found {
            report_error(&mut code, self.patch(session, info, &patch.value).await)?;
        }
        Ok(code)
    }

    async fn patch(
        &self,
        session: &Session,
        info: &ObjectInfo<'_>,
        patch: &Value,
    ) -> anyhow::Result<()> {
        let kind = match self.kind {
            PatchType::Json => PatchKind::Json,
            PatchType::Merge => PatchKind::Merge,
            PatchType::Strategic => PatchKind::Strategic,
        };
        let target = session.target(info.kind, &info.namespace, &info.name).sub(&self.subresource);
        let mut options = self.mutation.options("kubectl-patch");
        options.dry_run = self.mutation.dry_run != DryRun::None;

        let old = match self.subresource.as_str() {
            "" => info.object.clone(),
            _ => session.get(&target).await?,
        };
        let new = session.http.patch(&target, kind, patch.clone(), &options).await?;
        let operation = if new == old { "patched (no change)" } else { "patched" };
        self.mutation.print_result(info.kind, &new, operation)
    }
}
