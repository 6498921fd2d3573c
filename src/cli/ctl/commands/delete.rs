//! `ctl delete`: deletes objects, then watches until they are gone.
//!
//! Waiting guarantees that the name can be reused when the command exits. `--wait=false` skips it.

use std::time::Duration;

use clap::{Args, ValueEnum};

use crate::cli::ctl::commands::wait;
use crate::cli::ctl::errors::{EXIT_FAILURE, ManifestError};
use crate::cli::ctl::output::{self, notice};
use crate::cli::ctl::resource;
use crate::cli::ctl::resource::manifests::Files;
use crate::cli::ctl::resource::mutation::DryRun;
use crate::cli::ctl::resource::{ObjectInfo, ObjectSelectionArgs};
use crate::cli::ctl::session::Session;
use crate::client::{Client, DeleteOptions, Propagation};
use crate::object::status::Status;
use crate::object::{Value, meta};
use crate::stdx::encoding::duration;
use crate::stdx::sort::StableSort;

/// Arguments of `ctl delete`.
#[derive(Args, Clone, Debug)]
pub struct Delete {
    #[command(flatten)]
    selection: ObjectSelectionArgs,
    #[command(flatten)]
    files: Files,
    /// Select all objects of the given type
    #[arg(long, conflicts_with_all = ["selector", "field_selector"])]
    all: bool,
    /// Select objects in all namespaces
    #[arg(long, short = 'A')]
    all_namespaces: bool,
    /// Termination grace period in seconds; -1 uses the object's default, and 0 means 1 without --force
    #[arg(long, default_value_t = -1, allow_hyphen_values = true)]
    grace_period: i64,
    /// Remove the object from the API immediately, skipping graceful termination
    #[arg(long)]
    force: bool,
    /// Deletion propagation policy for dependents
    #[arg(long, value_enum, default_value_t = CascadeStrategy::Background, num_args = 0..=1,
          default_missing_value = "background", require_equals = true)]
    cascade: CascadeStrategy,
    /// Wait until the objects are gone, including their finalizers
    #[arg(long, default_value_t = true, action = clap::ArgAction::Set, num_args = 0..=1,
          default_missing_value = "true", require_equals = true)]
    wait: bool,
    /// Maximum time to wait; 0 waits forever
    #[arg(long, default_value = "0s", value_parser = duration::parse_flag)]
    timeout: Duration,
    /// Do not fail if an object does not exist
    #[arg(long, num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    ignore_not_found: Option<bool>,
    /// Shorthand for --grace-period=1
    #[arg(long, conflicts_with_all = ["force", "grace_period"])]
    now: bool,
    /// Show what would be deleted
    #[arg(long, value_enum, default_value = "none", hide_default_value = true)]
    #[arg(num_args = 0..=1, default_missing_value = "client")]
    dry_run: DryRun,
    /// Print only TYPE/NAME of each deleted object
    #[arg(long, short = 'o', value_name = "name", value_parser = ["name"])]
    output: Option<String>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(super) enum CascadeStrategy {
    #[value(alias = "true")]
    Background,
    Foreground,
    #[value(alias = "false")]
    Orphan,
}

impl From<CascadeStrategy> for Propagation {
    fn from(strategy: CascadeStrategy) -> Self {
        match strategy {
            CascadeStrategy::Background => Self::Background,
            CascadeStrategy::Foreground => Self::Foreground,
            CascadeStrategy::Orphan => Self::Orphan,
        }
    }
}

impl Delete {
    fn options(&self) -> anyhow::Result<DeleteOptions> {
        anyhow::ensure!(
            !(self.force && self.grace_period > 0),
            "--force and --grace-period greater than 0 cannot be specified together"
        );

        let grace = match (self.force, self.now, self.grace_period) {
            (true, ..) => Some(0),
            (_, true, _) => Some(1),
            // Only --force may remove an object before its node has confirmed termination.
            (_, _, 0) => Some(1),
            (_, _, seconds) if seconds < 0 => None,
            (_, _, seconds) => Some(seconds),
        };

        if grace == Some(0) {
            notice!(
                "Warning: Immediate deletion does not wait for confirmation that the running \
                 resource has been terminated. The resource may continue to run on the cluster \
                 indefinitely."
            );
        }

        Ok(DeleteOptions {
            grace_period_seconds: grace,
            propagation: Some(self.cascade.into()),
            dry_run: self.dry_run != DryRun::None,
            ..DeleteOptions::default()
        })
    }

