//! Flags and helpers shared by commands that modify objects.
//!
//! They keep `--dry-run` and `--output` consistent across commands. With `--dry-run=client`, the patch is
//! applied locally instead of being sent.

use clap::{Args, ValueEnum};

use crate::cli::ctl::errors;
use crate::cli::ctl::output::{self, OutputFormat, notice};
use crate::cli::ctl::resource::ObjectInfo;
use crate::cli::ctl::resource::discovery::Kind;
use crate::cli::ctl::session::Session;
use crate::client::{Client, PatchKind, WriteOptions};
use crate::object::patch::{merge, strategic};
use crate::object::{Value, meta, schema};

/// The value of `--dry-run`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum DryRun {
    /// Persist the change
    #[default]
    #[value(alias = "false")]
    None,
    /// Print the result without sending the change
    #[value(alias = "true")]
    Client,
    /// Validate on the server without persisting the change
    Server,
}

impl DryRun {
    /// Returns the suffix for result messages, such as " (dry run)".
    pub const fn suffix(self) -> &'static str {
        match self {
            Self::None => "",
            Self::Client => " (dry run)",
            Self::Server => " (server dry run)",
        }
    }
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Validation {
    #[value(alias = "true")]
    Strict,
    Warn,
    #[value(alias = "false")]
    Ignore,
}

/// The `--validate` flag.
#[derive(Args, Clone, Debug)]
pub struct ValidateFlag {
    /// How to treat unknown fields; true is strict, and false is ignore
    #[arg(long, global = true, value_enum, value_name = "MODE", default_value = "strict")]
    #[arg(num_args = 0..=1, default_missing_value = "strict", require_equals = true)]
    validate: Validation,
}

impl ValidateFlag {
    /// Returns the value of the `fieldValidation` parameter.
    pub fn parameter(&self) -> String {
        let name = match self.validate {
            Validation::Strict => "Strict",
            Validation::Warn => "Warn",
            Validation::Ignore => "Ignore",
        };
        name.to_owned()
    }
}

/// Flags of commands that modify objects.
#[derive(Args, Clone, Debug, Default)]
pub struct MutationFlags {
    /// Preview the change without persisting it
    #[arg(long, value_enum, default_value = "none", hide_default_value = true)]
    #[arg(num_args = 0..=1, default_missing_value = "client")]
    pub dry_run: DryRun,
    /// Print the resulting object in this format: json, yaml or name
    #[arg(long, short = 'o', value_name = "FORMAT", default_value = "", hide_default_value = true)]
    pub output: OutputFormat,
    /// Name of the field manager recorded in managedFields
    #[arg(long, value_name = "NAME", default_value = "", hide_default_value = true)]
    pub field_manager: String,
}

impl MutationFlags {
    /// Returns write options. `manager` is the field manager unless `--field-manager` overrides it.
    pub fn options(&self, manager: &str) -> WriteOptions {
        let named = self.field_manager.as_str();
        WriteOptions {
            dry_run: self.dry_run == DryRun::Server,
            field_manager: if named.is_empty() { manager } else { named }.to_owned(),
            ..WriteOptions::default()
        }
    }

    /// Applies a JSON merge patch and returns the resulting object.
    pub async fn merge(
        &self,
        session: &Session,
        info: &ObjectInfo<'_>,
        patch: Value,
        manager: &str,
    ) -> anyhow::Result<Value> {
        if self.dry_run == DryRun::Client {
            return Ok(merge::apply(&info.object, &patch));
        }

        let target = session.target(info.kind, &info.namespace, &info.name);
        let options = self.options(manager);
        Ok(session.http.patch(&target, PatchKind::Merge, patch, &options).await?)
    }

    /// Applies a strategic merge patch and returns the resulting object.
    pub async fn strategic(
        &self,
        session: &Session,
        info: &ObjectInfo<'_>,
        patch: Value,
        manager: &str,
    ) -> anyhow::Result<Value> {
        if self.dry_run == DryRun::Client {
            let root = schema::builtin().root(&info.kind.gvk());
            let root = root.ok_or_else(|| {
                anyhow::anyhow!(
                    "no local schema for {}; use --dry-run=server",
                    info.kind.qualified_name()
                )
            })?;
            return Ok(strategic::apply(root, &info.object, &patch)?);
        }

        let target = session.target(info.kind, &info.namespace, &info.name);
        let options = self.options(manager);
        Ok(session.http.patch(&target, PatchKind::Strategic, patch, &options).await?)
    }

    /// Prints a line such as "pod/a labeled", or the object if `--output` is set.
    pub fn print_result(&self, kind: &Kind, object: &Value, operation: &str) -> anyhow::Result<()> {
        // A subresource may respond with a different kind, such as Scale.
        let named = match meta::gvk(object).filter(|gvk| *gvk != kind.gvk()) {
            Some(gvk) if gvk.group.is_empty() => gvk.kind.to_lowercase(),
            Some(gvk) => format!("{}.{}", gvk.kind.to_lowercase(), gvk.group),
            None => kind.qualified_name(),
        };
        let named = format!("{named}/{}", meta::name(object));

        match self.output {
            OutputFormat::Table | OutputFormat::Wide => {
                output::print(&format!("{named} {operation}{}\n", self.dry_run.suffix()))
            }
            OutputFormat::Name => output::print(&format!("{named}\n")),
            format => output::print_data(&output::object(object, format)?),
        }
    }
}

/// Prints the error in `result`, if any, and sets the exit code `code`, so that the command can go on to
/// the next object. Only a broken pipe is returned as an error.
pub fn report_error(code: &mut i32, result: anyhow::Result<()>) -> anyhow::Result<()> {
    let Err(error) = result else { return Ok(()) };
    let Some(text) = errors::format_error(&error) else { return Err(error) };
    notice!("{text}");
    *code = errors::EXIT_FAILURE;
    Ok(())
}
