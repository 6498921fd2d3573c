//! `ctl replace`: overwrites objects with their manifests, or deletes and recreates them.

use std::time::Duration;

use anyhow::Context as _;
use clap::Args;
use http::{Request, header};
use http_body_util::Full;

use crate::cli::ctl::commands::delete::{CascadeStrategy, deleted_object_uid};
use crate::cli::ctl::commands::wait;
use crate::cli::ctl::errors::ManifestError;
use crate::cli::ctl::names::RESOURCE_VERSION;
use crate::cli::ctl::output::{self, OutputFormat};
use crate::cli::ctl::resource::manifests::{self, Files};
use crate::cli::ctl::resource::mutation::{DryRun, MutationFlags, ValidateFlag, report_error};
use crate::cli::ctl::resource::{self, ObjectInfo, pending_crds};
use crate::cli::ctl::session::Session;
use crate::client::{Client, DeleteOptions, WriteOptions};
use crate::object::status::{self, Status};
use crate::object::{Value, meta};
use crate::stdx::encoding::duration;

/// Arguments of `ctl replace`.
#[derive(Args, Clone, Debug)]
pub struct Replace {
    #[command(flatten)]
    files: Files,
    /// Delete the objects and create them again, which can also change immutable fields
    #[arg(long)]
    force: bool,
    /// Termination grace period in seconds [default: the object's]
    #[arg(long, value_name = "SECONDS", requires = "force", allow_negative_numbers = true)]
    grace_period: Option<i64>,
    /// Deletion propagation policy for dependents [default: background]
    #[arg(long, value_enum, requires = "force")]
    cascade: Option<CascadeStrategy>,
    /// Maximum time to wait for each deletion [default: no limit]
    #[arg(long, value_parser = duration::parse_flag, requires = "force")]
    timeout: Option<Duration>,
    /// Send the manifest to this API path, such as /api/v1/namespaces/NAME/finalize
    #[arg(long, value_name = "PATH")]
    #[arg(conflicts_with_all = ["force", "dry_run", "output", "field_manager", "validate"])]
    raw: Option<String>,
    #[command(flatten)]
    validate: ValidateFlag,
    #[command(flatten)]
    mutation: MutationFlags,
}

impl Replace {
    pub async fn run(&self, session: &Session) -> anyhow::Result<i32> {
        self.files.require()?;
        if let Some(path) = &self.raw {
            return self.put_raw(session, path).await;
        }

        anyhow::ensure!(
            !self.force || self.mutation.dry_run == DryRun::None,
            "--force cannot be combined with --dry-run"
        );

        let objects = resource::from_files(session, &self.files).await?;
        if self.force {
            for info in &objects {
                self.check_decodes(session, info).await?;
            }
            for info in &objects {
                self.delete(session, info).await?;
            }
        }

        let mut code = 0;
        for info in &objects {
            report_error(&mut code, self.replace(session, info).await)?;
        }
        Ok(code)
    }

    async fn put_raw(&self, session: &Session, path: &str) -> anyhow::Result<i32> {
        anyhow::ensure!(path.starts_with('/'), "--raw requires an absolute path");
        let objects = manifests::read(&self.files).await?;
        let [(_, object)] = objects.as_slice() else {
            anyhow::bail!("--raw sends one object, but the manifests have {}", objects.len());
        };

        let request = Request::put(path).header(header::CONTENT_TYPE, "application/json");
        let request = request.body(Full::from(object.to_string()))?;
        output::bytes(&session.http.call(request).await?)?;
        Ok(0)
    }

    fn write_options(&self) -> WriteOptions {
        let options = self.mutation.options("kubectl-replace");
        WriteOptions { field_validation: self.validate.parameter(), ..options }
    }

    async fn replace(&self, session: &Session, info: &ObjectInfo<'_>) -> anyhow::Result<()> {
        let written = match self.force {
            true => create(session, info, &self.write_options()).await,
            false => self.update(session, info).await,
        };

        let object = written.map_err(|status| manifest_error(info, status))?;
        self.mutation.print_result(info.kind, &object, "replaced")
    }

    async fn update(&self, session: &Session, info: &ObjectInfo<'_>) -> status::Result<Value> {
        let mut object = info.object.clone();
        if self.mutation.dry_run == DryRun::Client {
            return Ok(object);
        }

        // Custom resources allow no update without a resource version.
        let target = session.target(info.kind, &info.namespace, &info.name);
        if meta::resource_version(&object).is_empty() {
            let live = session.get(&target).await?;
            meta::set(&mut object, &RESOURCE_VERSION, meta::resource_version(&live));
        }
        session.http.update(&target, object, &self.write_options()).await
    }

    /// Finds a misspelt field while the old object still exists. Other errors of the dry run prove nothing,
    /// because the old object holds its name, ports and quota.
    async fn check_decodes(&self, session: &Session, info: &ObjectInfo<'_>) -> anyhow::Result<()> {
        let options = WriteOptions { dry_run: true, ..self.write_options() };
        match create(session, info, &options).await {
            Err(status) if status.code == 400 => Err(manifest_error(info, status)),
            _ => Ok(()),
        }
    }

    /// Deletes the object if it exists, and waits until its name is free.
    async fn delete(&self, session: &Session, info: &ObjectInfo<'_>) -> anyhow::Result<()> {
        let options = DeleteOptions {
            grace_period_seconds: self.grace_period.filter(|seconds| *seconds >= 0),
            propagation: Some(self.cascade.unwrap_or(CascadeStrategy::Background).into()),
            ..DeleteOptions::default()
        };
        let target = session.target(info.kind, &info.namespace, &info.name);
        let uid = match session.http.delete(&target, &options).await {
            Ok(response) => deleted_object_uid(&response),
            Err(status) if status.is_not_found() => return Ok(()),
            Err(status) => return Err(manifest_error(info, status)),
        };

        if self.mutation.output == OutputFormat::Table {
            let from = match info.kind.namespaced {
                true => format!(" from {} namespace", info.namespace),
                false => String::new(),
            };
            let kind = info.kind.qualified_name();
            output::print(&format!("{kind} {:?} deleted{from}\n", info.name))?;
        }

        let deletion = wait::wait_until_deleted(session, info, &uid);
        let Some(limit) = self.timeout.filter(|limit| !limit.is_zero()) else {
            return deletion.await;
        };
        tokio::time::timeout(limit, deletion).await.ok().with_context(|| {
            format!("{} is still being deleted: run the command again", info.display_name())
        })?
    }
}

async fn create(
    session: &Session,
    info: &ObjectInfo<'_>,
    options: &WriteOptions,
) -> status::Result<Value> {
    // A manifest saved with `get -o yaml` has the version of the deleted object.
    let mut object = info.object.clone();
    meta::remove(&mut object, &RESOURCE_VERSION);

    pending_crds::wait_until_served(session, info.kind).await;
    session.http.create(&session.target(info.kind, &info.namespace, ""), object, options).await
}

fn manifest_error(info: &ObjectInfo, status: Status) -> anyhow::Error {
    match status.reason == "Invalid" {
        true => status.into(),
        false => ManifestError { verb: "replacing", source_name: info.file.clone(), status }.into(),
    }
}