    pub async fn run(&self, session: &Session) -> anyhow::Result<i32> {
        let options = self.options()?;
        let ignore = self.ignore_not_found.unwrap_or(self.all);
        let mut code = 0;
        let mut deleted = Vec::new();

        let mut all = self.resolve_objects(session).await?;
        // Delete CRDs last, because deleting a CRD also deletes its custom resources.
        all.sort_stable_by_key(|info| info.kind.gvr.resource == "customresourcedefinitions");
        for info in all {
            let target = session.target(info.kind, &info.namespace, &info.name);
            let response = match self.dry_run {
                DryRun::Client => Ok(Value::Null),
                _ => session.http.delete(&target, &options).await,
            };

            match response {
                Ok(response) => {
                    self.print_result(&info, options.grace_period_seconds == Some(0))?;
                    deleted.push((info, deleted_object_uid(&response)));
                }
                Err(error) if ignore && error.is_not_found() => {}
                Err(error) => {
                    code = EXIT_FAILURE;
                    notice!("{}", error_message(&info, error));
                }
            }
        }
        if deleted.is_empty() && code == 0 {
            output::print("No resources found\n")?;
        }

        if !self.wait || options.dry_run {
            return Ok(code);
        }

        let wait = async {
            for (info, uid) in &deleted {
                wait::wait_until_deleted(session, info, uid).await?;
            }
            anyhow::Ok(())
        };
        match self.timeout.is_zero() {
            true => wait.await?,
            false => match tokio::time::timeout(self.timeout, wait).await {
                Ok(result) => result?,
                Err(_) => anyhow::bail!("timed out waiting for the condition"),
            },
        }
        Ok(code)
    }

    /// Resolves the objects to delete. Named objects are not fetched first, because the DELETE request
    /// itself reports NotFound.
    async fn resolve_objects<'s>(
        &self,
        session: &'s Session,
    ) -> anyhow::Result<Vec<ObjectInfo<'s>>> {
        if self.files.is_given() {
            anyhow::ensure!(
                self.selection.args.is_empty(),
                "resource arguments cannot be combined with --filename"
            );
            return self.selection.manifests(session, &self.files).await;
        }
        if !self.selection.has_names() {
            return self.selection.find(session, &self.files, self.all, self.all_namespaces).await;
        }

        anyhow::ensure!(
            self.selection.selector.is_empty() && !self.all,
            "name cannot be provided when a selector or --all is specified"
        );

        let parts = resource::parse_args(session, &self.selection.args).await?;
        let named = parts.into_iter().filter_map(|part| match part {
            resource::ResourceRef::One(kind, name) => Some(ObjectInfo {
                kind,
                namespace: match kind.namespaced {
                    true => session.namespace.clone(),
                    false => String::new(),
                },
                name,
                object: Value::Null,
                file: String::new(),
            }),
            resource::ResourceRef::All(_) => None,
        });
        Ok(named.collect())
    }

    fn print_result(&self, info: &ObjectInfo, forced: bool) -> anyhow::Result<()> {
        if self.output.is_some() {
            return output::print(&format!("{}\n", info.display_name()));
        }

        let operation = if forced { "force deleted" } else { "deleted" };
        let from = match info.kind.namespaced {
            true => format!(" from {} namespace", info.namespace),
            false => String::new(),
        };
        let suffix = self.dry_run.suffix();
        output::print(&format!(
            "{} {:?} {operation}{from}{suffix}\n",
            info.kind.qualified_name(),
            info.name
        ))
    }
}

/// Returns the UID from a delete response, which is either a Status or the terminating object.
pub(super) fn deleted_object_uid(response: &Value) -> String {
    match meta::text(response, &["details", "uid"]) {
        "" => meta::uid(response).to_owned(),
        uid => uid.to_owned(),
    }
}

fn error_message(info: &ObjectInfo, status: Status) -> String {
    if info.file.is_empty() {
        return crate::cli::ctl::errors::format_status(&status, &status.message);
    }
    let in_file = ManifestError { verb: "deleting", source_name: info.file.clone(), status };
    crate::cli::ctl::errors::format_status(&in_file.status, &in_file.to_string())
}
