//! What verbs that change objects share: a patch, its dry runs, and the line about it.
//!
//! Why one place: `--dry-run` and `-o` must mean the same after label, taint, cordon and their kin,
//! and a dry run by the client is the same patch, applied here.

use clap::{Args, ValueEnum};

use crate::client::{Client, PatchKind, WriteOptions};
use crate::ctl::errors;
use crate::ctl::output::{self, Form};
use crate::ctl::resource::Found;
use crate::ctl::resource::discovery::Kind;
use crate::ctl::session::Session;
use crate::object::patch::{merge, strategic};
use crate::object::{Value, meta, schema};

/// How far a change goes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum DryRun {
    /// All the way.
    #[default]
    None,
    /// Nothing is sent; what would be is printed.
    Client,
    /// The server checks everything and stores nothing.
    Server,
}

impl DryRun {
    /// What stands behind the line about a change.
    pub const fn note(self) -> &'static str {
        match self {
            Self::None => "",
            Self::Client => " (dry run)",
            Self::Server => " (server dry run)",
        }
    }
}

/// Flags of verbs that change objects.
#[derive(Args, Clone, Debug, Default)]
pub struct Change {
    /// server: check everything, store nothing; client: send nothing
    #[arg(long, value_enum, default_value = "none", hide_default_value = true)]
    pub dry_run: DryRun,
    /// json, yaml or name: print what became of the object
    #[arg(long, short = 'o', value_name = "FORM", default_value = "", hide_default_value = true)]
    pub output: Form,
    /// Who changes, for managedFields
    #[arg(long, value_name = "NAME", default_value = "", hide_default_value = true)]
    pub field_manager: String,
}

impl Change {
    /// The options of a write; `manager` is who does it unless the flag names another.
    pub fn options(&self, manager: &str) -> WriteOptions {
        let named = self.field_manager.as_str();
        WriteOptions {
            dry_run: self.dry_run == DryRun::Server,
            field_manager: if named.is_empty() { manager } else { named }.to_owned(),
            ..WriteOptions::default()
        }
    }

    /// Merges `patch` into an object; gives what became of it.
    pub async fn merge(
        &self,
        session: &Session,
        one: &Found<'_>,
        patch: Value,
        manager: &str,
    ) -> anyhow::Result<Value> {
        if self.dry_run == DryRun::Client {
            return Ok(merge::apply(&one.object, &patch));
        }
        let target = session.target(one.kind, &one.namespace, &one.name);
        let options = self.options(manager);
        Ok(session.http.patch(&target, PatchKind::Merge, patch, &options).await?)
    }

    /// The same with lists merged by their keys.
    pub async fn strategic(
        &self,
        session: &Session,
        one: &Found<'_>,
        patch: Value,
        manager: &str,
    ) -> anyhow::Result<Value> {
        if self.dry_run == DryRun::Client {
            let root = schema::builtin().root(&one.kind.gvk());
            let root = root.ok_or_else(|| {
                anyhow::anyhow!("{} cannot be merged here; use --dry-run=server", one.kind.label())
            })?;
            return Ok(strategic::apply(root, &one.object, &patch)?);
        }
        let target = session.target(one.kind, &one.namespace, &one.name);
        let options = self.options(manager);
        Ok(session.http.patch(&target, PatchKind::Strategic, patch, &options).await?)
    }

    /// Says what was done, or prints the object when it is asked for.
    pub fn tell(&self, kind: &Kind, object: &Value, did: &str) -> anyhow::Result<()> {
        // A subresource answers with a kind of its own.
        let named = match meta::gvk(object).filter(|gvk| *gvk != kind.gvk()) {
            Some(gvk) if gvk.group.is_empty() => gvk.kind.to_lowercase(),
            Some(gvk) => format!("{}.{}", gvk.kind.to_lowercase(), gvk.group),
            None => kind.label(),
        };
        let named = format!("{named}/{}", meta::name(object));
        match self.output {
            Form::Table | Form::Wide => {
                output::print(&format!("{named} {did}{}\n", self.dry_run.note()))
            }
            Form::Name => output::print(&format!("{named}\n")),
            form => output::print(&output::object(object, form)?),
        }
    }
}

/// Reports an error and goes on; the code that the process ends with. A closed pipe ends it.
pub fn report(code: &mut i32, result: anyhow::Result<()>) -> anyhow::Result<()> {
    let Err(error) = result else { return Ok(()) };
    let Some(text) = errors::text(&error) else { return Err(error) };
    eprintln!("{text}");
    *code = crate::ctl::EXIT_FAILURE;
    Ok(())
}
